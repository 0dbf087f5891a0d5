"""Finds out when a member's certificates expire. `cryptography` is imported on demand, because that
is slow and most members start without TLS."""

from __future__ import annotations

import warnings
from pathlib import Path
from typing import NamedTuple

from kvserver.tls.settings import TlsSettings


class _Certificate(NamedTuple):
    subject: bytes
    issuer: bytes
    end_seconds: float


def certificate_ends(settings: TlsSettings) -> dict[str, float]:
    """Return the Unix time at which each file of `settings` expires, by the name of its flag
    without `peer-`. Auto-TLS certificates are omitted, because nothing verifies them."""
    if settings.is_self_signed:
        return {}
    ends = {}
    chain = _read(settings.cert_file)
    if chain:
        ends["cert-file"] = min(one.end_seconds for one in chain)
    if client_chain := _read(settings.client_cert_file):
        ends["client-cert-file"] = min(one.end_seconds for one in client_chain)
    if authorities := _read(settings.trusted_ca_file):
        # The file may also have a CA that is no longer used, or one that isn't used yet.
        issuers = {one.issuer for one in chain}
        used = [one for one in authorities if one.subject in issuers]
        ends["trusted-ca-file"] = max(one.end_seconds for one in used or authorities)
    return ends


def _read(path: str) -> list[_Certificate]:
    """Return the certificates of a PEM file, or none. OpenSSL accepts more than this parser."""
    from cryptography import x509

    if not path:
        return []
    try:
        with warnings.catch_warnings(action="ignore"):
            return [
                _Certificate(
                    one.subject.public_bytes(),
                    one.issuer.public_bytes(),
                    one.not_valid_after_utc.timestamp(),
                )
                for one in x509.load_pem_x509_certificates(Path(path).read_bytes())
            ]
    except (OSError, ValueError, TypeError, KeyError, x509.InvalidVersion):
        return []
