"""The operator on a real node (spec/operator.md §3). The tests share one cluster, because forming
one takes a while. `test_faults.py` covers lost volumes and changes of size and image."""

from __future__ import annotations

import re
from typing import Any

import pytest

from kvserver.operator.manifests import RETIRED
from kvserver.proto import rpc_pb2
from tests.kubernetes_node.deployment import Kubernetes, cluster, member_ids
from tests.support.kubernetes.node import ETCD
from tests.support.programs.etcd_binaries import REPOSITORY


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
    used.remove("etcd_debugging_server_alarms")  # exists only after an alarm; see tests/on_call
    path = f"/api/v1/namespaces/default/pods/{three['leader']}:2381/proxy/metrics"
    metrics = kubernetes.node.kubectl("get", "--raw", path)
    assert used and used <= set(re.findall(r"^\w+", metrics, re.MULTILINE))


def test_peer_port_refuses_the_credentials_of_clients(kubernetes: Kubernetes, three: Any) -> None:
    first, second, _ = (member["name"] for member in three["members"])
    script = """
import ssl, sys, urllib.request
context = ssl.create_default_context(cafile="/etc/etcd/peer-tls/ca.crt")
open("/tmp/pair", "w").write(sys.stdin.read())
context.load_cert_chain("/tmp/pair")
try:
    print(urllib.request.urlopen(sys.argv[1], context=context).status)
except OSError:
    print("refused")
"""
    url = f"https://{second}.three.default.svc:2380/members"
    expected = {"three-client": "refused", first: "refused", f"{first}-peer": "200"}
    for name, result in expected.items():
        tls = kubernetes.secret(f"{name}-tls")
        command = ("exec", "-i", first, "--", "python", "-c", script, url)
        pair = (tls["tls.crt"] + tls["tls.key"]).decode()
        assert kubernetes.node.kubectl(*command, text=pair).strip() == result, name


def test_scaling_to_zero_replicas_keeps_the_data(kubernetes: Kubernetes, three: Any) -> None:
    edit(kubernetes, replicas=0)
    kubernetes.wait("the pods have ended", lambda: not kubernetes.names("pod", "three"))
    edit(kubernetes, replicas=1)
    status = kubernetes.wait_settled("three", 1)
    assert member_ids(status) < member_ids(three)
    assert_members_have_the_key(kubernetes, status)


def test_deleted_cluster_keeps_its_volumes(kubernetes: Kubernetes) -> None:
    kubernetes.node.apply(cluster("kept", replicas=1))
    kubernetes.wait_settled("kept", 1)
    kubernetes.node.kubectl("delete", "ec", "kept")
    kubernetes.wait("the pod is deleted", lambda: not kubernetes.names("pod", "kept"))
    (claim,) = kubernetes.all("pvc", "kept")
    assert "deletionTimestamp" not in claim["metadata"]


def test_member_that_restarts_with_other_data_splits_the_cluster(kubernetes: Kubernetes) -> None:
    """etcd's database has no checksums, so a value can be changed in the file."""
    kubernetes.node.apply(cluster("forked", image=ETCD))
    name, *others = (member["name"] for member in kubernetes.wait_settled("forked", 3)["members"])
    kubernetes.put("forked", b"a", b"right value")
    kubernetes.read("forked", lambda s: s.kv.Range, rpc_pb2.RangeRequest(key=b"a"), pod=name)
    kubernetes.node.apply(cluster("forked", image=ETCD, paused=True))
    kubernetes.wait("it pauses", lambda: "Paused" in str(kubernetes.status("forked")))
    kubernetes.node.kubectl("delete", "pod", name)
    file = kubernetes.data_directory(name) / "member/snap/db"
    file.write_bytes(file.read_bytes().replace(b"right value", b"wrong value"))
    kubernetes.node.apply(cluster("forked", image=ETCD))
    kubernetes.wait("Split", lambda: name in kubernetes.condition("forked", "Split")["message"])
    kubernetes.wait("the majority serves", lambda: kubernetes.serving("forked") == set(others))
    kubernetes.wait("the status follows", lambda: kubernetes.status("forked")["ready"] == "2/3")
    kubernetes.node.kubectl("label", "pvc", name, f"{RETIRED}=true")
    kubernetes.wait("no Split", lambda: not kubernetes.condition("forked", "Split")["message"])
