"""Keydeck members as child processes, for the tests of any project.

This package uses only the standard library.
"""

from typing import TYPE_CHECKING

# pytest imports this package in every run (`plugin.py`), so names are imported on first use.
if TYPE_CHECKING:
    from kvserver.testing.cluster import Cluster, Member, running_cluster, running_member
    from kvserver.testing.process import ServerFailed

__all__ = ["Cluster", "Member", "ServerFailed", "running_cluster", "running_member"]


def __dir__() -> list[str]:
    return __all__


def __getattr__(name: str) -> object:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from kvserver.testing import cluster

    return getattr(cluster, name)
