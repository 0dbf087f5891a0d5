"""The pytest fixtures. pytest loads this module in every run, so it imports almost nothing."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from kvserver.testing.cluster import Cluster, Member


@pytest.fixture
def keydeck_flags() -> Sequence[str]:
    """Additional flags for `keydeck` and `keydeck_cluster`. Override this fixture to set some."""
    return ()


@pytest.fixture
def keydeck(keydeck_flags: Sequence[str]) -> Iterator[Member]:
    """An empty etcd-compatible server at `keydeck.endpoint`."""
    from kvserver.testing.cluster import running_member

    with running_member(flags=keydeck_flags) as member:
        yield member


@pytest.fixture
def keydeck_cluster(keydeck_flags: Sequence[str]) -> Iterator[Cluster]:
    """An empty etcd-compatible cluster of three members at `keydeck_cluster.endpoints`."""
    from kvserver.testing.cluster import running_cluster

    with running_cluster(flags=keydeck_flags) as cluster:
        yield cluster
