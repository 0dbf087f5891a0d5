"""The operator on a real API server, with real members (spec/operator.md §3).

Some tests share a cluster, because each takes a while to form.
"""

from __future__ import annotations

import random
import time
from functools import partial
from typing import Any

import pytest

from tests.tools.operator.deployment import ETCD37, KEYDECK, Kubernetes, Writer, cluster

pytestmark = pytest.mark.processes


def member_ids(status: Any) -> set[str]:
    return {member["id"] for member in status["members"]}


def edit(kubernetes: Kubernetes, name: str, **spec: Any) -> None:
    kubernetes.plane.apply(cluster(name, replaceAfterSeconds=1, **spec))


@pytest.fixture
def three(kubernetes: Kubernetes) -> Any:
    """The status of a three-member cluster that has one key. Several tests share the cluster."""
    edit(kubernetes, "three")
    with kubernetes.operator():
        status = kubernetes.wait_settled("three", 3)
    kubernetes.run_in(status["leader"], "kvctl", "put", "a", "1")
    return status


def test_new_cluster_serves_clients(kubernetes: Kubernetes, three: Any) -> None:
    status = three
    for member in status["members"]:
        assert kubernetes.run_in(member["name"], "kvctl", "get", "a").split() == ["a", "1"]
    shown = kubernetes.plane.kubectl("get", "ec", "three").splitlines()
    assert shown[1].split()[:2] == ["three", "3/3"]


def test_member_keeps_its_identity_after_its_pod_is_deleted_and_recreated(
    kubernetes: Kubernetes, three: Any
) -> None:
    pod = three["members"][0]["name"]
    with kubernetes.operator():
        uid = kubernetes.get("pod", pod)["metadata"]["uid"]
        kubernetes.plane.kubectl("delete", "pod", pod)
        kubernetes.wait(
            "the pod is back", lambda: pod in " ".join(kubernetes.names("pod", "three"))
        )
        after = kubernetes.wait_settled("three", 3)
        assert kubernetes.get("pod", pod)["metadata"]["uid"] != uid
    assert member_ids(after) == member_ids(three)


def test_member_that_lost_its_volume_is_replaced(kubernetes: Kubernetes, three: Any) -> None:
    lost = three["members"][1]["name"]
    with kubernetes.operator():
        kubernetes.plane.kubectl("delete", "pvc", lost, "--wait=false")
        kubernetes.plane.kubectl("delete", "pod", lost)
        kubernetes.wait(
            "it has left the member list",
            lambda: lost not in str(kubernetes.get("etcdcluster", "three")["status"]["members"]),
        )
        after = kubernetes.wait_settled("three", 3)
    assert len(member_ids(after) & member_ids(three)) == 2
    for member in after["members"]:
        assert kubernetes.run_in(member["name"], "kvctl", "get", "a").split() == ["a", "1"]


@pytest.mark.usefixtures("three")
def test_no_write_is_lost_while_the_cluster_is_scaled(kubernetes: Kubernetes) -> None:
    """The operator is killed repeatedly while it scales the cluster."""
    chance = random.Random(5)
    replicas = 3

    def is_settled() -> bool:
        status = kubernetes.get("etcdcluster", "three")["status"]
        return len(status["members"]) == replicas and status["ready"] == f"{replicas}/{replicas}"

    def has_taken(steps: int) -> bool:
        return kubernetes.steps("three") >= steps or is_settled()

    with Writer(kubernetes, "three") as writer:
        for replicas in (5, 1):
            edit(kubernetes, "three", replicas=replicas)
            while not is_settled():
                with kubernetes.operator() as operator:
                    steps = kubernetes.steps("three") + chance.randint(1, 3)
                    kubernetes.wait("a few steps", partial(has_taken, steps))
                    time.sleep(chance.uniform(0, 1))
                    operator.kill()
        with kubernetes.operator():
            kubernetes.wait_settled("three", 1)
    writer.check()
    assert len(kubernetes.names("pvc", "three")) == 1


@pytest.mark.usefixtures("three")
def test_scaling_to_zero_replicas_keeps_the_data(kubernetes: Kubernetes) -> None:
    with kubernetes.operator():
        edit(kubernetes, "three", replicas=0)
        kubernetes.wait("the pods have ended", lambda: not kubernetes.names("pod", "three"))
        edit(kubernetes, "three", replicas=1)
        status = kubernetes.wait_settled("three", 1)
    (member,) = status["members"]
    assert kubernetes.run_in(member["name"], "kvctl", "get", "a").split() == ["a", "1"]


def test_operator_switches_the_image_from_etcd_to_keydeck_and_back_under_load(
    kubernetes: Kubernetes,
) -> None:
    """The spec is edited again during the second rollout; the last edit wins."""
    edit(kubernetes, "moving", image=ETCD37)
    with kubernetes.operator():
        before = kubernetes.wait_settled("moving", 3)
        with Writer(kubernetes, "moving") as writer:
            edit(kubernetes, "moving", image=KEYDECK)
            kubernetes.wait_settled("moving", 3)
            edit(kubernetes, "moving", image="keydeck:missing")
            time.sleep(5)
            edit(kubernetes, "moving", image=ETCD37, options={"max-txn-ops": "200"})
            after = kubernetes.wait_settled("moving", 3)
        writer.check()
    assert member_ids(after) == member_ids(before)
    for pod in kubernetes.names("pod", "moving"):
        (container,) = kubernetes.get("pod", pod.partition("/")[2])["spec"]["containers"]
        assert container["image"] == ETCD37 and "--max-txn-ops=200" in container["command"]
    kubernetes.plane.kubectl("delete", "ec", "moving")


def test_operator_waits_for_a_recovery_request_after_quorum_loss(kubernetes: Kubernetes) -> None:
    edit(kubernetes, "broken")
    with kubernetes.operator():
        status = kubernetes.wait_settled("broken", 3)
        kept, *lost = [member["name"] for member in status["members"]]
        kubernetes.run_in(kept, "kvctl", "put", "a", "1")
        kubernetes.plane.kubectl("delete", "pvc", *lost, "--wait=false")
        kubernetes.plane.kubectl("delete", "pod", *lost)

        def is_reported() -> bool:
            conditions = kubernetes.get("etcdcluster", "broken")["status"]["conditions"]
            (found,) = [condition for condition in conditions if condition["type"] == "QuorumLost"]
            return found["status"] == "True" and "spec.recovery.fromMember" in found["message"]

        kubernetes.wait("QuorumLost", is_reported)
        assert len(kubernetes.names("pvc", "broken")) == 1
        edit(kubernetes, "broken", recovery={"fromMember": kept})
        status = kubernetes.wait_settled("broken", 3)
    for member in status["members"]:
        assert kubernetes.run_in(member["name"], "kvctl", "get", "a").split() == ["a", "1"]
    kubernetes.plane.kubectl("delete", "ec", "broken")
