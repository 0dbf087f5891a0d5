"""The `Member` type."""

from __future__ import annotations

from typing import NamedTuple


class Member(NamedTuple):
    """A member of the cluster. An empty name means it has never started (spec/cluster.md §3)."""

    id: int
    peer_urls: tuple[str, ...] = ()
    name: str = ""
    client_urls: tuple[str, ...] = ()
    is_learner: bool = False

    @property
    def is_started(self) -> bool:
        return bool(self.name)
