"""The chart and the manifests, applied to a real API server; a cluster without the operator."""

from __future__ import annotations

import re
import subprocess
import urllib.request
from typing import Any

import pytest
import yaml

from tests.support.etcd_binaries import REPOSITORY
from tests.tools.operator.deployment import KEYDECK, Kubernetes, cluster

pytestmark = pytest.mark.processes

MONITORING = ("PodMonitor", "ServiceMonitor", "PrometheusRule")
"""The kinds of the Prometheus operator, which is not installed."""


def test_committed_manifests_match_the_helm_chart(kubernetes: Kubernetes) -> None:
    """If this fails, run `make manifests`."""
    place = REPOSITORY / "deploy/manifests"
    before = {file.name: file.read_text() for file in place.iterdir()}
    helm = f"HELM={kubernetes.plane.binaries / 'helm'}"
    subprocess.run(["make", "manifests", helm], cwd=REPOSITORY, check=True, capture_output=True)
    after = {file.name: file.read_text() for file in place.iterdir()}
    for name, text in before.items():
        (place / name).write_text(text)
    assert after == before


def test_api_server_accepts_every_object_of_the_chart(kubernetes: Kubernetes) -> None:
    text = kubernetes.plane.render_chart(
        "cluster.enabled=true",
        "console.enabled=true",
        "console.endpoints=http://keydeck:2379",
        "monitoring.enabled=true",
    )
    objects = [found for found in yaml.safe_load_all(text) if found]
    known = [found for found in objects if found["kind"] not in MONITORING]
    assert len(objects) - len(known) == len(MONITORING)
    kubernetes.plane.kubectl("apply", "--dry-run=server", "-f", "-", text=yaml.safe_dump_all(known))


def test_cluster_deployed_without_the_operator_becomes_ready(kubernetes: Kubernetes) -> None:
    text = kubernetes.plane.render_chart(
        "operator.enabled=false", "cluster.enabled=true", f"image={KEYDECK}"
    )
    kubernetes.plane.kubectl("apply", "-f", "-", text=text)
    with kubernetes.plane.controllers("statefulset-controller"):

        def are_ready() -> bool:
            found: Any = kubernetes.get("statefulset", "keydeck")
            return bool(found["status"].get("readyReplicas") == 3)

        kubernetes.wait("three members are ready", are_ready)
        kubernetes.run_in("keydeck-0", "etcdctl", "put", "a", "1")
        assert kubernetes.run_in("keydeck-2", "etcdctl", "get", "a").split() == ["a", "1"]
        assert used_metrics() <= metrics_of(kubernetes.address("keydeck-0"))
        kubernetes.plane.kubectl("scale", "statefulset", "keydeck", "--replicas=0")
        kubernetes.wait("no member runs", lambda: "keydeck-" not in pods(kubernetes))


def test_deleted_cluster_keeps_its_volumes(kubernetes: Kubernetes) -> None:
    """Kubernetes' garbage collector deletes the pods; the volumes only if the spec says so."""
    kubernetes.plane.apply(
        cluster("kept", replicas=1),
        cluster("gone", replicas=1, storage={"size": "1Gi", "reclaim": "Delete"}),
    )
    with kubernetes.operator(), kubernetes.plane.controllers("garbage-collector-controller"):
        kubernetes.wait_settled("kept", 1)
        kubernetes.wait_settled("gone", 1)
        kubernetes.plane.kubectl("delete", "ec", "kept", "gone")
        kubernetes.wait(
            "the pods are deleted",
            lambda: "kept-" not in pods(kubernetes) and "gone-" not in pods(kubernetes),
        )
        kubernetes.wait("its volume is deleted", lambda: not kubernetes.names("pvc", "gone"))
        assert len(kubernetes.names("pvc", "kept")) == 1


def used_metrics() -> set[str]:
    """Return the names of the metrics that the alert rules and the dashboard use."""
    files = REPOSITORY / "deploy/chart/files"
    text = "".join(file.read_text() for file in files.iterdir())
    return set(re.findall(r"\b(?:etcd|grpc)_(?:[a-z]+_)+[a-z]+\b(?=[\[{ )])", text))


def metrics_of(address: str) -> set[str]:
    with urllib.request.urlopen(f"http://{address}:2381/metrics", timeout=60) as answer:
        lines = answer.read().decode().splitlines()
    return {re.split("[{ ]", line)[0] for line in lines if not line.startswith("#")}


def pods(kubernetes: Kubernetes) -> str:
    return kubernetes.plane.kubectl("get", "pods", "-o", "name")
