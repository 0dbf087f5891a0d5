"""Creates the Kubernetes objects of a cluster from its spec. Pure functions."""

from __future__ import annotations

import hashlib
import json
from base64 import b64encode
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from kvserver.tools.operator.spec import ClusterSpec

Manifest = dict[str, Any]

CLUSTER = "keydeck.dev/cluster"
"""The label that holds the cluster's name on each of its Kubernetes objects."""
MANAGED = {"app.kubernetes.io/managed-by": "keydeck-operator"}
"""The label of every object that the operator creates. It changes no other objects."""
JOINED = "keydeck.dev/joined"
"""The label that marks a volume whose member has joined the cluster at some time."""
RETIRED = "keydeck.dev/retired"
"""The label for the volume of a member that was dropped in a recovery from a lost quorum."""
RECOVERING = "keydeck.dev/recovering"
"""The label for the volume from which a cluster is being recovered."""
VOTER = "keydeck.dev/voter"
"""The label that marks the pods of healthy voting members. Only they receive client traffic."""
REVISION = "keydeck.dev/revision"
"""The pod annotation that holds the hash of the template the pod was created from."""
FORCED = "keydeck.dev/force-new-cluster"
"""Annotation of a pod that was started with `--force-new-cluster`."""
LAST_IMAGE = "keydeck.dev/last-image"
"""The volume annotation that names the container image which last wrote to the volume."""

DATA = "/var/lib/etcd"
CERTIFICATES = "/etc/etcd/tls"
USER = 65532
CLIENT_PORT, PEER_PORT, METRICS_PORT = 2379, 2380, 2381
PLACEHOLDER = "member"
VERSION_LIMITS = {"cpu": "1", "memory": "256Mi"}
CONVERT_SCRIPT = '[ ! -f "$0/member/snap/db" ] || kvutl migrate --to etcd --data-dir "$0"'


@dataclass(frozen=True, slots=True)
class Start:
    """The options with which a member's pod is started. A member that already has data ignores
    `initial_cluster` and `is_new_cluster`."""

    initial_cluster: Mapping[str, str]
    """The peer URLs by member name."""
    is_new_cluster: bool = False
    forces_new_cluster: bool = False
    converts_to_etcd: bool = False
    """Whether the member's data must be converted from Keydeck's format to etcd's first."""


def revision(spec: ClusterSpec) -> str:
    """Return a hash of the pod template: everything that defines a member's pod except its name."""
    template = pod(spec, PLACEHOLDER, Start({}), "")
    return hashlib.sha256(json.dumps(template, sort_keys=True).encode()).hexdigest()[:10]


def volume(spec: ClusterSpec, name: str) -> Manifest:
    """Return the manifest of a member's PersistentVolumeClaim. If the cluster uses ephemeral
    storage, return a ConfigMap that stands in for the claim."""
    if not spec.is_durable:
        return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": _meta(spec, name)}
    claim: Manifest = {
        "accessModes": ["ReadWriteOnce"],
        "resources": {"requests": {"storage": spec.storage_size}},
    }
    if spec.storage_class is not None:
        claim["storageClassName"] = spec.storage_class
    metadata = _meta(spec, name, is_owned=spec.deletes_volumes)
    return {
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": metadata,
        "spec": claim,
    }


def pod(spec: ClusterSpec, name: str, start: Start, template_revision: str) -> Manifest:
    template = spec.pod_template
    metadata = _meta(spec, name)
    metadata["labels"] = {**template.get("labels", {}), **metadata["labels"]}
    metadata["annotations"] = {**template.get("annotations", {}), REVISION: template_revision}
    if start.forces_new_cluster:
        metadata["annotations"][FORCED] = "true"
    data: Manifest = {"persistentVolumeClaim": {"claimName": name}}
    volumes = [
        {"name": "data", **(data if spec.is_durable else {"emptyDir": {"medium": "Memory"}})}
    ]
    if spec.has_tls:
        secret = {"secretName": certificate_name(name), "defaultMode": 0o440}
        volumes.append({"name": "tls", "secret": secret})
    volumes.append({"name": "tmp", "emptyDir": {}})
    before = []
    if start.converts_to_etcd:
        command = ["sh", "-c", CONVERT_SCRIPT, f"{DATA}/data"]
        before.append(_container("convert", spec.tools_image, command))
    for container in before:
        container["imagePullPolicy"] = spec.image_pull_policy
        container["resources"] = spec.resources
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": metadata,
        "spec": {
            "affinity": _spread(spec),
            **placement(spec),
            "hostname": name,
            "subdomain": spec.name,
            "restartPolicy": "Always",
            "automountServiceAccountToken": False,
            "enableServiceLinks": False,
            "terminationGracePeriodSeconds": 30,
            "securityContext": POD_SECURITY,
            "initContainers": before,
            "containers": [_server(spec, name, start)],
            "volumes": volumes,
        },
    }


def version_pod_name(spec: ClusterSpec) -> str:
    return f"{spec.name}-version"


