"""Volumes that are provisioned when their pod is scheduled, and a node that dies.

The tests play the provisioner and the second node's kubelet. The scheduler and the controllers that
bind volumes, taint nodes and evict pods are Kubernetes' own.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from lightkube.codecs import from_dict
from lightkube.resources.core_v1 import Node
from lightkube.types import PatchType

from kvserver.admin.kubernetes_objects.quantity import to_integer
from kvserver.operator.manifests import REMOVED, RETIRED
from kvserver.operator.observer import SELECTED_NODE
from kvserver.operator.status import timestamp
from tests.kubernetes_node.deployment import Kubernetes, cluster, object_of
from tests.support.kubernetes.node import KEYDECK

CLASS = "provisioned"
STORAGE = {"size": "1Gi", "storageClassName": CLASS}
STORAGE_CLASS = {
    "apiVersion": "storage.k8s.io/v1",
    "kind": "StorageClass",
    "metadata": {"name": CLASS},
    "provisioner": "example.com/tests",
    "volumeBindingMode": "WaitForFirstConsumer",
}
VOLUME_BYTES_MAX = to_integer("10Gi")
HOSTNAME = "kubernetes.io/hostname"
SECOND_NODE = {
    "apiVersion": "v1",
    "kind": "Node",
    "metadata": {"name": "second", "labels": {HOSTNAME: "second"}},
}


@pytest.fixture(scope="module", autouse=True)
def provisioner(kubernetes: Kubernetes) -> Iterator[None]:
    stopped = threading.Event()

    def run() -> None:
        while not stopped.wait(0.5):
            for claim in kubernetes.all("pvc"):
                provision(kubernetes, claim)

    kubernetes.node.apply(STORAGE_CLASS)
    with ThreadPoolExecutor(1) as thread:
        running = thread.submit(run)
        yield
        stopped.set()
        running.result()


def provision(kubernetes: Kubernetes, claim: Any) -> None:
    """Create a claim's volume once the scheduler has chosen a node. Both nodes can use it."""
    meta, spec = claim["metadata"], claim["spec"]
    if spec.get("storageClassName") != CLASS or SELECTED_NODE not in meta.get("annotations", {}):
        return
    directory = kubernetes.node.directory / "lib/volumes" / meta["uid"]
    capacity = spec["resources"]["requests"]
    if directory.exists() or to_integer(capacity["storage"]) > VOLUME_BYTES_MAX:
        return
    directory.mkdir()
    any_node = {"matchExpressions": [{"key": HOSTNAME, "operator": "Exists"}]}
    volume = {
        "storageClassName": CLASS,
        "accessModes": spec["accessModes"],
        "capacity": capacity,
        "claimRef": {key: meta[key] for key in ("name", "namespace", "uid")},
        "local": {"path": f"/var/lib/volumes/{meta['uid']}"},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [any_node]}},
    }
    resource: Any = from_dict(object_of("PersistentVolume", meta["uid"], volume, "v1"))
    kubernetes.node.client.create(resource)


def test_cluster_starts_when_its_mistakes_are_corrected_one_by_one(kubernetes: Kubernetes) -> None:
    spec: dict[str, Any] = {"replicas": 1}

    def edit(**changes: Any) -> None:
        spec.update(changes)
        kubernetes.node.apply(cluster("typos", **spec))

    def wait_status(text: str) -> None:
        kubernetes.wait(text, lambda: text in str(kubernetes.status("typos")))

    edit(
        storage={"size": "900Ti", "storageClassName": "misspelled"},
        tls={"mode": "Disabled"},
        image="registry.example/missing:1",
        imagePullPolicy="Never",
        options={"no-such-flag": "1"},
    )
    wait_status('900Ti of the storage class "misspelled"')
    edit(storage={**STORAGE, "size": "900Ti"}, tls={"mode": "Enabled"})
    wait_status(f'900Ti of the storage class "{CLASS}"')
    edit(storage=STORAGE)
    wait_status("ErrImageNeverPull")
    edit(image=KEYDECK)
    wait_status("exited with code 2")
    edit(options={})
    member = kubernetes.wait_settled("typos", 1)["leader"]
    assert kubernetes.names("pvc", "typos") == [member]
    kubernetes.put("typos", b"a", b"1")

    edit(storage={"size": "1Gi"})
    wait_status("scale the cluster up")
    edit(replicas=2)
    kubernetes.wait("both are ready", lambda: kubernetes.status("typos")["readyReplicas"] == 2)
    edit(replicas=1)
    successor = kubernetes.wait_settled("typos", 1)["leader"]
    assert kubernetes.get("pvc", successor)["spec"]["storageClassName"] == "local"
    assert kubernetes.run_in(successor, "kvctl", "get", "a").split() == ["a", "1"]
    kubernetes.node.kubectl("delete", "ec", "typos")


def move_to_second_node(kubernetes: Kubernetes, member: str) -> None:
    """Send the second node's heartbeats until it has got the member's pod, and no longer."""

    def is_moved() -> bool:
        ready = {"type": "Ready", "status": "True", "lastHeartbeatTime": timestamp(time.time())}
        room = {"cpu": "4", "memory": "4Gi", "pods": "1"}
        status = {"status": {"conditions": [ready], "capacity": room, "allocatable": room}}
        kubernetes.node.client.patch(Node.Status, "second", status, patch_type=PatchType.MERGE)
        return any(pod["spec"].get("nodeName") == "second" for pod in kubernetes.all("pod"))

    kubernetes.node.kubectl("cordon", "node")
    try:
        kubernetes.node.kubectl("delete", "pod", member, "--wait=false")
        kubernetes.wait(f"{member} is on the second node", is_moved)
    finally:
        kubernetes.node.kubectl("uncordon", "node")


def test_member_on_a_dead_node_is_replaced_while_its_pod_stays_terminating(
    kubernetes: Kubernetes,
) -> None:
    toleration = {
        "key": "node.kubernetes.io/unreachable",
        "operator": "Exists",
        "effect": "NoExecute",
        "tolerationSeconds": 1,  # instead of five minutes
    }
    template = {"tolerations": [toleration]}
    kubernetes.node.apply(
        cluster("spread", storage=STORAGE, podTemplate=template, replaceAfterSeconds=1)
    )
    lost = kubernetes.wait_settled("spread", 3)["leader"]
    kubernetes.put("spread", b"a", b"1")
    kubernetes.node.apply(SECOND_NODE)
    try:
        move_to_second_node(kubernetes, lost)
        kubernetes.wait(
            f"{lost} is removed", lambda: lost not in str(kubernetes.status("spread")["members"])
        )
        for member in kubernetes.wait_settled("spread", 3)["members"]:
            assert kubernetes.run_in(member["name"], "kvctl", "get", "a").split() == ["a", "1"]
        assert "deletionTimestamp" in kubernetes.get("pod", lost)["metadata"]
        assert kubernetes.get("pvc", lost)["metadata"]["labels"][RETIRED] == REMOVED
        assert "node second hasn't stopped the pod" in kubernetes.operator_log()
    finally:
        kubernetes.node.kubectl("delete", "node", "second")
        kubernetes.node.kubectl("delete", "pod", lost, "--force", "--ignore-not-found")
