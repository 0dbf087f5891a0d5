"""Keydeck members as child processes, for the tests of any project.

This package uses only the standard library. It doesn't load gRPC or protobuf descriptors, which
would conflict with those of other etcd clients. pytest imports it in every run (`plugin.py`), so
its names are imported on first use.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from kvserver.testing.cluster import Cluster, Member, running_cluster, running_member
    from kvserver.testing.process import ServerFailed

__all__ = ["Cluster", "Member", "ServerFailed", "running_cluster", "running_member"]


def __getattr__(name: str) -> object:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from kvserver.testing import cluster

    return getattr(cluster, name)
