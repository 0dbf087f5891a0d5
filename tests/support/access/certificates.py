"""A certificate authority for tests. Its certificates are created in each run and never stored."""

from __future__ import annotations

import datetime
from collections.abc import Sequence
from dataclasses import dataclass
from ipaddress import ip_address
from pathlib import Path
from typing import Any

import trustme
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

ONLY_ENCIPHERMENT = x509.KeyUsage(False, False, True, True, False, False, False, False, False)
"""The key usages keyEncipherment and dataEncipherment. Go accepts them for a client."""


@dataclass(frozen=True, slots=True)
class Identity:
    """A certificate and its private key, in PEM format."""

    certificate: bytes
    key: bytes

    @property
    def serial(self) -> int:
        return x509.load_pem_x509_certificate(self.certificate).serial_number

    def write(self, directory: Path, name: str) -> tuple[Path, Path]:
        certificate, key = directory / f"{name}.crt", directory / f"{name}.key"
        certificate.write_bytes(self.certificate)
        key.write_bytes(self.key)
        return certificate, key


class Authority:
    """A `trustme.CA` that also revokes certificates and issues ones with unusual subjects."""

    def __init__(self, name: str = "test authority", above: Authority | None = None) -> None:
        self._ca = trustme.CA(above._ca if above else None, organization_name=name)
        self.certificate: bytes = self._ca.cert_pem.bytes()

    @property
    def identity(self) -> Identity:
        """The authority's certificate, without its key."""
        return Identity(self.certificate, b"")

    def subordinate(self, name: str) -> Authority:
        """Create an intermediate authority whose certificate this authority signs."""
        return Authority(name, self)

    def issue(self, common_name: str, *hosts: str, **options: Any) -> Identity:
        """Issue a certificate for a server at `hosts` (names or addresses), or for a client."""
        # trustme always lists alternative names, and Go rejects an empty list.
        leaf = self._ca.issue_cert(
            *hosts or ["client@example.com"], common_name=common_name, **options
        )
        return Identity(leaf.cert_chain_pems[0].bytes(), leaf.private_key_pem.bytes())

    def issue_client(
        self, *common_names: str, extensions: Sequence[x509.ExtensionType] = ()
    ) -> Identity:
        """Issue a client certificate with any number of common names, and only `extensions`."""
        model = self.issue("model")
        issued = x509.load_pem_x509_certificate(model.certificate)
        names = [x509.NameAttribute(NameOID.COMMON_NAME, name) for name in common_names]
        builder = x509.CertificateBuilder(
            issued.issuer,
            x509.Name([x509.NameAttribute(NameOID.ORGANIZATION_NAME, "tests"), *names]),
            issued.public_key(),
            issued.serial_number,
            issued.not_valid_before_utc,
            issued.not_valid_after_utc,
        )
        for extension in extensions:
            builder = builder.add_extension(extension, critical=False)
        return Identity(self._sign(builder).public_bytes(serialization.Encoding.PEM), model.key)

    def issue_with(self, common_name: str, *extensions: x509.ExtensionType) -> Identity:
        """Issue a certificate for 127.0.0.1 whose only other extensions are `extensions`."""
        address = x509.SubjectAlternativeName([x509.IPAddress(ip_address("127.0.0.1"))])
        return self.issue_client(common_name, extensions=(address, *extensions))

    def issue_namesake(
        self, *extensions: x509.ExtensionType, key: Any = None, upper_case: bool = False
    ) -> Identity:
        """Issue a certificate for 127.0.0.1 with this authority's own subject. By default, its key
        has the type of the authority's key."""
        ca = x509.load_pem_x509_certificate(self.certificate)
        key = key or ec.generate_private_key(ec.SECP256R1())
        builder = x509.CertificateBuilder(
            ca.subject,
            x509.Name.from_rfc4514_string(ca.subject.rfc4514_string().upper())
            if upper_case
            else ca.subject,
            key.public_key(),
            x509.random_serial_number(),
            ca.not_valid_before_utc,
            ca.not_valid_after_utc,
        )
        address = x509.SubjectAlternativeName([x509.IPAddress(ip_address("127.0.0.1"))])
        for extension in (address, *extensions):
            builder = builder.add_extension(extension, critical=False)
        pem = serialization.Encoding.PEM
        return Identity(
            self._sign(builder).public_bytes(pem),
            key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()),
        )

    def revoke(self, *revoked: Identity) -> x509.CertificateRevocationList:
        """Return a signed certificate revocation list with these certificates."""
        now = datetime.datetime.now(datetime.UTC)
        issuer = x509.load_pem_x509_certificate(self.certificate).subject
        entries = [
            x509.RevokedCertificateBuilder(identity.serial, now).build() for identity in revoked
        ]
        tomorrow = now + datetime.timedelta(days=1)
        return self._sign(x509.CertificateRevocationListBuilder(issuer, now, tomorrow, [], entries))

    def _sign(self, builder: Any) -> Any:
        key = serialization.load_pem_private_key(self._ca.private_key_pem.bytes(), None)
        return builder.sign(key, hashes.SHA256())
