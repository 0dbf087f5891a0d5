"""Maps the cipher suite names of Go and etcd to those of OpenSSL, for `--cipher-suites`.

Only TLS 1.2 suites are mapped; those of TLS 1.3 are always enabled, as in etcd. etcd also accepts
RC4 and 3DES, which current OpenSSL doesn't support.
"""

from __future__ import annotations

from collections.abc import Iterable

_CIPHERS = {
    "AES_128_GCM_SHA256": "AES128-GCM-SHA256",
    "AES_256_GCM_SHA384": "AES256-GCM-SHA384",
    "CHACHA20_POLY1305_SHA256": "CHACHA20-POLY1305",
    "CHACHA20_POLY1305": "CHACHA20-POLY1305",
    "AES_128_CBC_SHA256": "AES128-SHA256",
    "AES_128_CBC_SHA": "AES128-SHA",
    "AES_256_CBC_SHA": "AES256-SHA",
}
_KEY_EXCHANGES = {"ECDHE_ECDSA": "ECDHE-ECDSA-", "ECDHE_RSA": "ECDHE-RSA-", "RSA": ""}
_NEVER_WITH_RSA = "CHACHA20"

TLS12_SUITES = {
    f"TLS_{key_exchange}_WITH_{cipher}": prefix + openssl_name
    for key_exchange, prefix in _KEY_EXCHANGES.items()
    for cipher, openssl_name in _CIPHERS.items()
    if not (key_exchange == "RSA" and cipher.startswith(_NEVER_WITH_RSA))
}
TLS13_SUITES = frozenset(
    ("TLS_AES_128_GCM_SHA256", "TLS_AES_256_GCM_SHA384", "TLS_CHACHA20_POLY1305_SHA256")
)
CIPHER_SUITES = frozenset(TLS12_SUITES) | TLS13_SUITES
"""Every name that `--cipher-suites` takes."""
HTTP2_REQUIRED = frozenset(
    ("TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256", "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256")
)
"""HTTP/2 over TLS 1.2 requires at least one of these cipher suites (RFC 9113 §9.2.2)."""


def openssl_ciphers(suites: Iterable[str]) -> str:
    """Convert Go's cipher suite names to a string for `SSLContext.set_ciphers`, in order."""
    return ":".join(TLS12_SUITES[name] for name in suites if name in TLS12_SUITES)
