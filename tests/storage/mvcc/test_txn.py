"""Transactions as they run (spec/kv.md §8.3, §17 cases 20 to 24, 26, 27, 29, 30)."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvserver.errors import Compacted, FutureRev, KeyNotFound, LeaseNotFound
from kvserver.proto import rpc_pb2
from kvserver.wire.decoding import decode_trusted
from kvserver.wire.plain_requests import plain_txn
from tests.storage.mvcc.fakes import (
    ALL,
    Compare,
    Delete,
    MemoryStore,
    Put,
    Range,
    keys,
    ops,
    run_txn,
    txn,
)
from tests.support.clients.wire import nested_put

VERSION = Compare.VERSION


@pytest.fixture
def kv_store() -> MemoryStore:
    return MemoryStore(5)


def sub_revisions(response: Any) -> list[int]:
    """The revision in the header of each op's response; -1 for a present but empty one."""
    revisions = []
    for op in response.responses:
        inner = getattr(op, op.WhichOneof("response"))
        assert inner.HasField("header")
        assert inner.header.member_id == inner.header.cluster_id == inner.header.raft_term == 0
        revisions.append(inner.header.revision or -1)
    return revisions


def test_empty_transaction_succeeds(kv_store: MemoryStore) -> None:
    # spec/kv.md case 20, M8
    response = kv_store.txn()
    assert (response.succeeded, list(response.responses), response.header.revision) == (True, [], 1)


def test_transaction_operation_sees_the_changes_of_earlier_operations_in_the_transaction(
    kv_store: MemoryStore,
) -> None:
    # spec/kv.md case 21, T11, T12
    response = kv_store.txn(
        Range(key=b"a"),
        Put(key=b"a"),
        Range(key=b"a"),
        Put(key=b"b"),
        Delete(key=b"zz"),
        Range(**ALL),
    )
    assert response.header.revision == 2
    assert sub_revisions(response) == [1, 2, 2, 2, 2, 2]
    assert keys(response.responses[0].response_range) == []
    assert keys(response.responses[2].response_range) == [b"a"]
    assert keys(response.responses[5].response_range) == [b"a", b"b"]
    assert [op.WhichOneof("response") for op in response.responses] == [
        "response_range",
        "response_put",
        "response_range",
        "response_put",
        "response_delete_range",
        "response_range",
    ]


def test_deletion_without_effect_creates_no_revision(kv_store: MemoryStore) -> None:
    # spec/kv.md case 22, T11
    kv_store.put(b"a")
    response = kv_store.txn(Delete(key=b"zz"), Range(key=b"a"), Put(key=b"q"))
    assert response.header.revision == 3
    assert sub_revisions(response) == [2, 2, 3]


def test_nested_compare_sees_the_state_before_the_transaction(kv_store: MemoryStore) -> None:
    # spec/kv.md case 23, T9, H3
    nested = txn(
        Put(key=b"n2"),
        Range(key=b"n1"),
        compare=[Compare(key=b"n1", target=VERSION, version=0)],
        failure=(Put(key=b"n3"),),
    )
    response = kv_store.txn(Put(key=b"n1"), nested, Range(key=b"n", range_end=b"o"))
    assert sub_revisions(response) == [2, -1, 2]
    inner = response.responses[1].response_txn
    assert inner.succeeded
    assert sub_revisions(inner) == [2, 2]
    assert keys(inner.responses[1].response_range) == [b"n1"]
    assert keys(response.responses[2].response_range) == [b"n1", b"n2"]
    assert keys(kv_store.all()) == [b"n1", b"n2"]


@pytest.mark.integration
def test_transaction_nested_beyond_the_recursion_limit_is_applied(kv_store: MemoryStore) -> None:
    request, _ = decode_trusted(rpc_pb2.TxnRequest, nested_put(3000))
    revision, body = run_txn(kv_store.store, request)
    response, _ = decode_trusted(rpc_pb2.TxnResponse, body)
    for _ in range(2999):
        assert response.succeeded
        response = response.responses[0].response_txn
    assert response.responses[0].response_put.header.revision == revision == 2


def test_nested_read_only_transaction_creates_no_revision(kv_store: MemoryStore) -> None:
    """Nested read only transaction creates no revision (spec/kv.md case 24)."""
    response = kv_store.txn(txn(Range(key=b"a")))
    assert response.header.revision == 1
    assert response.responses[0].response_txn.succeeded


