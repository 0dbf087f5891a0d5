"""Compares the store with a simple model on random requests, compactions, slow readers, flushes and
crashes. Every response must be equal byte for byte."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from copy import deepcopy
from typing import Any

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from kvserver.errors import DuplicateKey, RequestError
from kvserver.limits import WorkLimits
from kvserver.proto import rpc_pb2
from kvserver.storage.mvcc.compaction import CompactionJob
from kvserver.storage.mvcc.deletion_history import DeletionHistory
from kvserver.storage.mvcc.hash_job import HashJob
from kvserver.storage.mvcc.range_cursor import RangeCursor, open_range, read_range
from kvserver.storage.mvcc.store import Store
from kvserver.storage.mvcc.txn import Choice, execute
from kvserver.storage.mvcc.txn_response import TxnResponse, txn_response
from kvserver.storage.mvcc.validation import check_txn
from tests.storage.mvcc.fakes import (
    Compare,
    Delete,
    Leases,
    Put,
    Range,
    body_of,
    finish,
    flush,
    run_txn,
    run_write,
    txn,
)
from tests.support.models.store import Model
from tests.support.storage.memory_backend import MemoryBackend

pytestmark = pytest.mark.integration

LEASES = (5, 7)
KEYS = st.sampled_from([b"\0", b"a", b"a\0", b"ab", b"b", b"ba", b"c", b"\xff"])
ENDS = st.one_of(st.just(b""), st.just(b"\0"), KEYS)
VALUES = st.sampled_from([b"", b"1", b"2", b"v" * 200])
LEASE = st.sampled_from([0, 0, 0, *LEASES, 9])
SMALL = st.integers(-3, 12)
RELATIVE = (1000, 1001, 1002, 1004, 1006)
"""Relative revisions for ranges in transactions: 1001 is the current revision, 1002 the one
before."""

puts = st.builds(
    Put,
    key=KEYS,
    value=VALUES,
    lease=LEASE,
    prev_kv=st.booleans(),
)
keeping_puts = st.builds(
    Put, key=KEYS, ignore_value=st.booleans(), ignore_lease=st.booleans(), prev_kv=st.booleans()
)
deletes = st.builds(Delete, key=KEYS, range_end=ENDS, prev_kv=st.booleans())
ranges = st.builds(
    Range,
    key=KEYS,
    range_end=ENDS,
    limit=st.integers(-1, 5),
    keys_only=st.booleans(),
    count_only=st.sampled_from([False, False, False, True]),
    sort_order=st.integers(0, 2),
    sort_target=st.integers(0, 4),
)
filters = st.fixed_dictionaries(
    {},
    optional=dict.fromkeys(
        (
            "min_mod_revision",
            "max_mod_revision",
            "min_create_revision",
            "max_create_revision",
        ),
        SMALL,
    ),
)
compares = st.builds(
    Compare,
    key=KEYS,
    range_end=ENDS,
    result=st.integers(0, 4),
    target=st.integers(0, 5),
) | st.one_of(
    st.builds(Compare, key=KEYS, target=st.just(0), result=st.integers(0, 3), version=SMALL),
    st.builds(
        Compare, key=KEYS, target=st.just(1), result=st.integers(0, 3), create_revision=SMALL
    ),
    st.builds(Compare, key=KEYS, target=st.just(2), result=st.integers(0, 3), mod_revision=SMALL),
    st.builds(Compare, key=KEYS, target=st.just(3), result=st.integers(0, 3), value=VALUES),
    st.builds(Compare, key=KEYS, target=st.just(4), result=st.integers(0, 3), lease=LEASE),
)


def ranges_in_txn() -> st.SearchStrategy[Any]:
    def at(request: Range, revision: int) -> Range:
        request = Range.FromString(request.SerializeToString())
        request.revision = revision
        return request

    return st.builds(at, ranges, st.sampled_from([0, 0, 0, 1, *RELATIVE, -2]))


def _txns(children: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
    op = st.one_of(puts, keeping_puts, deletes, ranges_in_txn(), children)
    return st.builds(
        lambda success, failure, compare: txn(*success, failure=tuple(failure), compare=compare),
        st.lists(op, max_size=4),
        st.lists(op, max_size=3),
        st.lists(compares, max_size=2),
    )


txns = st.recursive(_txns(puts), _txns, max_leaves=3)


LIMITS = WorkLimits(
    long_delete_keys=1,
    delete_step_keys=2,
    range_step_microseconds=1,
    page_keys_max=2,
    page_keys_min=1,
    first_fetch_records=1,
    records_at_once=2,
    sorted_at_once=3,
    leaf_keys_max=2,
    index_batch_bytes=1000,
    index_step_records=3,
    index_changes_max=6,
    skipped_keys=2,
    compaction_step_records=2,
    compaction_step_keys=2,
    compaction_page_keys=1,
    compaction_step_histories=2,
    hash_step_records=3,
)
"""With these, sliced work takes many steps and few changes are remembered."""


class StoreMachine(RuleBasedStateMachine):
    """Runs each operation on both the store and the model."""

    def __init__(self) -> None:
        super().__init__()
        self.leases = Leases(*LEASES)
        self.backend = MemoryBackend()
        self.store = Store(self.backend, self.leases, LIMITS)
        self.store.restore()
        self.model = Model(leases=set(LEASES))
        self.jobs: list[tuple[CompactionJob, int | None]] = []
        """The running compactions, each with the revision at which its hash begins, if it has
        one."""
        self.cursors: list[tuple[RangeCursor, int, bytes]] = []
        """The open cursors, each with its expected response."""
        self.responses: list[tuple[Choice | TxnResponse, bytes]] = []
        """The transactions that are being read, each with its expected response."""
        self.saved = (deepcopy(self.model), -1)

    @initialize(keys=st.lists(KEYS, max_size=10), request=puts)
    def load(self, keys: list[bytes], request: Put) -> None:
        for key in keys:
            self.put(Put(key=key, value=request.value, lease=request.lease))

    def both(self, on_store: Callable[[], Any], on_model: Callable[[], Any]) -> Any:
        """Run an operation on the store and the model, and check that both respond or fail alike.
        Return the response, or None after an error."""
        before = self.store.revision
        try:
            expected = on_model()
        except RequestError as error:
            with pytest.raises(type(error)):
                on_store()
            assert self.store.revision == before
            assert self.store.take_events() == []
            return None
        revision, body = on_store()
        assert revision == self.model.revision
        assert body == expected.SerializeToString()
        return expected

    def check_events(self) -> None:
        """Check that the store's events match the model's last change."""
        events = self.store.take_events()
        if deletions := self.store.take_long_deletes():
            history, main = DeletionHistory(self.store, deletions, events), self.store.revision
            events = [e for sub in range(0, 99, 3) for e in history.events_from(main, sub, main, 3)]
        if not events:
            return
        main = self.model.revision
        records = [r for r in self.model.stored if r.main == main]
        assert [(e.key, e.main, e.sub, e.is_delete) for e in events] == [
            (r.key, r.main, r.sub, r.kv is None) for r in records
        ]
        for event, record in zip(events, records, strict=True):
            event_kv = record.kv or {"key": record.key, "mod_revision": main}
            assert event.kv == _encoded(event_kv)
            assert event.is_create == (record.kv is not None and record.kv.create_revision == main)

    @rule(request=puts | keeping_puts)
    def put(self, request: Put) -> None:
        self.both(lambda: run_write(self.store, request), lambda: self.model.put(request))
        self.check_events()

    @rule(request=deletes)
    def delete(self, request: Delete) -> None:
        self.both(lambda: run_write(self.store, request), lambda: self.model.delete_range(request))
        self.check_events()

    @rule(request=txns, is_deferred=st.booleans())
    def txn(self, request: rpc_pb2.TxnRequest, is_deferred: bool) -> None:
        """With `is_deferred`, the response is read later, and so are the compares if there are no
        writes."""
        request = _at_revision(request, self.model.revision)
        try:
            is_read_only = check_txn(request, 128)
        except (DuplicateKey, RequestError):
            return
        if _keeps_a_deleted_key(request):
            return
        if not is_deferred:
            self.both(lambda: run_txn(self.store, request), lambda: self.model.txn(request))
        else:
            with suppress(RequestError):
                expected = self.model.txn(request).SerializeToString()
                choice = Choice(self.store, request)
                cursor = choice if is_read_only else self._execute(finish(choice))
                cursor.hold()
                self.responses.append((cursor, expected))
        self.check_events()

    @precondition(lambda self: self.responses)
    @rule(steps=st.sampled_from([1, 3, 1000]))
    def step_response(self, steps: int) -> None:
        cursor, expected = self.responses[0]
        if not any(cursor.step() for _ in range(steps)):
            if steps == 3 and isinstance(cursor, TxnResponse):
                cursor.restart()
            return
        if isinstance(cursor, Choice):
            self.responses[0] = self._execute(cursor), expected
        else:
            assert body_of(cursor) == expected
            del self.responses[0]

    def _execute(self, choice: Choice) -> TxnResponse:
        execute(self.store, choice)
        response = txn_response(self.store, choice)
        response.hold()
        return response

    @rule(lease=st.sampled_from(LEASES))
    def revoke(self, lease: int) -> None:
        if lease not in self.model.leases:
            self.leases.keys[lease] = set()
            self.model.leases.add(lease)
            return
        keys = sorted(self.leases.keys.pop(lease))
        assert self.model.revoke(lease) == self.store.still_attached(keys)
        assert self.store.lease_revoke_keys(keys) == self.model.revision
        self.check_events()

    @rule(keys=st.lists(KEYS, min_size=3, max_size=8), lease=st.sampled_from(LEASES))
    def put_many(self, keys: list[bytes], lease: int) -> None:
        for key in keys:
            self.put(Put(key=key, lease=lease))

    @precondition(lambda self: self.store.index.deletions)
    @rule()
    def step_deletions(self) -> None:
        self.store.index.step_deletions()

    @rule(request=ranges, options=filters, back=st.integers(-1, 12))
    def range(self, request: Range, options: dict[str, int], back: int) -> None:
        request = self._at(request, options, back)
        self.both(lambda: read_range(self.store, request), lambda: self.model.range_(request))

    @rule(request=ranges, options=filters, back=st.integers(-1, 12))
    def begin_cursor(self, request: Range, options: dict[str, int], back: int) -> None:
        request = self._at(request, options, back)
        try:
            expected = self.model.range_(request).SerializeToString()
        except RequestError:
            return
        cursor = open_range(self.store, request)
        self.cursors.append((cursor, self.model.revision, expected))
        self.step_cursor(0)

    @precondition(lambda self: self.cursors)
    @rule(position=st.integers(0, 9))
    def step_cursor(self, position: int) -> None:
        """Advance a cursor. Its response must show the store as it was when the cursor was
        opened."""
        cursor, revision, expected = self.cursors[position % len(self.cursors)]
        if cursor.step():
            assert cursor.result() == (revision, expected)
            del self.cursors[position % len(self.cursors)]

    def _at(self, request: Range, options: dict[str, int], back: int) -> Range:
        request = Range.FromString(request.SerializeToString())
        for name, value in options.items():
            setattr(request, name, value)
        request.revision = 0 if back == 12 else self.model.revision - back
        return request

    @rule(back=st.integers(-1, 6))
    def compact(self, back: int) -> None:
        revision = self.model.revision - back
        previous = self.model.compact_revision
        try:
            self.model.compact(revision)
        except RequestError as error:
            with pytest.raises(type(error)):
                self.store.compact(revision)
            return
        had_jobs = bool(self.jobs)
        self.jobs.append((self.store.compact(revision), None if had_jobs else previous))

    @precondition(lambda self: self.jobs)
    @rule()
    def step_compaction(self) -> None:
        job, previous = self.jobs[0]
        if job.step():
            self.model.finish_compaction(job.revision, previous)
            del self.jobs[0]

    @rule(back=st.integers(-1, 8))
    def hash_kv(self, back: int) -> None:
        revision = self.model.revision - back
        try:
            expected = self.model.hash_kv(revision)
        except RequestError as error:
            with pytest.raises(type(error)):
                HashJob(self.store, revision)
            return
        job = finish(HashJob(self.store, revision))
        if not (self.jobs and self.model.nothing_lives_at(revision)):
            assert (job.hash.hash, job.hash.compact_revision) == expected

    @rule(first=st.integers(0, 9), length=st.integers(0, 20), limit=st.integers(1, 4))
    def history(self, first: int, length: int, limit: int) -> None:
        first = max(self.model.compact_revision + 1, self.model.revision - first)
        got = self.store.events_from(first, 0, first + length, limit)
        expected = [r for records in self.model.events(first, first + length) for r in records]
        assert [(e.key, e.main, e.sub) for e in got] == [
            (r.key, r.main, r.sub) for r in expected[:limit]
        ]

    @rule(key=KEYS, back=st.integers(0, 5))
    def kv_at(self, key: bytes, back: int) -> None:
        revision = max(self.model.compact_revision, self.model.revision - back)
        expected = self.model.state(revision).get(key)
        found = self.store.kv_at(key, revision)
        assert found == (None if expected is None else expected.SerializeToString())

    @rule(is_active=st.booleans())
    def read_ahead(self, is_active: bool) -> None:
        self.backend.set_reads_ahead(is_active)

    @rule()
    def flush(self) -> None:
        flush(self.backend)
        self.saved = (deepcopy(self.model), self._unfinished())

    @rule()
    def crash(self) -> None:
        """Crash the store, which loses everything since the last flush."""
        self.model, unfinished = deepcopy(self.saved)
        self.backend = self.backend.after_crash()
        self.leases = Leases(*self.model.leases)
        self.store = Store(self.backend, self.leases, LIMITS)
        job = self.store.restore()
        self.cursors.clear()
        self.responses.clear()
        self.model.compaction_hashes.clear()
        self.jobs = [] if job is None else [(job, None)]
        assert (-1 if job is None else job.revision) == unfinished

    def _unfinished(self) -> int:
        return self.jobs[-1][0].revision if self.jobs else -1

    @invariant()
    def agrees(self) -> None:
        assert self.store.revision == self.model.revision
        assert self.store.compact_revision == self.model.compact_revision
        state = self.model.state()
        assert self.store.live_keys == len(state)
        for lease, keys in self.leases.keys.items():
            attached = sorted(key for key, kv in state.items() if kv.lease == lease)
            assert self.store.still_attached(sorted(keys)) == attached
        if self.store.index.deletions:
            assert self.store.index.keys(b"", None) == sorted(state)
            for back in (12, 1, 2, 3):
                self.range(Range(key=b"\0", range_end=b"\0"), {}, back)

    def teardown(self) -> None:
        """Check that the stored records match the model's."""
        while self.responses:
            self.step_response(1)
        while self.cursors:
            self.step_cursor(0)
        while self.jobs:
            self.step_compaction()
        stored = [pair for pairs in self.backend.scan_all() for pair in pairs]
        assert stored == [(r.disk_key(), r.disk_value()) for r in self.model.stored]


