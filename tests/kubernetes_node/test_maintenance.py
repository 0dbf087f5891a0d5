"""Certificates, authentication, full databases, backups and invalid objects (spec/operator.md)."""

from __future__ import annotations

import json
import ssl
import time
import urllib.request
from contextlib import closing
from datetime import timedelta

import pytest
from cryptography import x509

from kvserver.client import CallFailed
from kvserver.operator.tasks import FOR_BACKUPS
from kvserver.proto import rpc_pb2
from kvserver.tls.authority import KeyPair, issue
from tests.kubernetes_node.deployment import (
    CERTIFICATE_DAYS,
    Kubernetes,
    cluster,
    object_of,
    secret,
)
from tests.support.programs.tools import seaweedfs_programs

QUOTA_BYTES = 20_000_000
SEAWEEDFS = "registry.example/seaweedfs:1"
S3_URL = "http://s3:8333"
S3_IDENTITY = {
    "name": "backups",
    "credentials": [{"accessKey": "key", "secretKey": "secret"}],
    "actions": ["Admin", "Read", "Write", "List"],
}
S3_SECRET = {
    "apiVersion": "v1",
    "kind": "Secret",
    "metadata": {"name": "s3", "labels": {FOR_BACKUPS: "true"}},
    "stringData": {
        "accessKey": "key",
        "secretKey": "secret",
        "config": json.dumps({"identities": [S3_IDENTITY]}),
    },
}
S3_SERVICE = object_of(
    "Service", "s3", {"selector": {"app": "s3"}, "ports": [{"port": 8333}]}, "v1"
)
S3_SERVER = {
    "apiVersion": "v1",
    "kind": "Pod",
    "metadata": {"name": "s3", "labels": {"app": "s3"}},
    "spec": {
        "enableServiceLinks": False,  # weed would read S3_PORT as a flag
        "containers": [
            {
                "name": "s3",
                "image": SEAWEEDFS,
                "command": [
                    "weed",
                    "server",
                    "-dir=/data",
                    "-s3",
                    "-s3.config=/settings/config",
                ],
                "readinessProbe": {"tcpSocket": {"port": 8333}, "periodSeconds": 1},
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


def test_backup_is_verified_and_restored(kubernetes: Kubernetes) -> None:
    claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    target = {"persistentVolumeClaim": "backups"}
    kubernetes.node.apply(
        object_of("PersistentVolumeClaim", "backups", claim, "v1"), cluster("vault", replicas=1)
    )
    kubernetes.node.kubectl("label", "pvc/backups", f"{FOR_BACKUPS}=true")
    kubernetes.wait_settled("vault", 1)
    for value in range(20):
        kubernetes.put("vault", b"k%d" % (value % 7), b"%d" % value)
    kubernetes.node.apply(object_of("EtcdBackup", "first", {"cluster": "vault", "target": target}))
    kubernetes.wait_phase("etcdbackup", "first", "Completed")
    backup = kubernetes.get("etcdbackup", "first")["status"]
    current = kubernetes.read(
        "vault", lambda stubs: stubs.kv.Range, rpc_pb2.RangeRequest(key=b"k1")
    )
    revision = current.header.revision
    assert backup["verified"] and backup["revision"] == revision and backup["keys"] == 7

    spec = cluster("", replicas=1)["spec"]
    later = {"name": "later", "backup": "first", "cluster": spec}
    kubernetes.node.apply(
        object_of("EtcdRestore", "later", later),
        object_of("EtcdRestore", "over", {**later, "name": "vault"}),
    )
    kubernetes.wait_phase("etcdrestore", "over", "Failed")
    kubernetes.wait_phase("etcdrestore", "later", "Completed")
    with pytest.raises(CallFailed, match="compacted"):
        past = rpc_pb2.RangeRequest(key=b"k1", revision=revision)
        kubernetes.read("later", lambda stubs: stubs.kv.Range, past)
    found = kubernetes.read("later", lambda stubs: stubs.kv.Range, rpc_pb2.RangeRequest(key=b"k1"))
    assert found.kvs[0].value == b"15" and found.header.revision > 10**12
    kubernetes.node.kubectl("delete", "ec", "vault", "later")


def test_scheduled_backups_are_uploaded_to_s3(kubernetes: Kubernetes) -> None:
    """A backup is also restored from S3. A schedule takes its first backup at once."""
    kubernetes.node.pack_image(SEAWEEDFS, seaweedfs_programs() / "weed")
    kubernetes.node.apply(S3_SECRET, S3_SERVICE, S3_SERVER)
    kubernetes.node.kubectl("wait", "--for=condition=Ready", "pod/s3", "--timeout=5m")
    kubernetes.wait("S3 answers", lambda: create_bucket(kubernetes))
    target = {"s3": {"endpoint": S3_URL, "bucket": "backups", "secret": "s3", "prefix": "etcd"}}
    schedule = {"schedule": "0 0 1 1 *", "keep": 1, "target": target}
    kubernetes.node.apply(cluster("yearly", replicas=1, backup=schedule))
    kubernetes.wait_settled("yearly", 1)
    kubernetes.put("yearly", b"a", b"1")
    kubernetes.wait(
        "a backup is taken",
        lambda: kubernetes.condition("yearly", "BackupFresh")["status"] == "True",
    )
    backups = kubernetes.all("etcdbackup", "yearly")
    statuses = [backup.get("status", {}) for backup in backups]
    source = {**target, "file": max(status["file"] for status in statuses if "file" in status)}
    spec = cluster("", replicas=1)["spec"]
    restore = {"name": "fetched", "source": source, "cluster": spec}
    kubernetes.node.apply(object_of("EtcdRestore", "fetched", restore))
    kubernetes.wait_phase("etcdrestore", "fetched", "Completed")
    pod = kubernetes.get("etcdcluster", "fetched")["status"]["leader"]
    assert kubernetes.run_in(pod, "kvctl", "get", "a").split() in ([], ["a", "1"])
    kubernetes.node.kubectl("delete", "ec", "yearly", "fetched")
    kubernetes.node.kubectl("delete", "--now", "pod/s3", "service/s3")


def create_bucket(kubernetes: Kubernetes) -> bool:
    """Try to create the S3 bucket, a directory of the server; return whether that succeeded."""
    url = f"http://127.0.0.1:{kubernetes.port('pod', 's3', 8888)}/buckets/backups/"
    try:
        with urllib.request.urlopen(urllib.request.Request(url, method="POST"), timeout=5) as done:
            return bool(done.status < 300)
    except OSError:
        return False


def test_full_database_is_reported_keeps_its_history_and_recovers_after_a_compaction(
    kubernetes: Kubernetes,
) -> None:
    options = {"quota-backend-bytes": "20M"}
    spec = {"replicas": 1, "auth": {"rootSecret": "root"}, "options": options}
    kubernetes.node.apply(secret("root", "small", password="p"), cluster("small", **spec))
    kubernetes.wait_settled("small", 1)
    put = rpc_pb2.PutRequest(key=b"k", value=bytes(1_000_000))
    with (
        closing(kubernetes.etcd_client("small")) as client,
        pytest.raises(CallFailed, match="user name is empty"),
    ):
        client.write(lambda stubs: stubs.kv.Put, put, 10)
    with (
        closing(kubernetes.etcd_client("small", "root", "p")) as client,
        pytest.raises(CallFailed, match="database space exceeded"),
    ):
        for _ in range(2 * QUOTA_BYTES // len(put.value)):
            client.write(lambda stubs: stubs.kv.Put, put, 10)
    kubernetes.wait("NOSPACE", lambda: "compact the" in kubernetes.status("small")["reason"])
    with closing(kubernetes.etcd_client("small", "root", "p")) as client:
        assert client.get(b"k", revision=2)
        client.compact(client.revision())
    kubernetes.wait("the alarm is cleared", lambda: not kubernetes.status("small")["reason"])
    kubernetes.put("small", b"a", b"1", user="root", password="p")
    kubernetes.node.kubectl("delete", "ec", "small")


def test_member_loads_a_renewed_certificate_without_a_restart(kubernetes: Kubernetes) -> None:
    """The member's certificate is replaced by one that is due for renewal."""
    kubernetes.node.apply(cluster("brief", replicas=1))
    pod = kubernetes.wait_settled("brief", 1)["leader"]
    address = ("127.0.0.1", kubernetes.port("pod", pod, 2379))

    def presented() -> x509.Certificate:
        return x509.load_pem_x509_certificate(ssl.get_server_certificate(address).encode())

    first = presented()
    authority = kubernetes.secret("brief-ca")
    old = issue(
        KeyPair(authority["client.crt"], authority["client.key"]), pod, [], time.time() - 7000, 9000
    )
    patch = {"stringData": {"tls.crt": old.certificate.decode(), "tls.key": old.key.decode()}}
    kubernetes.node.kubectl("patch", "secret", f"{pod}-tls", "-p", json.dumps(patch))
    known = (first, x509.load_pem_x509_certificate(old.certificate))
    kubernetes.wait("the member presents a new certificate", lambda: presented() not in known)
    renewed = presented()
    lifetime = renewed.not_valid_after_utc - renewed.not_valid_before_utc
    assert lifetime // timedelta(days=1) == CERTIFICATE_DAYS
    kubernetes.put("brief", b"a", b"1")
    assert kubernetes.get("pod", pod)["status"]["containerStatuses"][0]["restartCount"] == 0
    kubernetes.node.kubectl("delete", "ec", "brief")


INVALID = {
    "replicas: Invalid value: -1": {"replicas": -1},
    "options can't set names": {"options": {"name": "x"}},
    "spec.image": {"image": ""},
    "spec.backup.schedule": {
        "backup": {"schedule": "daily", "target": {"persistentVolumeClaim": "x"}}
    },
}


def test_api_server_rejects_invalid_custom_resources(kubernetes: Kubernetes) -> None:
    for message, spec in INVALID.items():
        assert message in kubernetes.node.apply(cluster("invalid", **spec), fails=True)
