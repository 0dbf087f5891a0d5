"""Issues each cluster's certificates, and stores them in Secrets (spec/operator.md R10).

A cluster has two certificate authorities (CAs): one for peers and one for clients. A member accepts
Raft messages from any holder of a peer certificate, so with a single CA, every client could act as
a member.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass

from cryptography import x509
from lightkube.resources.core_v1 import Secret

from kvserver.operator import manifests
from kvserver.operator.objects import Objects, Refused
from kvserver.operator.spec import ClusterSpec
from kvserver.tls.authority import KeyPair, is_current, issue, load_certificate, new_authority


@dataclass(frozen=True, slots=True)
class Identity:
    """The content of a certificate. A certificate without hosts is valid only for clients."""

    common_name: str
    hosts: tuple[str, ...] = ()
    is_peer: bool = False


def identities(spec: ClusterSpec, members: Iterable[str]) -> dict[str, Identity]:
    """Return the certificates of the clients, the operator and `members`, by Secret name."""
    # The clients' certificate has no common name, because the JSON gateway rejects certificates
    # with a common name while authentication is enabled.
    by_secret = {f"{spec.name}-client-tls": Identity("")}
    by_secret[manifests.operator_certificate_name(spec)] = Identity("root")
    service = f"{spec.name}-client"
    shared = (service, f"{service}.{spec.namespace}", "localhost", "127.0.0.1", "::1")
    for name in members:
        own = (spec.host(name), f"{spec.host(name)}.cluster.local")
        clients = (spec.client_host, f"{spec.client_host}.cluster.local")
        by_secret[f"{name}-tls"] = Identity(name, (*own, *clients, *shared, *spec.extra_names))
        by_secret[f"{name}-peer-tls"] = Identity(name, own, is_peer=True)
    return by_secret


def ensure_certificate(
    objects: Objects, spec: ClusterSpec, name: str, wanted: Identity, now: float, ttl: float
) -> None:
    """Issue a certificate into the Secret `name`, unless the Secret already has a current one.

    `ttl` is the certificate's lifetime in seconds. Raises `Refused` if the cluster's CAs are
    missing or damaged, or if the running members trust other CAs."""
    secret = manifests.authority_name(spec)
    prefix = "peer" if wanted.is_peer else "client"
    ca_files = objects.secret(spec, secret)
    authority = KeyPair(ca_files.get(f"{prefix}.crt", b""), ca_files.get(f"{prefix}.key", b""))
    if load_certificate(authority) is None:
        raise Refused(
            f"Secret {secret} is missing or damaged, so no certificate can be issued. Restore it"
            f" with the label {manifests.CLUSTER}={spec.name}, or see the guide to replace the CAs"
        )
    present = objects.secret(spec, name)
    if not is_current(present, authority, wanted.hosts, now):
        if _members_trust_another_ca(objects, spec, authority, wanted.is_peer):
            raise Refused(
                f"Secret {secret} doesn't have the CAs that the running members use, so no "
                "certificate is issued. Restore the previous CAs, or set spec.replicas to 0 "
                "to use the new CAs"
            )
        pair = issue(authority, wanted.common_name, wanted.hosts, now, ttl)
        content = {"tls.crt": pair.certificate, "tls.key": pair.key}
        content["ca.crt"] = authority.certificate
        objects.apply(manifests.secret(spec, name, content, "kubernetes.io/tls"))


def create_authorities(objects: Objects, spec: ClusterSpec, now: float, *, is_new: bool) -> None:
    """Create the CAs of a new cluster. Raises `Refused` if another owner uses the Secret's name.

    The members and clients of an existing cluster trust its old CAs. So it gets new CAs only if the
    user has stopped the cluster and created an empty Secret for them."""
    name = manifests.authority_name(spec)
    secret = objects.find(Secret, name)
    is_placeholder = (
        secret and not secret.data and secret.metadata.labels == {manifests.CLUSTER: spec.name}
    )
    is_requested = is_placeholder and not objects.pods(spec)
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


def _members_trust_another_ca(
    objects: Objects, spec: ClusterSpec, authority: KeyPair, is_peer: bool
) -> bool:
    """Whether the running members trust a different CA instead of `authority`. `is_peer` selects
    their peer port or their client port."""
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