def _encoded(event_kv: Any) -> bytes:
    kv = event_kv if not isinstance(event_kv, dict) else rpc_pb2.RangeResponse().kvs.add(**event_kv)
    return bytes(kv.SerializeToString())


def _at_revision(request: rpc_pb2.TxnRequest, current: int) -> rpc_pb2.TxnRequest:
    """The request with its RELATIVE revisions resolved."""
    resolved = rpc_pb2.TxnRequest.FromString(request.SerializeToString())
    _resolve(resolved, current)
    return resolved


def _resolve(request: rpc_pb2.TxnRequest, current: int) -> None:
    for op in (*request.success, *request.failure):
        if op.HasField("request_txn"):
            _resolve(op.request_txn, current)
        elif op.request_range.revision in RELATIVE:
            op.request_range.revision = max(current + 1001 - op.request_range.revision, 1)


def _keeps_a_deleted_key(request: rpc_pb2.TxnRequest) -> bool:
    """Whether a put keeps the value of a key that the same transaction deletes. That stops etcd;
    test_txn.py covers Keydeck's behaviour."""
    text = str(request)
    return "ignore_" in text and "delete_range" in text


StoreMachine.TestCase.settings = settings(
    max_examples=150,
    stateful_step_count=40,
    deadline=None,
    suppress_health_check=list(HealthCheck),
)
TestStore = StoreMachine.TestCase
