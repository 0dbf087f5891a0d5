"""The certificate authorities (CAs) that are trusted where none is configured.

They are those that OpenSSL trusts by default: the certificates in one file, and in any number of
directories. SSL_CERT_FILE and SSL_CERT_DIR change these locations. The module `ssl` finds them
itself, but gRPC and `requests` would use lists of their own, so they get them from here."""

from __future__ import annotations

import os
import re
import ssl
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path

HASH_NAME = re.compile(r"[0-9a-f]{8}\.\d+")
"""The names that `openssl rehash` creates. OpenSSL ignores a directory's other files."""
CERTIFICATE = re.compile(
    rb"-----BEGIN (?:TRUSTED )?CERTIFICATE-----[^-]+-----END (?:TRUSTED )?CERTIFICATE-----"
)


def system_authorities() -> bytes | None:
    """Read the certificates of the machine's CAs, and return them in PEM format. Return None if the
    machine has none, so that a library can use its own list."""
    certificates: list[bytes] = []
    for path in _files():
        with suppress(OSError):  # OpenSSL also skips a missing or unreadable file
            certificates += CERTIFICATE.findall(path.read_bytes())
    # Most systems have each certificate in both places, and parsing one is slow.
    return b"".join(pem + b"\n" for pem in dict.fromkeys(certificates) if _is_valid(pem)) or None


@cache
def _is_valid(pem: bytes) -> bool:
    """OpenSSL refuses a whole file for one malformed certificate, and gRPC the rest of it."""
    try:
        text = pem.decode("ascii").replace("TRUSTED ", "")  # `cadata` knows only the plain label
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=text)
    except (ssl.SSLError, ValueError):
        return False
    return True


def _files() -> Iterator[Path]:
    defaults = ssl.get_default_verify_paths()
    if defaults.cafile:
        yield Path(defaults.cafile)
    # `defaults.capath` is None if the variable lists several directories.
    directories = os.environ.get(defaults.openssl_capath_env, defaults.openssl_capath)
    for directory in directories.split(os.pathsep):
        with suppress(OSError):
            names = sorted(filter(HASH_NAME.fullmatch, os.listdir(directory)))
            yield from (Path(directory, name) for name in names)
