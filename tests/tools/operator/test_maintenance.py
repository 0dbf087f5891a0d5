"""Certificates, authentication, full databases, backups and invalid objects (spec/operator.md)."""

from __future__ import annotations

import json
import time
import urllib.request
from contextlib import closing
from typing import Any

import pytest

from kvserver.client import CallFailed
from kvserver.proto import rpc_pb2
from tests.tools.operator.deployment import SEAWEEDFS, Kubernetes, cluster

pytestmark = pytest.mark.processes

CERTIFICATE_SECONDS = 60
QUOTA_BYTES = 20_000_000


S3_URL = "http://s3.storage.default.svc:8333"
S3_IDENTITY = {
    "name": "backups",
    "credentials": [{"accessKey": "key", "secretKey": "secret"}],
    "actions": ["Admin", "Read", "Write", "List"],
}
S3_SECRET = {
    "apiVersion": "v1",
    "kind": "Secret",
    "metadata": {"name": "s3", "namespace": "default"},
    "stringData": {
        "accessKey": "key",
        "secretKey": "secret",
        "config.json": json.dumps({"identities": [S3_IDENTITY]}),
    },
}
S3_SERVER = {
    "apiVersion": "v1",
    "kind": "Pod",
    "metadata": {"name": "s3", "namespace": "default"},
    "spec": {
        "hostname": "s3",
        "subdomain": "storage",
        "containers": [
            {
                "name": "s3",
                "image": SEAWEEDFS,
                "command": [
                    "weed",
                    "server",
                    "-dir=/data",
                    "-s3",
                    "-s3.config=/settings/config.json",
                ],
                "volumeMounts": [
                    {"name": "data", "mountPath": "/data"},
                    {"name": "config", "mountPath": "/settings"},
                ],
            }
        ],
        "volumes": [
            {"name": "data", "emptyDir": {}},
            {"name": "config", "secret": {"secretName": "s3"}},
        ],
    },
}


def read(kubernetes: Kubernetes, name: str, pick: Any, request: Any) -> Any:
    with closing(kubernetes.etcd_client(name)) as client:
        return client.read(pick, request, 30)


def hash_kv(kubernetes: Kubernetes, name: str) -> tuple[int, int]:
    """Return the HashKV over all revisions, and the current revision."""
    found = read(
        kubernetes, name, lambda stubs: stubs.maintenance.HashKV, rpc_pb2.HashKVRequest(revision=0)
    )
    return found.hash, found.header.revision


def object_of(kind: str, name: str, spec: Any, version: str = "keydeck.dev/v1alpha1") -> Any:
    metadata = {"name": name, "namespace": "default"}
    return {"apiVersion": version, "kind": kind, "metadata": metadata, "spec": spec}


def test_backup_is_verified_and_restored(kubernetes: Kubernetes) -> None:
    claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    target = {"persistentVolumeClaim": "backups"}
    kubernetes.plane.apply(
        object_of("PersistentVolumeClaim", "backups", claim, "v1"), cluster("vault", replicas=1)
    )
    with kubernetes.operator():
        status = kubernetes.wait_settled("vault", 1)
        for value in range(20):
            kubernetes.run_in(status["leader"], "kvctl", "put", f"k{value % 7}", str(value))
        kubernetes.plane.apply(
            object_of("EtcdBackup", "first", {"cluster": "vault", "target": target})
        )
        kubernetes.wait_phase("etcdbackup", "first", "Completed")
        backup = kubernetes.get("etcdbackup", "first")["status"]
        hash_before, revision = hash_kv(kubernetes, "vault")
        assert backup["verified"] and backup["revision"] == revision and backup["keys"] == 7

        spec = cluster("", replicas=1)["spec"]
        same = {"name": "same", "backup": "first", "cluster": spec}
        later = {**same, "name": "later", "bumpRevision": 1000}
        kubernetes.plane.apply(
            object_of("EtcdRestore", "same", same),
            object_of("EtcdRestore", "later", later),
            object_of("EtcdRestore", "over", {**same, "name": "vault"}),
        )
        kubernetes.wait_phase("etcdrestore", "over", "Failed")
        kubernetes.wait_phase("etcdrestore", "same", "Completed")
        kubernetes.wait_phase("etcdrestore", "later", "Completed")
        assert hash_kv(kubernetes, "same") == (hash_before, revision)
        with pytest.raises(CallFailed, match="compacted"):
            past = rpc_pb2.RangeRequest(key=b"k1", revision=revision)
            read(kubernetes, "later", lambda stubs: stubs.kv.Range, past)
        found = read(
            kubernetes, "later", lambda stubs: stubs.kv.Range, rpc_pb2.RangeRequest(key=b"k1")
        )
        assert found.kvs[0].value == b"15" and found.header.revision >= revision + 1000
    kubernetes.plane.kubectl("delete", "ec", "vault", "same", "later")