def version_pod(spec: ClusterSpec) -> Manifest:
    """Return the manifest of a pod that prints the version of the server in `spec.image`. It lacks
    the cluster's label, which would make it a member's pod."""
    container = {
        "name": "etcd",
        "image": spec.image,
        "imagePullPolicy": spec.image_pull_policy,
        "command": ["etcd", "--version"],
        "resources": {"limits": VERSION_LIMITS, "requests": {"cpu": "10m", "memory": "64Mi"}},
        "securityContext": CONTAINER_SECURITY,
        "terminationMessagePolicy": "FallbackToLogsOnError",
    }
    metadata = {
        **_meta(spec, version_pod_name(spec)),
        "labels": MANAGED,
        "annotations": {REVISION: revision(spec)},
    }
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": metadata,
        "spec": {
            **{key: value for key, value in placement(spec).items() if key != "affinity"},
            "restartPolicy": "OnFailure",
            "automountServiceAccountToken": False,
            "enableServiceLinks": False,
            "securityContext": POD_SECURITY,
            "containers": [container],
        },
    }


def placement(spec: ClusterSpec) -> Manifest:
    """Return the fields of `podTemplate` that are copied into a pod's spec."""
    other = ("labels", "annotations", "resources")
    return {key: value for key, value in spec.pod_template.items() if key not in other}


POD_SECURITY: Manifest = {
    "runAsNonRoot": True,
    "runAsUser": USER,
    "runAsGroup": USER,
    "fsGroup": USER,
    "fsGroupChangePolicy": "OnRootMismatch",
    "seccompProfile": {"type": "RuntimeDefault"},
}
CONTAINER_SECURITY: Manifest = {
    "allowPrivilegeEscalation": False,
    "readOnlyRootFilesystem": True,
    "capabilities": {"drop": ["ALL"]},
}


def _container(name: str, image: str, command: list[str], *mounts: Manifest) -> Manifest:
    return {
        "name": name,
        "image": image,
        "command": command,
        "volumeMounts": [
            {"name": "data", "mountPath": DATA},
            {"name": "tmp", "mountPath": "/tmp"},
            *mounts,
        ],
        "terminationMessagePolicy": "FallbackToLogsOnError",
        "securityContext": CONTAINER_SECURITY,
    }


def _server(spec: ClusterSpec, name: str, start: Start) -> Manifest:
    flags = {
        **spec.options,
        "name": name,
        "data-dir": f"{DATA}/data",
        "listen-client-urls": f"{spec.scheme}://0.0.0.0:{CLIENT_PORT}",
        "listen-peer-urls": f"{spec.scheme}://0.0.0.0:{PEER_PORT}",
        "listen-metrics-urls": f"http://0.0.0.0:{METRICS_PORT}",
        "advertise-client-urls": f"{spec.scheme}://{spec.host(name)}:{CLIENT_PORT}",
        "initial-advertise-peer-urls": spec.peer_url(name),
        "initial-cluster": _initial_cluster(start),
        "initial-cluster-state": "new" if start.is_new_cluster else "existing",
        "initial-cluster-token": spec.uid,
    }
    mounts = []
    if spec.has_tls:
        mounts.append({"name": "tls", "mountPath": CERTIFICATES, "readOnly": True})
        for prefix in ("", "peer-"):
            flags[f"{prefix}cert-file"] = f"{CERTIFICATES}/tls.crt"
            flags[f"{prefix}key-file"] = f"{CERTIFICATES}/tls.key"
            flags[f"{prefix}trusted-ca-file"] = f"{CERTIFICATES}/ca.crt"
            flags[f"{prefix}client-cert-auth"] = "true"
    if start.forces_new_cluster:
        flags["force-new-cluster"] = "true"
    command = ["etcd", *(f"--{flag}={value}" for flag, value in flags.items())]
    alive = _probe("/health?serializable=true&exclude=NOSPACE&exclude=CORRUPT")
    return {
        **_container("etcd", spec.image, command, *mounts),
        "imagePullPolicy": spec.image_pull_policy,
        "env": _client_environment(spec),
        "ports": [
            {"name": "client", "containerPort": CLIENT_PORT},
            {"name": "peer", "containerPort": PEER_PORT},
            {"name": "metrics", "containerPort": METRICS_PORT},
        ],
        "resources": spec.resources,
        "startupProbe": {**alive, "periodSeconds": 5, "failureThreshold": 120},
        "livenessProbe": {**alive, "periodSeconds": 10, "failureThreshold": 6},
        "readinessProbe": {**_probe("/health?exclude=NOSPACE"), "periodSeconds": 5},
    }


def _client_environment(spec: ClusterSpec) -> list[Manifest]:
    """Return the environment that lets `kubectl exec POD -- etcdctl get KEY` work without flags."""
    variables = {"ETCDCTL_ENDPOINTS": f"{spec.scheme}://127.0.0.1:{CLIENT_PORT}"}
    if spec.has_tls:
        variables["ETCDCTL_CACERT"] = f"{CERTIFICATES}/ca.crt"
        variables["ETCDCTL_CERT"] = f"{CERTIFICATES}/tls.crt"
        variables["ETCDCTL_KEY"] = f"{CERTIFICATES}/tls.key"
    return [{"name": name, "value": value} for name, value in variables.items()]


