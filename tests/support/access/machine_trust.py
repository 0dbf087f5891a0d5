"""Makes this process, and the programs that it starts, see another machine's trusted CAs."""

from __future__ import annotations

import hashlib
from datetime import UTC, datetime
from pathlib import Path

import pytest
from cryptography import x509

from tests.support.access.certificates import Authority, Identity

PLACES = ("file", "damaged file", "directory", "directory next to a file", "second directory")
"""Where a machine may have a CA's certificate."""
MALFORMED = b"-----BEGIN CERTIFICATE-----\nTm8gY2VydGlmaWNhdGU=\n-----END CERTIFICATE-----\n"
"""Valid base64 that isn't a certificate."""
ACCEPTED_CHAINS = ("no key identifier", "only the intermediate CA is installed")
"""Chains that Go accepts. By default, Python refuses the first from 3.13 on, and the second
before."""
REFUSED_CHAINS = {
    "unknown CA": "unable to get local issuer certificate",
    "expired": "certificate has expired",
    "other host": "IP address mismatch",
}
"""Invalid chains, and OpenSSL's reason for each."""


def install_chain(case: str, directory: Path, monkeypatch: pytest.MonkeyPatch) -> Identity:
    """Trust a new CA, and return a certificate for a server at 127.0.0.1. `case` is one of
    `ACCEPTED_CHAINS` or `REFUSED_CHAINS`."""
    authority = Authority("company")
    if case == "only the intermediate CA is installed":
        authority = authority.subordinate("department")
    install_authority(authority, "damaged file", directory, monkeypatch)
    match case:
        case "no key identifier":
            return authority.issue_with("server")
        case "unknown CA":
            return Authority("stranger").issue("server", "127.0.0.1")
        case "expired":
            return authority.issue(
                "server", "127.0.0.1", not_after=datetime(2020, 1, 1, tzinfo=UTC)
            )
        case "other host":
            return authority.issue("server", "other.example")
        case _:
            return authority.issue("server", "127.0.0.1")


def install_authority(
    authority: Authority, place: str, directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Trust `authority`, whose certificate is only in `place`, and an unrelated CA."""
    file, first, second = directory / "cert.pem", directory / "first", directory / "second"
    unrelated = Authority("unrelated").certificate
    for path in (first, second):
        path.mkdir()
    _add_to_directory(first, unrelated)
    if place == "file":
        file.write_bytes(unrelated + authority.certificate)
    elif place == "damaged file":
        file.write_bytes(unrelated + MALFORMED + authority.certificate)
    elif place == "second directory":
        _add_to_directory(second, authority.certificate)
    else:
        _add_to_directory(first, authority.certificate)
    if place == "directory next to a file":
        file.write_bytes(unrelated)
    monkeypatch.setenv("SSL_CERT_FILE", str(file))
    directories = f"{first}:{second}" if place == "second directory" else str(first)
    monkeypatch.setenv("SSL_CERT_DIR", directories)


def _add_to_directory(directory: Path, certificate: bytes) -> None:
    """Store a certificate under the name that `openssl rehash` gives it: the hash of its subject's
    parts, in lower case."""
    subject = x509.load_pem_x509_certificate(certificate).subject
    names = [x509.Name([x509.NameAttribute(part.oid, str(part.value).lower())]) for part in subject]
    digest = hashlib.sha1(b"".join(name.public_bytes()[2:] for name in names)).digest()
    (directory / f"{digest[3::-1].hex()}.0").write_bytes(certificate)
