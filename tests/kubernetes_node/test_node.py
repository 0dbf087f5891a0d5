"""The node itself: what the other tests rely on."""

from __future__ import annotations

import pytest
from lightkube.resources.core_v1 import Pod

from tests.support.kubernetes.node import ETCD, KEYDECK, Node
from tests.support.members.servers import wait_until


@pytest.mark.parametrize("image", [KEYDECK, "keydeck:0.4.0", ETCD])
def test_pod_that_requests_many_processors_runs(node: Node, image: str) -> None:
    container = {
        "name": "version",
        "image": image,
        "command": ["etcd", "--version"],
        "resources": {"requests": {"cpu": "8"}},
    }
    spec = {"restartPolicy": "Never", "containers": [container]}
    node.apply({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "version"}, "spec": spec})

    def has_succeeded() -> bool:
        return bool(node.client.get(Pod, "version").to_dict()["status"]["phase"] == "Succeeded")

    wait_until(has_succeeded, 120, "the pod has run", poll_seconds=0.5)
    assert "etcd Version: 3." in node.kubectl("logs", "version")
    node.kubectl("delete", "pod", "version")