def _probe(path: str) -> Manifest:
    return {"httpGet": {"path": path, "port": METRICS_PORT}, "timeoutSeconds": 5}


def _initial_cluster(start: Start) -> str:
    return ",".join(f"{name}={url}" for name, url in sorted(start.initial_cluster.items()))


def _spread(spec: ClusterSpec) -> Manifest:
    """Return scheduling rules that spread members over nodes and zones (spec/operator.md R9)."""
    selector = {"matchLabels": {CLUSTER: spec.name}}
    return {
        "podAntiAffinity": {
            "preferredDuringSchedulingIgnoredDuringExecution": [
                {
                    "weight": weight,
                    "podAffinityTerm": {"labelSelector": selector, "topologyKey": key},
                }
                for weight, key in (
                    (100, "kubernetes.io/hostname"),
                    (50, "topology.kubernetes.io/zone"),
                )
            ]
        }
    }


def shared_objects(spec: ClusterSpec) -> list[Manifest]:
    """Return the manifests that all members share: the Services for pod names and for clients, and
    a PodDisruptionBudget that protects the quorum (spec/operator.md R1, R9)."""
    peers = {
        "clusterIP": "None",
        "publishNotReadyAddresses": True,
        "selector": {CLUSTER: spec.name},
        "ports": [_port("client", CLIENT_PORT), _port("peer", PEER_PORT)],
    }
    clients = {
        "selector": {CLUSTER: spec.name, VOTER: "true"},
        "ports": [_port("client", CLIENT_PORT)],
    }
    budget = {
        "maxUnavailable": 1,
        "selector": {"matchLabels": {CLUSTER: spec.name}},
    }
    return [
        _object(spec, "v1", "Service", spec.name, peers),
        _object(spec, "v1", "Service", f"{spec.name}-client", clients),
        _object(spec, "policy/v1", "PodDisruptionBudget", spec.name, budget),
    ]


def certificate_name(member: str) -> str:
    return f"{member}-tls"


def member_hosts(spec: ClusterSpec, member: str) -> list[str]:
    """Return the host names for a member's certificate. The member's own DNS name comes first,
    because peers resolve the names to verify the member's address."""
    hosts = [spec.host(member), spec.client_host]
    full = [f"{host}.cluster.local" for host in hosts]
    short = [f"{spec.name}-client", f"{spec.name}-client.{spec.namespace}"]
    return [*hosts, *full, *short, "localhost", "127.0.0.1", "::1"]


def authority_name(spec: ClusterSpec) -> str:
    return f"{spec.name}-ca"


def passwords_name(spec: ClusterSpec) -> str:
    return f"{spec.name}-known-passwords"


def retained_secrets(spec: ClusterSpec) -> tuple[str, ...]:
    """Return the Secrets that are retained with the volumes. If the EtcdCluster is created again,
    the clients' certificates stay valid, and the operator can still sign in."""
    return authority_name(spec), passwords_name(spec)


def secret(spec: ClusterSpec, name: str, content: Mapping[str, bytes], kind: str) -> Manifest:
    data = {key: b64encode(value).decode() for key, value in content.items()}
    is_retained = name in retained_secrets(spec) and spec.is_durable and not spec.deletes_volumes
    metadata = _meta(spec, name, is_owned=not is_retained)
    return {"apiVersion": "v1", "kind": "Secret", "type": kind, "metadata": metadata, "data": data}


def issued_certificate(
    spec: ClusterSpec, name: str, common_name: str, hosts: Iterable[str]
) -> Manifest:
    """Return a cert-manager Certificate, for which cert-manager writes the Secret `name`."""
    names = list(hosts)
    wanted = {
        "secretName": name,
        "secretTemplate": {"labels": {CLUSTER: spec.name, **MANAGED}},
        "commonName": common_name[:64],
        "dnsNames": [host for host in names if ":" not in host and not host[0].isdigit()],
        "ipAddresses": [host for host in names if ":" in host or host[0].isdigit()],
        "usages": ["server auth", "client auth", "digital signature"],
        "issuerRef": dict(spec.issuer or {}),
    }
    return _object(spec, "cert-manager.io/v1", "Certificate", name, wanted)


def _port(name: str, number: int) -> Manifest:
    return {"name": name, "port": number, "targetPort": number}


def _object(spec: ClusterSpec, version: str, kind: str, name: str, content: Manifest) -> Manifest:
    return {"apiVersion": version, "kind": kind, "metadata": _meta(spec, name), "spec": content}


def _meta(spec: ClusterSpec, name: str, *, is_owned: bool = True) -> Manifest:
    labels = {
        CLUSTER: spec.name,
        "app.kubernetes.io/name": "etcd",
        "app.kubernetes.io/instance": spec.name,
        **MANAGED,
    }
    metadata: Manifest = {"name": name, "namespace": spec.namespace, "labels": labels}
    if is_owned:
        metadata["ownerReferences"] = [dict(spec.owner)]
    return metadata
