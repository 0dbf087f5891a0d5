"""Issues each cluster's two CAs and its certificates (spec/operator.md R10).

Members accept Raft messages from every certificate of the peer CA, without authentication, so
clients have another CA.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID
from lightkube.resources.core_v1 import Secret

from kvserver.operator import manifests
from kvserver.operator.objects import Objects, Refused
from kvserver.operator.spec import ClusterSpec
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


@dataclass(frozen=True, slots=True)
class Identity:
    """The content of a certificate. One without hosts is valid only for clients."""

    common_name: str
    hosts: tuple[str, ...] = ()
    is_peer: bool = False


def identities(spec: ClusterSpec, members: Iterable[str]) -> dict[str, Identity]:
    """Return the certificates of the clients, the operator and `members`, by Secret name."""
    # With authentication, the JSON gateway rejects a certificate that has a common name.
    found = {f"{spec.name}-client-tls": Identity("")}
    found[manifests.operator_certificate_name(spec)] = Identity("root")
    service = f"{spec.name}-client"
    shared = (service, f"{service}.{spec.namespace}", "localhost", "127.0.0.1", "::1")
    for name in members:
        own, clients = ((h, f"{h}.cluster.local") for h in (spec.host(name), spec.client_host))
        found[f"{name}-tls"] = Identity(name, (*own, *clients, *shared, *spec.extra_names))
        found[f"{name}-peer-tls"] = Identity(name, own, is_peer=True)
    return found


def certify(
    objects: Objects, spec: ClusterSpec, name: str, wanted: Identity, now: float, ttl: float
) -> None:
    """Make the Secret `name` hold a current certificate. Raises `Refused` if the cluster's CAs are
    missing or damaged, or were exchanged while members run."""
    secret, prefix = manifests.authority_name(spec), "peer" if wanted.is_peer else "client"
    found = objects.secret(spec, secret)
    authority = KeyPair(found.get(f"{prefix}.crt", b""), found.get(f"{prefix}.key", b""))
    if _load(authority) is None:
        raise Refused(
            f"Secret {secret} is missing or damaged, so no certificate can be issued. Restore it"
            f" with the label {manifests.CLUSTER}={spec.name}, or see the guide to replace the CAs"
        )
    present = objects.secret(spec, name)
    if not _is_current(present, authority, wanted.hosts, now):
        if _members_trust_another(objects, spec, authority, wanted.is_peer):
            raise Refused(
                f"Secret {secret} has other CAs than the running members, so no certificate is"
                " issued. Put the previous ones back, or set spec.replicas to 0 to change to these"
            )
        pair = issue(authority, wanted.common_name, wanted.hosts, now, ttl)
        content = {"tls.crt": pair.certificate, "tls.key": pair.key}
        content["ca.crt"] = authority.certificate
        objects.apply(manifests.secret(spec, name, content, "kubernetes.io/tls"))


def create_authorities(objects: Objects, spec: ClusterSpec, now: float, *, is_new: bool) -> None:
    """Create the CAs of a new cluster. An existing one gets new CAs only if the user asks for them
    with an empty Secret and has stopped it, because its members and clients trust the old ones."""
    name = manifests.authority_name(spec)
    found = objects.find(Secret, name)
    is_requested = (
        found and not found.data and found.metadata.labels == {manifests.CLUSTER: spec.name}
    ) and not objects.pods(spec)
    if not (is_requested or (is_new and not objects.secret(spec, name))):
        return
    content: dict[str, bytes] = {}
    for prefix in ("client", "peer"):
        pair = new_authority(f"{prefix} CA of {spec.name}", now)
        content |= {f"{prefix}.crt": pair.certificate, f"{prefix}.key": pair.key}
    manifest = manifests.secret(spec, name, content, "Opaque")
    if is_requested:
        objects.patch(Secret, name, manifest)
    else:
        objects.create(manifest)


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
    authority: KeyPair, common_name: str, hosts: Iterable[str], now: float, ttl: float
) -> KeyPair:
    """Create a certificate for a client and, with `hosts`, a server. It lasts `ttl` seconds."""
    issuer = x509.load_pem_x509_certificate(authority.certificate)
    issuer_key = serialization.load_pem_private_key(authority.key, None)
    assert isinstance(issuer_key, ec.EllipticCurvePrivateKey)
    key = ec.generate_private_key(ec.SECP256R1())
    names = [general_name(host) for host in hosts]
    usages = [ExtendedKeyUsageOID.CLIENT_AUTH] + [ExtendedKeyUsageOID.SERVER_AUTH] * bool(names)
    builder = (
        _builder(_name(common_name), issuer.subject, key, issuer_key.public_key(), now, ttl)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
    )
    if names:
        builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
    return _pair(builder.sign(issuer_key, hashes.SHA256()), key)


def _is_current(
    secret: Mapping[str, bytes], authority: KeyPair, hosts: Sequence[str], now: float
) -> bool:
    """Whether a Secret has an intact certificate of `authority` for `hosts`, with more than a third
    of its lifetime left."""
    found = _load(KeyPair(secret.get("tls.crt", b""), secret.get("tls.key", b"")))
    if found is None or secret.get("ca.crt") != authority.certificate:
        return False
    values = (extension.value for extension in found.extensions)
    names = next((list(v) for v in values if isinstance(v, x509.SubjectAlternativeName)), [])
    since, until = found.not_valid_before_utc.timestamp(), found.not_valid_after_utc.timestamp()
    return names == list(map(general_name, hosts)) and now < since + (until - since) * 2 / 3


def _members_trust_another(
    objects: Objects, spec: ClusterSpec, authority: KeyPair, is_peer: bool
) -> bool:
    """Whether members run, and the Secrets for one of their ports name only other CAs."""
    names = [f"{pod}-peer-tls" if is_peer else f"{pod}-tls" for pod in objects.pods(spec)]
    if names and not is_peer:
        names.append(f"{spec.name}-client-tls")
    trusted = []
    for name in names:
        content = objects.secret(spec, name).get("ca.crt", b"")
        with suppress(ValueError):
            trusted.append(x509.load_pem_x509_certificate(content).public_key())
    key = x509.load_pem_x509_certificate(authority.certificate).public_key()
    return bool(trusted) and key not in trusted


def _load(pair: KeyPair) -> x509.Certificate | None:
    """Return the certificate of a pair; None unless it is intact and has an EC key."""
    try:
        certificate = x509.load_pem_x509_certificate(pair.certificate)
        key = serialization.load_pem_private_key(pair.key, None)
    except (ValueError, TypeError, UnsupportedAlgorithm):
        return None
    is_usable = isinstance(key, ec.EllipticCurvePrivateKey)
    return certificate if is_usable and key.public_key() == certificate.public_key() else None


def _name(common_name: str) -> x509.Name:
    parts = {NameOID.ORGANIZATION_NAME: "Keydeck", NameOID.COMMON_NAME: common_name[:64]}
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
