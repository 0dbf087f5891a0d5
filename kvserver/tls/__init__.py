"""Sets up TLS for a member's listeners and outgoing connections (spec/config.md §5).

`TlsSettings` holds the values of the TLS flags. A listener uses `ServerTls`, and connections to
other members use `ClientTls`. Both classes provide the `SSLContext` for each new connection, and
reload certificate files that have changed. If the new files are invalid, the old certificates stay
in use.

After a handshake, both classes check that the other side's certificate has an allowed name and
isn't revoked. The peer listener also checks that the certificate matches the connecting member's IP
address.

`self_signed.py` creates the certificates for `--auto-tls`. `authority.py` creates a cluster's own
certificate authorities, and issues certificates with them. `ciphers.py` translates Go's cipher
suite names to OpenSSL's."""

from kvserver.tls.client import ClientTls
from kvserver.tls.server import ServerTls
from kvserver.tls.settings import TlsSettings, client_context

__all__ = ["ClientTls", "ServerTls", "TlsSettings", "client_context"]