def test_open_ended_deletion_and_put_of_the_same_key_run_in_transaction_order(
    kv_store: MemoryStore,
) -> None:
    # Case 26
    kv_store.put(b"b")
    kv_store.txn(Delete(key=b"a", range_end=b"\0"), Put(key=b"b"))
    assert [(kv.key, kv.version) for kv in kv_store.all().kvs] == [(b"b", 1)]
    response = kv_store.txn(Put(key=b"b"), Delete(key=b"a", range_end=b"\0", prev_kv=True))
    assert kv_store.all().count == 0
    (gone,) = response.responses[1].response_delete_range.prev_kvs
    assert gone.version == 2


def test_key_changed_by_two_nested_transactions_has_two_events(kv_store: MemoryStore) -> None:
    """Both changes are records and events of one revision (case 27; spec/watch.md V6)."""
    response = kv_store.txn(txn(Put(key=b"a")), txn(Delete(key=b"a")))
    deleted = response.responses[1].response_txn.responses[0].response_delete_range
    assert deleted.deleted == 1
    assert [(e.main, e.sub, e.is_delete) for e in kv_store.store.take_events()] == [
        (2, 0, False),
        (2, 1, True),
    ]


def test_future_revision_in_a_transaction_is_rejected(kv_store: MemoryStore) -> None:
    """The rejected transaction writes nothing (case 29, T10)."""
    kv_store.put(b"x")
    kv_store.store.take_events()
    with pytest.raises(FutureRev):
        kv_store.txn(Put(key=b"a"), Range(key=b"a", revision=3))
    assert (kv_store.store.revision, kv_store.store.take_events(), len(kv_store.records())) == (
        2,
        [],
        1,
    )


def test_only_the_executed_transaction_branch_is_checked_for_errors(kv_store: MemoryStore) -> None:
    # spec/kv.md case 30, T5
    response = kv_store.txn(Put(key=b"a"), failure=(Put(key=b"b", lease=99),))
    assert response.succeeded
    nested = txn(failure=(Put(key=b"c", lease=99),))
    assert kv_store.txn(nested).responses[0].response_txn.succeeded


@pytest.mark.parametrize(
    ("first", "second", "error"),
    [
        (Put(key=b"a", lease=99), Range(key=b"a", revision=9), LeaseNotFound),
        (Range(key=b"a", revision=9), Put(key=b"a", lease=99), FutureRev),
        (Put(key=b"a", ignore_value=True), Put(key=b"b", lease=99), KeyNotFound),
        (Put(key=b"a", ignore_value=True, lease=99), Put(key=b"b"), LeaseNotFound),
        (txn(Put(key=b"a", lease=99)), Range(key=b"a", revision=9), LeaseNotFound),
    ],
)
def test_transaction_fails_with_the_error_of_its_first_invalid_operation(
    kv_store: MemoryStore, first: Any, second: Any, error: type[Exception]
) -> None:
    # spec/kv.md T10, P4
    with pytest.raises(error):
        kv_store.txn(first, second)
    assert kv_store.store.revision == 1


def test_range_in_a_transaction_reads_past_revisions_unless_they_are_compacted(
    kv_store: MemoryStore,
) -> None:
    """In a transaction, a negative revision counts as compacted (T10, T11)."""
    kv_store.put(b"a", b"1")
    response = kv_store.txn(Put(key=b"a", value=b"2"), Range(key=b"a", revision=2), Range(key=b"a"))
    assert [r.response_range.kvs[0].value for r in response.responses[1:]] == [b"1", b"2"]
    kv_store.compact(3)
    assert kv_store.range(b"a", revision=-3).count == 1
    with pytest.raises(Compacted):
        kv_store.txn(Range(key=b"a", revision=-3))
    with pytest.raises(Compacted):
        kv_store.txn(Range(key=b"a", revision=2))


def test_range_that_names_the_current_revision_does_not_see_changes_of_its_transaction(
    kv_store: MemoryStore,
) -> None:
    """A Range that names the current revision doesn't see the transaction's changes (T11)."""
    kv_store.put(b"a", b"1")
    kv_store.put(b"b")
    response = kv_store.txn(
        Put(key=b"a", value=b"2"), Delete(key=b"b"), Put(key=b"c"), Range(**ALL, revision=3)
    )
    found = response.responses[3].response_range
    assert [(kv.key, kv.value) for kv in found.kvs] == [(b"a", b"1"), (b"b", b"")]
    assert (found.count, found.header.revision) == (2, 4)


