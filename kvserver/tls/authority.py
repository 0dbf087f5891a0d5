"""Creates certificate authorities (CAs) and issues certificates, for the Kubernetes operator and
for `keydeck init`. Times are Unix seconds."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from kvserver.platform.clock import utc
from kvserver.tls.self_signed import general_name

AUTHORITY_SECONDS = 10 * 365 * 24 * 3600.0
CLOCK_SKEW_SECONDS = 300.0
"""A certificate is valid up to this long before its creation, in case another clock is behind."""
COMMON_NAME_LENGTH_MAX = 64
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


def new_authority(common_name: str, now: float) -> KeyPair:
    key = ec.generate_private_key(ec.SECP256R1())
    name = _name(common_name)
    builder = (
        _builder(name, name, key, key.public_key(), now, AUTHORITY_SECONDS)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(AUTHORITY_KEY_USAGE, critical=True)
    )
    return _pair(builder.sign(key, hashes.SHA256()), key)


def issue(
    authority: KeyPair,
    common_name: str,
    hosts: Iterable[str],
    now: float,
    ttl: float,
    renews: KeyPair | None = None,
) -> KeyPair:
    """Create a client certificate that is valid for `ttl` seconds. If there are `hosts`, it is also
    a server certificate for them.

    The certificate normally gets a new private key. To keep an existing key, pass the old
    certificate and its key as `renews`. That key must be valid."""
    issuer = x509.load_pem_x509_certificate(authority.certificate)
    issuer_key = _private_key(authority)
    key = _private_key(renews) if renews else ec.generate_private_key(ec.SECP256R1())
    names = [general_name(host) for host in hosts]
    usages = [ExtendedKeyUsageOID.CLIENT_AUTH]
    if names:
        usages.append(ExtendedKeyUsageOID.SERVER_AUTH)
    builder = (
        _builder(_name(common_name), issuer.subject, key, issuer_key.public_key(), now, ttl)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
    )
    if names:
        builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
    return _pair(builder.sign(issuer_key, hashes.SHA256()), key)


def is_current(
    files: Mapping[str, bytes], authority: KeyPair, hosts: Sequence[str], now: float
) -> bool:
    """Whether the certificate in `files` (`ca.crt`, `tls.crt` and `tls.key`) needs no renewal.

    That is the case if it is intact, belongs to `authority`, names exactly `hosts`, is valid at
    `now`, and has more than a third of its lifetime left."""
    certificate = load_certificate(KeyPair(files.get("tls.crt", b""), files.get("tls.key", b"")))
    if certificate is None or files.get("ca.crt") != authority.certificate:
        return False
    names: list[x509.GeneralName] = []
    for extension in certificate.extensions:
        if isinstance(extension.value, x509.SubjectAlternativeName):
            names = list(extension.value)
            break
    start = certificate.not_valid_before_utc.timestamp()
    lifetime = certificate.not_valid_after_utc.timestamp() - start
    renewal_time = start + lifetime * 2 / 3
    expected_names = [general_name(host) for host in hosts]
    return names == expected_names and start <= now < renewal_time


def load_certificate(pair: KeyPair) -> x509.Certificate | None:
    """Return the certificate of a pair. Return None if the pair can't be parsed, or if its key
    isn't the certificate's elliptic-curve key."""
    try:
        certificate = x509.load_pem_x509_certificate(pair.certificate)
        key = serialization.load_pem_private_key(pair.key, None)
    except (ValueError, TypeError, UnsupportedAlgorithm):
        return None
    is_usable = isinstance(key, ec.EllipticCurvePrivateKey)
    return certificate if is_usable and key.public_key() == certificate.public_key() else None


def _private_key(pair: KeyPair) -> ec.EllipticCurvePrivateKey:
    key = serialization.load_pem_private_key(pair.key, None)
    assert isinstance(key, ec.EllipticCurvePrivateKey)
    return key


def _name(common_name: str) -> x509.Name:
    parts = {
        NameOID.ORGANIZATION_NAME: "Keydeck",
        NameOID.COMMON_NAME: common_name[:COMMON_NAME_LENGTH_MAX],
    }
    return x509.Name([x509.NameAttribute(oid, text) for oid, text in parts.items() if text])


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
