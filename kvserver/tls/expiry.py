"""Finds out when a member's certificates expire, for a warning at startup and for the metrics.

`cryptography` is imported on demand, because the import is slow and most members start without
TLS."""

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
    """Return the Unix time at which each certificate file in `settings` expires. The keys are flag
    names without the prefix `peer-`, such as "cert-file". Auto-TLS certificates are omitted,
    because nothing verifies them."""
    if settings.is_self_signed:
        return {}
    ends = {}
    chain = _read(settings.cert_file)
    if chain:
        ends["cert-file"] = min(cert.end_seconds for cert in chain)
    if client_chain := _read(settings.client_cert_file):
        ends["client-cert-file"] = min(cert.end_seconds for cert in client_chain)
    if authorities := _read(settings.trusted_ca_file):
        # Prefer the CAs that issued this member's certificate, because the file may also contain
        # CAs that are no longer or not yet in use.
        issuers = {cert.issuer for cert in chain}
        issuing_authorities = [cert for cert in authorities if cert.subject in issuers]
        ends["trusted-ca-file"] = max(
            cert.end_seconds for cert in issuing_authorities or authorities
        )
    return ends


def _read(path: str) -> list[_Certificate]:
    """Return the certificates of a PEM file. Return an empty list on errors, because OpenSSL
    accepts some files that this parser rejects."""
    from cryptography import x509

    if not path:
        return []
    try:
        with warnings.catch_warnings(action="ignore"):
            return [
                _Certificate(
                    cert.subject.public_bytes(),
                    cert.issuer.public_bytes(),
                    cert.not_valid_after_utc.timestamp(),
                )
                for cert in x509.load_pem_x509_certificates(Path(path).read_bytes())
            ]
    except (OSError, ValueError, TypeError, KeyError, x509.InvalidVersion):
        return []