def test_scheduled_backups_are_uploaded_to_s3(kubernetes: Kubernetes) -> None:
    """A backup is also restored from S3. The schedule keeps only one backup."""
    kubernetes.plane.apply(S3_SECRET, S3_SERVER)
    kubernetes.wait("S3 answers", lambda: create_bucket(kubernetes))
    target = {"s3": {"endpoint": S3_URL, "bucket": "backups", "secret": "s3", "prefix": "etcd"}}
    schedule = {"schedule": "* * * * *", "keep": 1, "target": target}
    with kubernetes.operator():
        kubernetes.plane.apply(cluster("minutely", replicas=1, backup=schedule))
        status = kubernetes.wait_settled("minutely", 1)
        kubernetes.run_in(status["leader"], "kvctl", "put", "a", "1")

        def fresh() -> str:
            conditions = kubernetes.get("etcdcluster", "minutely")["status"]["conditions"]
            return str(
                {condition["type"]: condition["status"] for condition in conditions}["BackupFresh"]
            )

        kubernetes.wait("a backup is taken", lambda: fresh() == "True")
        (name,) = kubernetes.names("etcdbackup", "minutely")
        source = {**target, "file": f"{name.partition('/')[2]}.db"}
        spec = cluster("", replicas=1)["spec"]
        restore = {"name": "fetched", "source": source, "cluster": spec}
        kubernetes.plane.apply(object_of("EtcdRestore", "fetched", restore))
        kubernetes.wait_phase("etcdrestore", "fetched", "Completed")
        pod = kubernetes.get("etcdcluster", "fetched")["status"]["leader"]
        assert kubernetes.run_in(pod, "kvctl", "get", "a").split() in ([], ["a", "1"])
    kubernetes.plane.kubectl("delete", "ec", "minutely", "fetched")


def create_bucket(kubernetes: Kubernetes) -> bool:
    """Try to create the S3 bucket, a directory of the server; return whether that succeeded."""
    url = f"http://{kubernetes.address('s3')}:8888/buckets/backups/"
    try:
        with urllib.request.urlopen(urllib.request.Request(url, method="POST"), timeout=5) as done:
            return bool(done.status < 300)
    except OSError:
        return False


def test_operator_reclaims_space_in_a_full_database_and_enables_authentication(
    kubernetes: Kubernetes,
) -> None:
    secret = {
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {"name": "root", "namespace": "default"},
        "stringData": {"password": "p"},
    }
    options = {"quota-backend-bytes": "20M"}
    spec = {"replicas": 1, "auth": {"rootSecret": "root"}, "options": options}
    kubernetes.plane.apply(secret, cluster("small", **spec))
    with kubernetes.operator():
        status = kubernetes.wait_settled("small", 1)
        put = rpc_pb2.PutRequest(key=b"k", value=bytes(1_000_000))
        with (
            closing(kubernetes.etcd_client("small")) as client,
            pytest.raises(CallFailed, match="permission denied"),
        ):
            client.write(lambda stubs: stubs.kv.Put, put, 10)
        with (
            closing(kubernetes.etcd_client("small", "root", "p")) as client,
            pytest.raises(CallFailed, match="database space exceeded"),
        ):
            for _ in range(2 * QUOTA_BYTES // len(put.value)):
                client.write(lambda stubs: stubs.kv.Put, put, 10)
        kubernetes.wait(
            "the alarm is disarmed",
            lambda: "Freed the space" in kubernetes.plane.kubectl("get", "events"),
        )
        login = ("--user=root", "--password=p")
        kubernetes.run_in(status["leader"], "kvctl", *login, "put", "a", "1")
    kubernetes.plane.kubectl("delete", "ec", "small")


def test_operator_renews_certificates_before_they_expire(kubernetes: Kubernetes) -> None:
    """New connections succeed from before the renewal until after the first certificate expires."""
    kubernetes.plane.apply(cluster("brief", replicas=1))
    with kubernetes.operator(f"--certificate-days={CERTIFICATE_SECONDS / 24 / 3600}"):
        kubernetes.wait_settled("brief", 1)
        ends_at = time.monotonic() + CERTIFICATE_SECONDS + 5
        serials = set()
        while time.monotonic() < ends_at:
            request = rpc_pb2.RangeRequest(key=b"a")
            read(kubernetes, "brief", lambda stubs: stubs.kv.Range, request)
            serials.add(kubernetes.serial("brief"))
            time.sleep(0.5)
    assert len(serials) > 1
    kubernetes.plane.kubectl("delete", "ec", "brief")


INVALID = {
    "replicas: Invalid value: -1": {"replicas": -1},
    "options can't set names": {"options": {"name": "x"}},
    "a single member with storage.medium Memory": {"replicas": 1, "storage": {"medium": "Memory"}},
    "spec.image": {"image": ""},
    "spec.backup.schedule": {
        "backup": {"schedule": "daily", "target": {"persistentVolumeClaim": "x"}}
    },
}


def test_api_server_rejects_invalid_custom_resources(kubernetes: Kubernetes) -> None:
    for message, spec in INVALID.items():
        assert message in kubernetes.plane.apply(cluster("invalid", **spec), fails=True)
    kubernetes.plane.apply(cluster("valid", paused=True, storage={"storageClassName": "a"}))
    changes: dict[str, Any] = {
        "storageClassName can't be changed": {"storage": {"storageClassName": "b"}},
        "storage.medium can't be changed": {"storage": {"medium": "Memory"}},
        "tls.mode can't be changed": {"tls": {"mode": "Disabled"}},
    }
    for message, spec in changes.items():
        assert message in kubernetes.plane.apply(cluster("valid", **spec), fails=True)
    kubernetes.plane.kubectl("delete", "ec", "valid")
