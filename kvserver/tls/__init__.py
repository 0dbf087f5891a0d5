"""TLS of all listeners and outgoing connections (spec/config.md §5).

`TlsSettings` are the settings. `ServerTls` is used by a listener, `ClientTls` by connections to
members. Both return the context for the *next* handshake: changed files are read again, and if they
are invalid, the previous ones stay in use. After a handshake they check what OpenSSL doesn't:
allowed names, revoked serial numbers, and for members their address.

`self_signed` creates certificates for `--auto-tls`, `authority` those of a cluster with its own
CAs, and `ciphers` translates suite names.
"""

from kvserver.tls.client import ClientTls
from kvserver.tls.server import ServerTls
from kvserver.tls.settings import TlsSettings, client_context

__all__ = ["ClientTls", "ServerTls", "TlsSettings", "client_context"]
