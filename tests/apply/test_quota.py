"""The backend's quota at apply (spec/kv.md L4, L5)."""

from __future__ import annotations

import random
from types import SimpleNamespace
from typing import Any

import pytest

from kvserver.apply.alarms import Alarms
from kvserver.apply.applier import Applier
from kvserver.apply.auth import AuthApplier
from kvserver.apply.command import Kind
from kvserver.apply.quota import put_cost
from kvserver.lease.lessor import Lessor
from kvserver.limits import LEASE_COST_BYTES, WORK_LIMITS, WorkLimits
from kvserver.proto import rpc_pb2
from kvserver.storage.mvcc.store import Store
from kvserver.wire.plain_requests import plain_put, plain_txn
from tests.auth.fakes import AuthSetup, DictTables
from tests.support.storage.memory_backend import MemoryBackend

PUT = rpc_pb2.PutRequest(key=b"key", value=b"x" * 10_000)
TXN = rpc_pb2.TxnRequest(success=[rpc_pb2.RequestOp(request_put=PUT)])
GRANT = rpc_pb2.LeaseGrantRequest(ID=7, TTL=60)
WRITES = [
    pytest.param(Kind.PUT, PUT, put_cost(PUT), id="put"),
    pytest.param(Kind.TXN, TXN, put_cost(PUT), id="txn"),
    pytest.param(Kind.LEASE_GRANT, GRANT, LEASE_COST_BYTES, id="lease grant"),
]


def new_applier(quota_bytes: int, limits: WorkLimits = WORK_LIMITS) -> Applier:
    """An applier over a store in memory, without auth."""
    lessor = Lessor(ttl_min=1)
    backend: Any = MemoryBackend()
    store = Store(backend, lessor, limits)
    store.restore()
    membership: Any = SimpleNamespace()
    setup = AuthSetup()
    setup.store.disable()
    return Applier(
        store=store,
        lessor=lessor,
        alarms=Alarms(DictTables()),
        membership=membership,
        auth=AuthApplier(setup.store, setup.checker),
        quota_bytes=quota_bytes,
        on_compaction=lambda job: None,
    )


@pytest.fixture
def applier() -> Applier:
    return new_applier(0)


def set_room(applier: Applier, room_bytes: int) -> None:
    """Set the quota so that exactly `room_bytes` are left."""
    backend: Any = applier.store.backend
    applier.quota_bytes = backend.size_bytes + backend.pending_bytes + room_bytes
    applier.refresh_quota()


@pytest.mark.parametrize(("kind", "request_", "cost"), WRITES)
def test_write_that_just_fits_the_quota_succeeds_without_alarm(
    applier: Applier, kind: Kind, request_: Any, cost: int
) -> None:
    set_room(applier, cost + 1)
    applier.apply(kind, request_, 0.0)
    assert not applier.is_over_quota


@pytest.mark.parametrize(("kind", "request_", "cost"), WRITES)
def test_write_that_exceeds_the_quota_succeeds_and_asks_for_the_alarm(
    applier: Applier, kind: Kind, request_: Any, cost: int
) -> None:
    """The proposing member had space for the write, so every member must apply it."""
    set_room(applier, cost)
    applier.apply(kind, request_, 0.0)
    assert applier.is_over_quota
    assert applier.store.revision == (1 if kind is Kind.LEASE_GRANT else 2)
    assert (applier.lessor.granted_total == 1) is (kind is Kind.LEASE_GRANT)


@pytest.mark.parametrize("seed", range(10))
def test_skipping_the_check_far_from_the_quota_notices_the_same_writes_as_checking_each(
    seed: int,
) -> None:
    """The skipping applier also gets plain requests. A batch is smaller than near_quota_bytes."""
    limits = WorkLimits(near_quota_bytes=8000)
    rng = random.Random(seed)
    skipping, checking = new_applier(30_000, limits), new_applier(30_000, limits)

    def outcome(applier: Applier, kind: Kind, request: Any) -> Any:
        return applier.apply(kind, request, 0.0)[0], applier.is_over_quota

    skipped = []
    while not checking.is_over_quota:
        skipping.refresh_quota()
        skipped.append(not skipping.is_near_quota)
        for _ in range(rng.randint(1, 5)):
            put = rpc_pb2.PutRequest(key=b"key", value=bytes(rng.randint(1, 1000)))
            txn = rpc_pb2.TxnRequest(success=[{"request_put": put}])
            txn.compare.add(target="MOD", key=b"absent", mod_revision=rng.randrange(2))
            kind, request, decode = rng.choice(
                [(Kind.PUT, put, plain_put), (Kind.TXN, txn, plain_txn)]
            )
            plain = decode(request.SerializeToString())
            assert outcome(skipping, kind, plain) == outcome(checking, kind, request)
    assert any(skipped)
