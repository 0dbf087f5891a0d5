"""A certificate authority for tests. Its certificates are created in each run and never stored."""

from __future__ import annotations

import datetime
import ipaddress
from dataclasses import dataclass
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from kvserver.tools.operator.certificates import AUTHORITY_KEY_USAGE


@dataclass(frozen=True, slots=True)
class Identity:
    """A certificate and its key, PEM."""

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
    def __init__(self, name: str = "test authority", above: Authority | None = None) -> None:
        self._key = ec.generate_private_key(ec.SECP256R1())
        self._name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
        signer = above or self
        own_id = x509.SubjectKeyIdentifier.from_public_key(self._key.public_key())
        builder = (
            signer._builder(self._name, self._key)
            .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
            .add_extension(AUTHORITY_KEY_USAGE, critical=True)
            .add_extension(own_id, critical=False)
        )
        self.certificate = _pem(builder.sign(signer._key, hashes.SHA256()))

    @property
    def identity(self) -> Identity:
        """The authority's certificate, without its key."""
        return Identity(self.certificate, b"")

    def subordinate(self, name: str) -> Authority:
        """An authority whose certificate is signed by this one."""
        return Authority(name, self)

    def issue(self, common_name: str, *hosts: str) -> Identity:
        """A certificate for a server at `hosts` (names or addresses), or for a client."""
        return self._issue([x509.NameAttribute(NameOID.COMMON_NAME, common_name)], hosts)

    def issue_client(self, *common_names: str) -> Identity:
        """A client's certificate with any number of common names."""
        names = [x509.NameAttribute(NameOID.COMMON_NAME, name) for name in common_names]
        return self._issue([x509.NameAttribute(NameOID.ORGANIZATION_NAME, "tests"), *names], ())

    def _issue(self, subject: list[x509.NameAttribute[str]], hosts: tuple[str, ...]) -> Identity:
        key = ec.generate_private_key(ec.SECP256R1())
        builder = self._builder(x509.Name(subject), key)
        if hosts:
            alternatives = x509.SubjectAlternativeName([_general_name(host) for host in hosts])
            builder = builder.add_extension(alternatives, critical=False)
        private = key.private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.NoEncryption(),
        )
        return Identity(_pem(builder.sign(self._key, hashes.SHA256())), private)

    def revoke(self, *revoked: Identity) -> x509.CertificateRevocationList:
        """A signed list of revoked certificates."""
        now = datetime.datetime.now(datetime.UTC)
        builder = (
            x509.CertificateRevocationListBuilder()
            .issuer_name(self._name)
            .last_update(now)
            .next_update(now + datetime.timedelta(days=1))
        )
        for identity in revoked:
            entry = x509.RevokedCertificateBuilder().serial_number(identity.serial)
            builder = builder.add_revoked_certificate(entry.revocation_date(now).build())
        return builder.sign(self._key, hashes.SHA256())

    def _builder(
        self, subject: x509.Name, key: ec.EllipticCurvePrivateKey
    ) -> x509.CertificateBuilder:
        now = datetime.datetime.now(datetime.UTC)
        signer_id = x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key())
        return (
            x509.CertificateBuilder()
            .subject_name(subject)
            .issuer_name(self._name)
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(now - datetime.timedelta(hours=1))
            .not_valid_after(now + datetime.timedelta(days=1))
            .add_extension(signer_id, critical=False)
        )


def _general_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _pem(certificate: x509.Certificate) -> bytes:
    return certificate.public_bytes(serialization.Encoding.PEM)
