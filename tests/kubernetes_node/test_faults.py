"""One cluster goes through a series of faults and changes while a client writes through its
Service. It must recover from each without help, and keep every acknowledged write."""

from __future__ import annotations

import json
import time
from collections.abc import Callable
from contextlib import closing, suppress
from typing import Any

import pytest

from kvserver.client import CallFailed
from kvserver.proto import rpc_pb2
from tests.kubernetes_node.deployment import Kubernetes, Writer, cluster, member_ids, secret
from tests.support.kubernetes.node import ETCD, KEYDECK

NAME = "faults"
TEMPORARY_MEBIBYTES_MAX = 50


class Run:
    """The cluster and its faults. Each fault returns when the cluster has recovered."""

    def __init__(self, kubernetes: Kubernetes) -> None:
        self._kubernetes, self._node = kubernetes, kubernetes.node
        resources = {"limits": {"ephemeral-storage": f"{TEMPORARY_MEBIBYTES_MAX}Mi"}}
        self._spec: dict[str, Any] = {
            "replicas": 3,
            "replaceAfterSeconds": 1,
            "auth": {"rootSecret": "root"},
            "podTemplate": {"resources": resources},
        }
        self._set_password("first")
        self._edit(image=ETCD)
        self._ids = member_ids(kubernetes.wait_settled(NAME, 3))
        kubernetes.wait("the client has a user", self._add_user)

    def change_image_to_keydeck(self) -> None:
        self._edit(image=KEYDECK)
        self._settle()
        assert self._images() == {KEYDECK}

    def delete_leader(self) -> None:
        self._replace_pod(self._leader(), lambda pod: self._node.kubectl("delete", "pod", pod))

    def evict_leader(self) -> None:
        """Through the Eviction API, as `kubectl drain` does."""

        def evict(pod: str) -> None:
            eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
            path = f"/api/v1/namespaces/default/pods/{pod}/eviction"
            self._kubernetes.wait("the disruption budget allows it", self._allows_disruption)
            self._node.kubectl("create", "--raw", path, "-f", "-", text=json.dumps(eviction))

        self._replace_pod(self._leader(), evict)

    def let_kubelet_evict_leader(self) -> None:
        """The pod exceeds its limit for temporary files. It ends, but isn't deleted."""
        fill = ("fallocate", f"--length={2 * TEMPORARY_MEBIBYTES_MAX}MiB", "/tmp/large")
        self._replace_pod(self._leader(), lambda pod: self._kubernetes.run_in(pod, *fill))

    def kill_kubelet_containerd_and_leader(self) -> None:
        leader = self._leader()

        def restarts() -> int:
            (status,) = self._kubernetes.get("pod", leader)["status"]["containerStatuses"]
            return int(status["restartCount"])

        before = restarts()
        self._kubernetes.kill_container(leader)
        self._node.kill("kubelet")
        self._node.kill("containerd")
        self._kubernetes.wait("the member is restarted", lambda: restarts() > before)
        self._settle()

    def change_root_password(self) -> None:
        self._set_password("second")
        self._kubernetes.wait("the new password is accepted", lambda: self._accepts("second"))
        assert not self._accepts("first")
        self._settle()

    def lose_volume_and_kill_operator(self) -> None:
        lost = self._leader()
        self._node.kubectl("delete", "pvc", lost, "--wait=false")
        self._node.kubectl("delete", "pod", lost, "--now")
        self._kubernetes.wait("the member is removed", lambda: lost not in self._members())
        self._kubernetes.kill_operator()
        self._settle(kept_members=2)

    def grow_and_kill_operator(self) -> None:
        self._edit(replicas=5)
        self._kubernetes.wait("a member is added", lambda: len(self._members()) > 3)
        self._kubernetes.kill_operator()
        self._settle()
        self._kubernetes.wait(
            "the disruption budget requires four members",
            lambda: self._kubernetes.get("pdb", NAME)["spec"]["minAvailable"] == 4,
        )

    def shrink(self) -> None:
        self._edit(replicas=3)
        self._settle()
        assert len(self._kubernetes.names("pvc", NAME)) == 5

    def change_image_to_missing_one_then_to_etcd(self) -> None:
        missing = "registry.example/missing:1"
        self._edit(image=missing)
        self._kubernetes.wait(
            "the image can't be pulled", lambda: "ImagePull" in str(self._kubernetes.all("pod"))
        )
        self._edit(image=ETCD)
        self._settle()
        assert self._images() == {ETCD}

    def _edit(self, **spec: Any) -> None:
        self._spec |= spec
        self._node.apply(cluster(NAME, **self._spec))

    def _settle(self, kept_members: int = 3) -> None:
        """Wait for the cluster, and check how many members have kept their identity."""
        before = self._ids
        self._ids = member_ids(self._kubernetes.wait_settled(NAME, self._spec["replicas"]))
        assert len(before & self._ids) == kept_members

    def _replace_pod(self, pod: str, end: Callable[[str], object]) -> None:
        def uids() -> set[str]:
            return {found["metadata"]["uid"] for found in self._kubernetes.all("pod", NAME)}

        uid = self._kubernetes.get("pod", pod)["metadata"]["uid"]
        end(pod)
        self._kubernetes.wait(f"the pod {pod} is replaced", lambda: uid not in uids())
        self._settle()

    def _leader(self) -> str:
        return str(self._kubernetes.wait_settled(NAME, self._spec["replicas"])["leader"])

    def _members(self) -> set[str]:
        return {member["name"] for member in self._kubernetes.status(NAME)["members"]}

    def _images(self) -> set[str]:
        pods = (self._kubernetes.get("pod", name) for name in self._members())
        return {pod["spec"]["containers"][0]["image"] for pod in pods}

    def _allows_disruption(self) -> bool:
        return bool(self._kubernetes.get("pdb", NAME)["status"]["disruptionsAllowed"])

    def _set_password(self, password: str) -> None:
        self._node.apply(secret("root", NAME, password=password))

    def _accepts(self, password: str) -> bool:
        request = rpc_pb2.AuthenticateRequest(name="root", password=password)
        with closing(self._kubernetes.etcd_client(NAME)) as client:
            try:
                return bool(client.read(lambda stubs: stubs.auth.Authenticate, request, 30).token)
            except CallFailed:
                return False

    def _add_user(self) -> bool:
        """Try to add the writer's user, with all permissions."""
        add = rpc_pb2.AuthUserAddRequest(name="client", password="secret")
        grant = rpc_pb2.AuthUserGrantRoleRequest(user="client", role="root")
        with closing(self._kubernetes.etcd_client(NAME, "root", "first")) as client:
            with suppress(CallFailed):  # an earlier attempt may have added it
                client.write(lambda stubs: stubs.auth.UserAdd, add, 30)
            with suppress(CallFailed):
                client.write(lambda stubs: stubs.auth.UserGrantRole, grant, 30)
                return True
        return False


FAULTS = (
    Run.change_image_to_keydeck,
    Run.delete_leader,
    Run.evict_leader,
    Run.let_kubelet_evict_leader,
    Run.kill_kubelet_containerd_and_leader,
    Run.change_root_password,
    Run.lose_volume_and_kill_operator,
    Run.grow_and_kill_operator,
    Run.shrink,
    Run.change_image_to_missing_one_then_to_etcd,
)


def test_cluster_recovers_from_every_fault_and_loses_no_acknowledged_write(
    kubernetes: Kubernetes, capsys: pytest.CaptureFixture[str]
) -> None:
    """Prints how long each fault has interrupted the writes."""
    run = Run(kubernetes)
    with Writer(kubernetes, NAME, "client", "secret") as writer, capsys.disabled():
        print(f"\n{'':42}duration  longest interruption")
        for fault in FAULTS:
            start = time.monotonic()
            fault(run)
            writer.wait_for_write()
            seconds, interruption = time.monotonic() - start, writer.longest_interruption(start)
            print(f"{fault.__name__:42}{seconds:6.0f} s{interruption:20.1f} s")
            writer.check()
        print(f"{len(writer.acknowledged)} acknowledged writes")
