"""The keys of a lease while a deletion of very many keys is unfinished."""

from __future__ import annotations

from typing import Any

from kvserver.apply.alarms import Alarms
from kvserver.lease.lessor import Lessor
from kvserver.limits import WORK_LIMITS
from kvserver.member.state_machines import StateMachines
from kvserver.membership import Membership
from kvserver.proto import rpc_pb2 as rpc
from kvserver.storage.mvcc.store import Store
from tests.support.storage.memory_backend import MemoryBackend

LEASE = 7
NO_AUTH: Any = None


def test_lease_keys_are_filtered_once_per_long_deletion() -> None:
    backend, lessor = MemoryBackend(), Lessor(ttl_min=1)
    store = Store(backend, lessor)
    state = StateMachines(store, lessor, Alarms(backend), Membership(backend), NO_AUTH)
    lessor.grant(LEASE, 60, 0.0)
    for key in (
        *(b"a%04d" % number for number in range(2 * WORK_LIMITS.long_delete_keys)),
        b"b",
        b"c",
    ):
        store.put(rpc.PutRequest(key=key, lease=LEASE))
    store.delete_range(rpc.DeleteRangeRequest(key=b"a", range_end=b"b"))
    assert list(state.lease_keys(LEASE)) == [b"b", b"c"]
    store.put(rpc.PutRequest(key=b"a0900", lease=LEASE))
    assert store.index.deletions and state.lease_keys(LEASE) is lessor.keys(LEASE)
    while store.index.deletions:
        assert list(state.lease_keys(LEASE)) == [b"a0900", b"b", b"c"]
        store.index.step_deletions()
    assert list(state.lease_keys(LEASE)) == [b"a0900", b"b", b"c"]
