"""Finds members whose data differs although they have the same leader (spec/operator.md R17).

If a majority of the volumes goes back to an earlier state, their members write other entries under
terms and indexes that were already used. Raft can't notice that."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping

REPEAT_SECONDS, RETRY_SECONDS = 3600.0, 300.0


class HashCheck:
    """Decides when to compare one cluster's hashes, and remembers a difference. A hash reads the
    whole database, so that is done only after a server has started, and otherwise rarely."""

    def __init__(self) -> None:
        self._hashes: Mapping[str, int] = {}
        self._compared: Mapping[str, str] = {}
        self._due = 0.0

    def differences(
        self,
        members: Collection[str],
        containers: Mapping[str, str],
        read: Callable[[], Mapping[str, int]],
        monotonic: float,
    ) -> Mapping[str, int]:
        """Return the hashes of `members` if they differ, otherwise none. `containers` identifies
        the servers that are ready, and `read` returns their hashes, or none if it can't."""
        self._keep({name: found for name, found in self._hashes.items() if name in members})
        is_due = monotonic >= self._due or not containers.items() <= self._compared.items()
        # A member that differs doesn't end the difference by stopping.
        if is_due and len(containers) > 1 and self._hashes.keys() <= containers.keys():
            hashes = read()
            self._keep(hashes or self._hashes)
            self._compared = containers
            is_settled = hashes and not self._hashes
            self._due = monotonic + (REPEAT_SECONDS if is_settled else RETRY_SECONDS)
        return self._hashes

    def _keep(self, hashes: Mapping[str, int]) -> None:
        self._hashes = hashes if len(set(hashes.values())) > 1 else {}
