"""Finds members whose data differs although they have the same leader (spec/operator.md R17).

If a majority of the volumes goes back to an earlier state, their members write other entries under
terms and indexes that were already used. Raft can't notice that."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import TypeVar

from kvserver.client import CallFailed, Client, Compacted
from kvserver.proto.rpc_pb2 import HashKVResponse

T = TypeVar("T")

REPEAT_SECONDS, RETRY_SECONDS, HASH_SECONDS = 3600.0, 10.0, 30.0


def read_hashes(clients: Mapping[str, Client]) -> dict[str, int]:
    """Return a number for each member, which is equal if their data is; none if a failure or a
    running compaction prevents the comparison. It is a hash, unless a member lacks a write or a
    compaction that another has applied."""
    with suppress(CallFailed), ThreadPoolExecutor(len(clients)) as threads:

        def ask(call: Callable[[Client], T]) -> dict[str, T]:
            return dict(zip(clients, threads.map(call, clients.values()), strict=True))

        # The reads are linearizable, so after the second, each member has all that the first saw.
        revisions = ask(Client.revision)
        if ask(Client.revision) == revisions and _if_different(revisions):
            return revisions
        # For the revision of a compaction, members return a stored hash of another range until they
        # restart (spec/kv.md X5). An idle cluster stays at that revision; 0 avoids the stored hash.
        for revision in (max(revisions.values()), 0):
            found = ask(partial(_hash, revision=revision))
            if len({(each.compact_revision, each.hash_revision) for each in found.values()}) == 1:
                return {name: each.hash for name, each in found.items()}
            gone = max(each.compact_revision for each in found.values()) - 1
            if gone > 0 and any((kept := ask(partial(_has, revision=gone))).values()):
                return {name: 1 if has else gone + 1 for name, has in kept.items()}
    return {}


def _hash(client: Client, revision: int) -> HashKVResponse:
    found = client.with_options(timeout_seconds=HASH_SECONDS).hash_kv(revision=revision)
    found.hash_revision = found.hash_revision or revision or found.header.revision  # for etcd 3.5
    return found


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
        self._retry_seconds = RETRY_SECONDS
        self._has_differed = False
        self.has_failed = False
        """Whether the last comparison had no result."""
        self.equal: frozenset[str] = frozenset()
        """The ready members whose data was found equal since their start."""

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
        is_new = not containers.items() <= self._compared.items()
        is_due = is_new or monotonic >= self._due
        is_due |= self._has_differed and not known  # the result may not have been stored
        # A member that differs doesn't end the difference by stopping.
        if is_due and len(containers) > 1 and known.keys() <= containers.keys():
            hashes = read()
            self._compared, self._has_differed = containers, bool(_if_different(hashes))
            self.has_failed, known = not hashes, _if_different(hashes or known)
            is_settled = hashes and not known
            longer = min(2 * self._retry_seconds, REPEAT_SECONDS)
            self._retry_seconds = RETRY_SECONDS if is_new or is_settled else longer
            self._due = monotonic + (REPEAT_SECONDS if is_settled else self._retry_seconds)
        is_equal = len(containers) > 1 and not (known or self.has_failed)
        self.equal = frozenset(containers if is_equal else ())
        return known


def _if_different(hashes: Mapping[str, int]) -> Mapping[str, int]:
    return hashes if len({*hashes.values()}) > 1 else {}