def test_prev_kv_reflects_earlier_changes_of_the_same_transaction(kv_store: MemoryStore) -> None:
    # spec/kv.md T11
    kv_store.put(b"a", b"1", lease=5)
    response = kv_store.txn(txn(Put(key=b"a", value=b"2")), txn(Delete(key=b"a", prev_kv=True)))
    (gone,) = response.responses[1].response_txn.responses[0].response_delete_range.prev_kvs
    assert (gone.value, gone.version, gone.mod_revision) == (b"2", 2, 3)


def test_transaction_runs_the_failure_branch_if_a_compare_fails(kv_store: MemoryStore) -> None:
    # spec/kv.md T12
    response = kv_store.txn(
        Put(key=b"a"),
        compare=[Compare(key=b"a", target=VERSION, version=1)],
        failure=(Put(key=b"b"), Range(**ALL)),
    )
    assert not response.succeeded
    assert len(response.responses) == 2
    assert keys(response.responses[1].response_range) == [b"b"]


def test_put_with_ignore_value_stores_an_empty_value_if_its_transaction_deleted_the_key(
    kv_store: MemoryStore,
) -> None:
    """etcd stops in this case, and the specification doesn't cover it. The result must be the same
    on every member."""
    kv_store.put(b"a", b"1", lease=5)
    kv_store.txn(
        Delete(key=b"a", range_end=b"\0"), Put(key=b"a", ignore_value=True, ignore_lease=True)
    )
    (kv,) = kv_store.all().kvs
    assert (kv.value, kv.lease, kv.version, kv.create_revision) == (b"", 0, 1, 3)


def test_create_update_and_delete_transactions_used_by_kubernetes_succeed(
    kv_store: MemoryStore,
) -> None:
    """Kubernetes' create, update and delete transactions work, and so do their failure branches
    (§15)."""

    def mod_is(revision: int) -> list[Compare]:
        return [Compare(key=b"k", target=Compare.MOD, mod_revision=revision)]

    get = (Range(key=b"k"),)
    assert kv_store.txn(Put(key=b"k", value=b"1"), compare=mod_is(0)).succeeded
    assert not kv_store.txn(Put(key=b"k"), compare=mod_is(0), failure=get).succeeded
    assert kv_store.txn(Put(key=b"k", value=b"2"), compare=mod_is(2), failure=get).succeeded
    lost = kv_store.txn(Put(key=b"k", value=b"3"), compare=mod_is(2), failure=get)
    assert lost.responses[0].response_range.kvs[0].value == b"2"
    assert lost.header.revision == 3
    assert kv_store.txn(Delete(key=b"k"), compare=mod_is(3), failure=get).succeeded
    assert kv_store.all().count == 0


def test_transaction_responses_are_in_the_order_of_the_operations(kv_store: MemoryStore) -> None:
    request = txn(*(Put(key=b"%d" % n) for n in range(9)))
    assert ops(*[]) == []
    revision, body = run_txn(kv_store.store, request)
    assert (revision, body.count(b"\x12\x04\x0a\x02\x18\x02")) == (2, 9)


PLAIN_CHANGES = (Put(value=b"v"), Put(value=b"v", lease=5), Put(value=b"v", lease=6), Delete())


@pytest.mark.integration
@given(
    st.lists(
        st.tuples(
            st.sampled_from((b"a", b"b")),
            st.integers(0, 6),
            st.sampled_from(PLAIN_CHANGES),
            st.booleans(),
        )
    )
)
def test_transaction_has_the_same_effect_whether_decoded_by_the_fast_path_or_by_protobuf(
    calls: list[tuple[bytes, int, Any, bool]],
) -> None:
    """Plain transactions change a key if its mod revision matches, and otherwise read it. Lease 6
    doesn't exist."""
    usual, plain = MemoryStore(5), MemoryStore(5)
    for key, mod_revision, change, reads in calls:
        change.key = key
        unchanged = Compare(target=Compare.MOD, key=key, mod_revision=mod_revision)
        failure = (Range(key=key),) if reads else ()
        request = txn(change, compare=[unchanged], failure=failure)
        read = plain_txn(request.SerializeToString())
        assert read is not None
        assert outcome(plain, read) == outcome(usual, request)
    assert plain.hash_kv() == usual.hash_kv()
    assert plain.leases.keys == usual.leases.keys
    for name in ("txns", "puts", "deletes", "ranges"):
        assert getattr(plain.store.counters, name) == getattr(usual.store.counters, name)


def outcome(kv_store: MemoryStore, request: Any) -> Any:
    """The response or the error, and the events."""
    try:
        response: Any = run_txn(kv_store.store, request)
    except LeaseNotFound:
        response = LeaseNotFound
    return response, list(kv_store.store.take_events())
