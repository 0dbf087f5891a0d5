"""Finds members whose data differs although they have the same leader (spec/operator.md R17).

If a majority of the volumes goes back to an earlier state, their members write other entries under
terms and indexes that were already used. Raft can't notice that."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from heapq import nsmallest
from typing import TypeVar
from zlib import crc32

from kvserver.client import CallFailed, Client, Compacted
from kvserver.proto.rpc_pb2 import HashKVResponse

T = TypeVar("T")

REPEAT_SECONDS, RETRY_SECONDS, HASH_SECONDS = 3600.0, 10.0, 30.0
DETAILS_MAX = 200
"""The number of users, and of roles, whose grants are compared. In etcd, each read is a write."""
LEASES_MAX, LEASE_READS = 100_000, 10


def read_hashes(clients: Mapping[str, Client]) -> dict[str, int]:
    """Return a number for each member, which is equal if their keys, leases and users are; none if
    a failure, a running compaction or a change of users prevents the comparison."""
    with suppress(CallFailed):
        for read in (_key_hashes, _lease_hashes, _auth_hashes):
            if not (found := read(clients)) or _if_different(found):
                break
        return found
    return {}


def lacks_write(clients: Mapping[str, Client]) -> bool:
    """Whether a linearizable read returns a lower revision than an earlier one."""
    with suppress(CallFailed):
        earlier = max(_ask(clients, Client.revision).values())
        return min(_ask(clients, Client.revision).values()) < earlier
    return False


def _ask(clients: Mapping[str, Client], call: Callable[[Client], T]) -> dict[str, T]:
    with ThreadPoolExecutor(len(clients)) as threads:
        return dict(zip(clients, threads.map(call, clients.values()), strict=True))


def _key_hashes(clients: Mapping[str, Client]) -> dict[str, int]:
    """Return hashes, or revisions if a member lacks a write or a compaction that another has."""
    # The reads are linearizable, so after the second, each member has all that the first saw.
    revisions = _ask(clients, Client.revision)
    if _ask(clients, Client.revision) == revisions and _if_different(revisions):
        return revisions
    # For the revision of a compaction, members return a stored hash of another range until they
    # restart (spec/kv.md X5). An idle cluster stays at that revision; 0 avoids the stored hash.
    for revision in (max(revisions.values()), 0):
        found = _ask(clients, partial(_hash, revision=revision))
        if len({(each.compact_revision, each.hash_revision) for each in found.values()}) == 1:
            return {name: each.hash for name, each in found.items()}
        gone = max(each.compact_revision for each in found.values()) - 1
        if gone > 0 and any((kept := _ask(clients, partial(_has, revision=gone))).values()):
            return {name: 1 if has else gone + 1 for name, has in kept.items()}
    return {}


def _lease_hashes(clients: Mapping[str, Client]) -> dict[str, int]:
    """Return hashes of the leases that only some members have. Leases can't be read at a revision,
    so one counts only if the same members have it in every read. Two reads would be enough if
    clients couldn't use an ID again. Members are read one at a time, which limits the memory."""
    disputed = _disputed(set(nsmallest(LEASES_MAX, _lease_ids(c))) for c in clients.values())
    held: dict[str, set[int]] = {}
    for name, client in [*clients.items()] * LEASE_READS:
        found = disputed.intersection(_lease_ids(client) if disputed else ())
        disputed -= found ^ held.setdefault(name, found)
        if len(held) == len(clients):
            disputed &= _disputed(iter(held.values()))
    return {name: _digest(sorted(ids & disputed)) for name, ids in held.items()}


def _disputed(sets: Iterator[set[int]]) -> set[int]:
    first = next(sets)
    return {lease for other in sets for lease in first ^ other}


def _lease_ids(client: Client) -> Iterator[int]:
    client.revision()  # the list itself isn't linearizable
    leases = client.with_options(timeout_seconds=HASH_SECONDS).list_leases().leases
    return (lease.ID for lease in leases)


def _auth_hashes(clients: Mapping[str, Client]) -> dict[str, int]:
    """Return hashes of the users and roles; none if they change meanwhile."""
    revisions = _ask(clients, _auth_revision)
    grants = _ask(clients, _grants_hash)
    if _ask(clients, _auth_revision) != revisions:
        return {}
    return {name: _digest((revisions[name], grants[name])) for name in clients}


def _auth_revision(client: Client) -> tuple[bool, int]:
    status = client.auth_status()
    return status.enabled, status.authRevision


def _grants_hash(client: Client) -> int:
    users, roles = sorted(client.list_users().users), sorted(client.list_roles().roles)
    granted = [sorted(client.get_user(name).roles) for name in users[:DETAILS_MAX]]
    permissions = [
        sorted({(each.key, each.range_end, each.permType) for each in client.get_role(name).perm})
        for name in roles[:DETAILS_MAX]
        if name != "root"  # it has all permissions, which versions of etcd list differently
    ]
    return _digest((users, roles, granted, permissions))


def _digest(value: object) -> int:
    return crc32(repr(value).encode())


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
    done only after a server has started or has missed a write, and otherwise rarely."""

    def __init__(self) -> None:
        self._compared: Mapping[str, str] = {}
        self._due = 0.0
        self._retry_seconds = RETRY_SECONDS
        self._has_differed = False
        self.attempts = 0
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
        is_suspect: Callable[[], bool] = bool,
    ) -> Mapping[str, int]:
        """Return the members' hashes if they differ, otherwise none. `known` is the last result,
        without former members. `containers` identifies the servers that are ready, and `read`
        returns their hashes, or none if it can't. `is_suspect` is a cheap check of members that
        were equal."""
        known = _if_different(known)
        is_new = not containers.items() <= self._compared.items()
        is_due = is_new or monotonic >= self._due
        is_due |= self._has_differed and not known  # the result may not have been stored
        is_due = is_due or (bool(self.equal) and len(containers) > 1 and is_suspect())
        # A member that differs doesn't end the difference by stopping.
        if is_due and len(containers) > 1 and known.keys() <= containers.keys():
            self.attempts += 1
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
