"""Issues a CA and member and client certificates for each cluster (spec/operator.md R10)."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from kvserver.platform.clock import utc
from kvserver.tls.self_signed import general_name

AUTHORITY_SECONDS = 10 * 365 * 24 * 3600.0
CLOCK_SKEW_SECONDS = 300.0
AUTHORITY_KEY_USAGE = x509.KeyUsage(
    digital_signature=False,
    content_commitment=False,
    key_encipherment=False,
    data_encipherment=False,
    key_agreement=False,
    key_cert_sign=True,
    crl_sign=True,
    encipher_only=False,
    decipher_only=False,
)


@dataclass(frozen=True, slots=True)
class KeyPair:
    """A certificate and its key, in PEM."""

    certificate: bytes
    key: bytes


def new_authority(cluster: str, now: float) -> KeyPair:
    key = ec.generate_private_key(ec.SECP256R1())
    name = _name(f"{cluster} CA")
    builder = (
        _builder(name, name, key, key.public_key(), now, AUTHORITY_SECONDS)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(AUTHORITY_KEY_USAGE, critical=True)
    )
    return _pair(builder.sign(key, hashes.SHA256()), key)


def issue(
    authority: KeyPair, common_name: str, hosts: Iterable[str], now: float, ttl: float
) -> KeyPair:
    """Create a certificate for servers and clients, valid for `ttl` seconds."""
    issuer = x509.load_pem_x509_certificate(authority.certificate)
    issuer_key = serialization.load_pem_private_key(authority.key, None)
    assert isinstance(issuer_key, ec.EllipticCurvePrivateKey)
    key = ec.generate_private_key(ec.SECP256R1())
    usages = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
    builder = (
        _builder(_name(common_name), issuer.subject, key, issuer_key.public_key(), now, ttl)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
    )
    names = [general_name(host) for host in hosts]
    if names:
        builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
    return _pair(builder.sign(issuer_key, hashes.SHA256()), key)


def renewal_due(certificate: bytes, now: float) -> bool:
    """Whether two thirds of the certificate's lifetime have passed."""
    found = x509.load_pem_x509_certificate(certificate)
    since, until = found.not_valid_before_utc.timestamp(), found.not_valid_after_utc.timestamp()
    return now >= since + (until - since) * 2 / 3


def _name(text: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text[:64])])


def _builder(
    subject: x509.Name,
    issuer: x509.Name,
    key: ec.EllipticCurvePrivateKey,
    issuer_key: ec.EllipticCurvePublicKey,
    now: float,
    ttl: float,
) -> x509.CertificateBuilder:
    """Return a builder for an X.509 certificate that is valid for `ttl` seconds. It includes the
    key identifiers that strict clients such as Python 3.13 require."""
    own_id = x509.SubjectKeyIdentifier.from_public_key(key.public_key())
    issuer_id = x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer_key)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(utc(now - min(CLOCK_SKEW_SECONDS, ttl / 10)))
        .not_valid_after(utc(now + ttl))
        .add_extension(own_id, critical=False)
        .add_extension(issuer_id, critical=False)
    )


def _pair(certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey) -> KeyPair:
    return KeyPair(
        certificate.public_bytes(serialization.Encoding.PEM),
        key.private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.NoEncryption(),
        ),
    )
