"""The `spec` of an EtcdCluster, as the API server has validated it and filled in defaults."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from kvserver.admin.kubernetes_objects.quantity import to_integer
from kvserver.limits import QUOTA_BYTES_DEFAULT
from kvserver.operator.state import Recovery

RESOURCES_DEFAULT = {"requests": {"cpu": "100m", "memory": "256Mi"}}
"""The members' default resource requests. A node evicts pods without requests first."""
COMPACTION_DEFAULT = {"auto-compaction-retention": "1h", "auto-compaction-retention-min": "5m"}
"""Compaction is enabled by default, because the history would otherwise fill the quota."""


@dataclass(frozen=True, slots=True)
class BackupSchedule:
    schedule: str
    keep: int
    target: Mapping[str, Any]
    """The location of the backups, in the format of an EtcdBackup's `spec.target`."""

    @classmethod
    def parse(cls, fields: Mapping[str, Any]) -> BackupSchedule:
        return cls(fields["schedule"], fields.get("keep", 14), fields["target"])


@dataclass(frozen=True, slots=True)
class ContinuousBackup:
    directory: str
    keep_hours: int
    target: Mapping[str, Any]

    @classmethod
    def parse(cls, fields: Mapping[str, Any]) -> ContinuousBackup:
        return cls(fields["directory"], fields.get("keepHours", 168), fields["target"])


@dataclass(frozen=True, slots=True)
class ClusterSpec:
    name: str
    namespace: str
    uid: str
    replicas: int
    image: str
    image_pull_policy: str
    storage_size: str
    storage_class: str | None
    options: Mapping[str, str]
    """The members' command-line options, with sizes such as 4Gi converted to plain numbers."""
    has_tls: bool
    extra_names: tuple[str, ...]
    """More host names and IP addresses under which clients reach the members."""
    root_secret: str
    """The name of the Secret with root's password; empty if authentication is disabled."""
    pod_template: Mapping[str, Any]
    replace_after_seconds: float
    """How long the operator waits before it replaces a failed member."""
    recovery: Recovery | None
    backup: BackupSchedule | None
    continuous_backup: ContinuousBackup | None
    is_paused: bool
    tools_image: str
    """The operator's own image, which is also used for restores, conversions and backups."""
    owner: Mapping[str, Any] = field(repr=False)
    """The owner reference that makes Kubernetes delete an object along with the EtcdCluster."""

    @classmethod
    def parse(cls, cluster: Mapping[str, Any], tools_image: str = "") -> ClusterSpec:
        spec = cluster["spec"]
        meta = cluster["metadata"]
        storage = spec.get("storage", {})
        tls = spec.get("tls", {})
        backup = spec.get("backup")
        recovery = spec.get("recovery")
        continuous = spec.get("continuousBackup")
        options = spec.get("options", {})
        has_retention = "auto-compaction-retention" in options
        if not has_retention and options.get("auto-compaction-mode") != "revision":
            options = {**COMPACTION_DEFAULT, **options}
        return cls(
            name=meta["name"],
            namespace=meta["namespace"],
            uid=meta["uid"],
            replicas=spec.get("replicas", 3),
            image=spec["image"],
            image_pull_policy=spec.get("imagePullPolicy", "IfNotPresent"),
            storage_size=storage.get("size", "8Gi"),
            storage_class=storage.get("storageClassName"),
            options={
                name: str(to_integer(value)) if name.endswith("-bytes") else value
                for name, value in options.items()
            },
            has_tls=tls.get("mode", "Enabled") == "Enabled",
            extra_names=tuple(tls.get("extraNames", ())),
            root_secret=spec.get("auth", {}).get("rootSecret", ""),
            pod_template=spec.get("podTemplate", {}),
            replace_after_seconds=spec.get("replaceAfterSeconds", 300),
            recovery=recovery and Recovery(recovery["fromMember"], recovery.get("outage", "")),
            backup=BackupSchedule.parse(backup) if backup else None,
            continuous_backup=ContinuousBackup.parse(continuous) if continuous else None,
            is_paused=spec.get("paused", False),
            tools_image=tools_image,
            owner={
                "apiVersion": cluster["apiVersion"],
                "kind": cluster["kind"],
                "name": meta["name"],
                "uid": meta["uid"],
                "controller": True,
                "blockOwnerDeletion": True,
            },
        )

    @property
    def settings(self) -> str:
        """The fields that a member keeps until its pod is updated, as JSON."""
        return json.dumps({"options": self.options, "pod_template": self.pod_template})

    def with_settings(self, settings: str) -> ClusterSpec:
        """Return a copy of this spec with the options and pod template in the JSON text `settings`.
        If `settings` is "", the copy is unchanged."""
        fields = json.loads(settings or self.settings)
        return replace(self, options=fields["options"], pod_template=fields["pod_template"])

    @property
    def quota_bytes(self) -> int:
        return int(self.options.get("quota-backend-bytes", 0)) or QUOTA_BYTES_DEFAULT

    @property
    def has_small_volumes(self) -> bool:
        """Whether a volume can fill up before the database reaches its quota."""
        return self.quota_bytes > to_integer(self.storage_size)

    @property
    def scheme(self) -> str:
        return "https" if self.has_tls else "http"

    @property
    def client_host(self) -> str:
        """The host name of the client Service. Every member's certificate includes it."""
        return f"{self.name}-client.{self.namespace}.svc"

    def host(self, member: str) -> str:
        """Return the stable DNS name of a member's pod (spec/operator.md R1)."""
        return f"{member}.{self.name}.{self.namespace}.svc"

    def peer_url(self, member: str) -> str:
        return f"{self.scheme}://{self.host(member)}:2380"

    def member_of(self, peer_url: str) -> str:
        """Return the name of the member with this peer URL."""
        _, _, address = peer_url.partition("://")
        host, _, _ = address.partition(":")
        name, _, _ = host.partition(".")
        return name

    @property
    def resources(self) -> Mapping[str, Any]:
        """The resource requests and limits of the members' containers."""
        return self.pod_template.get("resources") or RESOURCES_DEFAULT
