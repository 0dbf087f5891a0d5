"""One real node for all tests in this directory. Each module removes what it has created."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.kubernetes_node import Node, running_node


@pytest.fixture(scope="session")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with running_node(tmp_path_factory.mktemp("node")) as running:
        yield running
