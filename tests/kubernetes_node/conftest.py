"""One real node for all tests in this directory. Each module removes what it has created."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.kubernetes_node.deployment import Kubernetes, running_operator
from tests.support.kubernetes.node import Node, running_node


@pytest.fixture(scope="session")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with running_node(tmp_path_factory.mktemp("node")) as running:
        yield running


@pytest.fixture(scope="module")
def kubernetes(node: Node) -> Iterator[Kubernetes]:
    """The node with the operator, which runs until the module's last test has ended."""
    with running_operator(node) as running:
        yield running
