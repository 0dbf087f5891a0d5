"""Makes this process, and the programs that it starts, see another machine's trusted CAs."""

from __future__ import annotations

import hashlib
from pathlib import Path

import pytest
from cryptography import x509

from tests.support.access.certificates import Authority

PLACES = ("file", "directory", "directory next to a file", "second directory")
"""Where a machine may have a CA's certificate."""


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
