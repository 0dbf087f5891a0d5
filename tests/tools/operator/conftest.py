"""A Kubernetes API server, nodes for its pods, and the operator."""

from __future__ import annotations

import sys
from collections.abc import Iterator

import pytest

from tests.support import node
from tests.support.etcd_binaries import REPOSITORY, etcd_release
from tests.support.kubernetes import control_plane
from tests.support.tools import kubernetes_programs, seaweedfs_programs
from tests.tools.operator.deployment import (
    ETCD37,
    KEYDECK,
    SEAWEEDFS,
    Kubernetes,
)

PYTHON = f"env PYTHONPATH={REPOSITORY} {sys.executable}"


@pytest.fixture(scope="module")
def kubernetes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Kubernetes]:
    node.check_requirements()
    binaries = kubernetes_programs()
    directory = tmp_path_factory.mktemp("kubernetes")
    tools = {
        "etcd": "kvserver",
        "etcdctl": "kvserver.tools.kvctl",
        "kvctl": "kvserver.tools.kvctl",
        "kvutl": "kvserver.tools.kvutl",
    }
    programs = {name: [f"{PYTHON} -m {module}"] for name, module in tools.items()}
    programs["python"] = [PYTHON]
    images = {KEYDECK: node.image_directory(directory / "images/keydeck", programs)}
    images |= {ETCD37: etcd_release().etcd.parent, SEAWEEDFS: seaweedfs_programs()}
    with control_plane(binaries, directory) as plane:
        plane.kubectl("apply", "-f", "-", text=plane.render_chart(f"image={KEYDECK}"))
        plane.kubectl("wait", "--for=condition=Established", "crd", "--all", "--timeout=60s")
        with node.running_node(plane.client, directory / "node", images) as running:
            yield Kubernetes(plane, running, directory)
