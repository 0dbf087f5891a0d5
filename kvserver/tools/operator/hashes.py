"""Finds members whose data differs although they have the same leader (spec/operator.md R17).

If a majority of the volumes goes back to an earlier state, their members write other entries under
terms and indexes that were already used. Raft can't notice that."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from kvserver.client import CallFailed, Client, Compacted

REPEAT_SECONDS, RETRY_SECONDS = 3600.0, 300.0
COMPACTED = 1
"""Stands for the hash of a member that has compacted the revision."""


def read_hashes(clients: Mapping[str, Client], revision: int) -> dict[str, int]:
    """Return each member's hash at a revision; none if a failure or a running compaction prevents
    the comparison. A compaction that only some members ever apply is a difference itself."""
    with suppress(CallFailed), ThreadPoolExecutor(len(clients)) as threads:
        found = threads.map(lambda client: _hash(client, revision), clients.values())
        hashes, compacted = zip(*found, strict=True)
        is_comparable = len({*compacted}) == 1 and COMPACTED not in hashes
        gone = max(compacted) - 1
        if is_comparable or (gone > 0 and any(_has(client, gone) for client in clients.values())):
            return dict(zip(clients, hashes, strict=True))
    return {}


def _hash(client: Client, revision: int) -> tuple[int, int]:
    """Return a hash, and a revision up to which the member has compacted."""
    with suppress(Compacted):
        found = client.hash_kv(revision=revision)
        return found.hash, found.compact_revision
    return COMPACTED, revision


def _has(client: Client, revision: int) -> bool:
    """The read is linearizable, so the member first applies all committed compactions."""
    with suppress(Compacted):
        client.get(b"\0", revision=revision)
        return True
    return False


class HashCheck:
    """Decides when to compare one cluster's hashes. A hash reads the whole database, so that is
    done only after a server has started, and otherwise rarely."""

    def __init__(self) -> None:
        self._compared: Mapping[str, str] = {}
        self._due = 0.0
        self._has_differed = False

    def differences(
        self,
        known: Mapping[str, int],
        containers: Mapping[str, str],
        read: Callable[[], Mapping[str, int]],
        monotonic: float,
    ) -> Mapping[str, int]:
        """Return the members' hashes if they differ, otherwise none. `known` is the last result,
        without former members. `containers` identifies the servers that are ready, and `read`
        returns their hashes, or none if it can't."""
        known = _if_different(known)
        is_due = monotonic >= self._due or not containers.items() <= self._compared.items()
        is_due |= self._has_differed and not known  # the result may not have been stored
        # A member that differs doesn't end the difference by stopping.
        if is_due and len(containers) > 1 and known.keys() <= containers.keys():
            hashes = read()
            self._compared, self._has_differed = containers, bool(_if_different(hashes))
            is_settled = hashes and not self._has_differed
            self._due = monotonic + (REPEAT_SECONDS if is_settled else RETRY_SECONDS)
            return _if_different(hashes or known)
        return known


def _if_different(hashes: Mapping[str, int]) -> Mapping[str, int]:
    return hashes if len({*hashes.values()}) > 1 else {}
