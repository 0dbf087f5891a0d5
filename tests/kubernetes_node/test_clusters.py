"""The operator on a real node (spec/operator.md §3). The tests share one cluster, because forming
one takes a while. `test_faults.py` covers lost volumes and changes of size and image."""

from __future__ import annotations

import re
from typing import Any

import pytest

from tests.kubernetes_node.deployment import Kubernetes, cluster, member_ids
from tests.kubernetes_node.guide import blocks
from tests.support.etcd_binaries import REPOSITORY


def edit(kubernetes: Kubernetes, **spec: Any) -> None:
    kubernetes.node.apply(cluster("three", replaceAfterSeconds=1, **spec))


def assert_members_have_the_key(kubernetes: Kubernetes, status: Any) -> None:
    for member in status["members"]:
        assert kubernetes.run_in(member["name"], "kvctl", "get", "a").split() == ["a", "1"]


@pytest.fixture
def three(kubernetes: Kubernetes) -> Any:
    """The status of a three-member cluster that has one key."""
    edit(kubernetes)
    status = kubernetes.wait_settled("three", 3)
    kubernetes.put("three", b"a", b"1")
    return status


def test_new_cluster_serves_clients(kubernetes: Kubernetes, three: Any) -> None:
    assert_members_have_the_key(kubernetes, three)
    shown = kubernetes.node.kubectl("get", "ec", "three").splitlines()
    assert shown[1].split()[:2] == ["three", "3/3"]


def test_members_have_the_metrics_that_alerts_and_dashboard_use(
    kubernetes: Kubernetes, three: Any
) -> None:
    text = "".join(file.read_text() for file in REPOSITORY.glob("deploy/chart/files/*"))
    used = set(re.findall(r"\b(?:etcd|grpc)_(?:[a-z]+_)+[a-z]+\b(?=[\[{ )])", text))
    path = f"/api/v1/namespaces/default/pods/{three['leader']}:2381/proxy/metrics"
    metrics = kubernetes.node.kubectl("get", "--raw", path)
    assert used and used <= set(re.findall(r"^\w+", metrics, re.MULTILINE))


def test_operator_waits_for_a_recovery_request_after_quorum_loss(
    kubernetes: Kubernetes, three: Any
) -> None:
    kept, *lost = [member["name"] for member in three["members"]]
    assert kubernetes.run_in(kept, "kvctl", "get", "a").split() == ["a", "1"]
    kubernetes.node.kubectl("delete", "pvc", *lost, "--wait=false")
    kubernetes.node.kubectl("delete", "pod", *lost, "--now")

    kubernetes.wait("an outage is reported", lambda: kubernetes.status("three").get("outage"))
    outage = kubernetes.status("three")["outage"]
    assert outage in kubernetes.condition("three", "QuorumLost")["message"]
    kubernetes.wait("one volume is left", lambda: kubernetes.names("pvc", "three") == [kept])
    (request,) = blocks("Recover from a lost quorum")
    kubernetes.node.run("sh", "-ec", f"member={kept}\n{request.replace(' config ', ' three ')}")
    assert_members_have_the_key(kubernetes, kubernetes.wait_settled("three", 3))
    assert kubernetes.condition("three", "Recovery")["reason"] == "Completed"


def test_scaling_to_zero_replicas_keeps_the_data(kubernetes: Kubernetes, three: Any) -> None:
    edit(kubernetes, replicas=0)
    kubernetes.wait("the pods have ended", lambda: not kubernetes.names("pod", "three"))
    edit(kubernetes, replicas=1)
    status = kubernetes.wait_settled("three", 1)
    assert member_ids(status) < member_ids(three)
    assert_members_have_the_key(kubernetes, status)


def test_deleted_cluster_keeps_its_volumes(kubernetes: Kubernetes) -> None:
    """Kubernetes' garbage collector deletes the pods; the volumes only if the spec says so."""
    kubernetes.node.apply(
        cluster("kept", replicas=1),
        cluster("gone", replicas=1, storage={"size": "1Gi", "reclaim": "Delete"}),
    )
    kubernetes.wait_settled("kept", 1)
    kubernetes.wait_settled("gone", 1)
    kubernetes.node.kubectl("delete", "ec", "kept", "gone")
    kubernetes.wait(
        "the pods are deleted",
        lambda: not kubernetes.names("pod", "kept") + kubernetes.names("pod", "gone"),
    )
    kubernetes.wait("its volume is deleted", lambda: not kubernetes.names("pvc", "gone"))
    (claim,) = kubernetes.all("pvc", "kept")
    assert "deletionTimestamp" not in claim["metadata"]
