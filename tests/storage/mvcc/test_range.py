"""Range, rule by rule (spec/kv.md §3, §5, §17 cases 1 and 3 to 13)."""

from __future__ import annotations

from typing import Any

import pytest

from kvserver.errors import Compacted, EmptyKey, FatalError, FutureRev, InvalidSortOption
from kvserver.limits import WorkLimits
from kvserver.proto import rpc_pb2
from kvserver.storage.mvcc import range_slices
from kvserver.storage.mvcc.range_cursor import open_range
from kvserver.storage.mvcc.range_query import RangeQuery
from kvserver.storage.mvcc.revision import revision_key
from kvserver.storage.mvcc.validation import check_range
from tests.storage.mvcc.fakes import ALL, MemoryStore, Put, Range, finish, keys, run_txn, txn

KEY, VERSION, CREATE, MOD, VALUE = range(5)
NONE, ASCEND, DESCEND = range(3)


@pytest.fixture
def kv_store() -> MemoryStore:
    """A store with the keys of the example cases: a (put at 2 and 3), b (4), c (5, empty value) and
    bb (6)."""
    kv_store = MemoryStore(7)
    for key, value in ((b"a", b"1"), (b"a", b"2"), (b"b", b"4"), (b"c", b""), (b"bb", b"6")):
        kv_store.put(key, value)
    return kv_store


def test_empty_store_has_revision_1() -> None:
    # spec/kv.md case 1, M2
    response = MemoryStore().range(b"a")
    assert (list(response.kvs), response.count, response.header.revision) == ([], 0, 1)


def test_all_keys_are_returned_in_order(kv_store: MemoryStore) -> None:
    # spec/kv.md case 3, K2, M4
    response = kv_store.all()
    assert keys(response) == [b"a", b"b", b"bb", b"c"]
    assert (response.count, response.header.revision, response.more) == (4, 6, False)
    a, _, _, c = response.kvs
    assert (a.create_revision, a.mod_revision, a.version, a.value) == (2, 3, 2, b"2")
    assert (c.create_revision, c.mod_revision, c.version, c.value) == (5, 5, 1, b"")


def test_keys_are_ordered_as_unsigned_bytes() -> None:
    # spec/kv.md M1
    kv_store = MemoryStore()
    ordered = [b"\0", b"\0\0", b"a\xff", b"b", b"\x7f", b"\x80", b"\xff"]
    for key in reversed(ordered):
        kv_store.put(key)
    assert keys(kv_store.all()) == ordered


@pytest.mark.parametrize("end", [b"a", b"b"])
def test_inverted_range_is_empty(kv_store: MemoryStore, end: bytes) -> None:
    # spec/kv.md case 4, K3
    response = kv_store.range(b"b", end)
    assert (keys(response), response.count) == ([], 0)


def test_range_includes_its_start_key_and_excludes_its_end_key(kv_store: MemoryStore) -> None:
    # spec/kv.md K1 to K3
    assert keys(kv_store.range(b"b")) == [b"b"]
    assert keys(kv_store.range(b"b", b"c")) == [b"b", b"bb"]
    assert keys(kv_store.range(b"b", b"\0")) == [b"b", b"bb", b"c"]
    assert keys(kv_store.range(b"a\0", b"b")) == []


@pytest.mark.parametrize(
    ("limit", "returned", "more"), [(1, 1, True), (4, 4, False), (-1, 4, False), (0, 4, False)]
)
def test_limit_truncates_the_keys_and_sets_the_more_flag(
    kv_store: MemoryStore, limit: int, returned: int, more: bool
) -> None:
    # spec/kv.md case 5, R9
    response = kv_store.all(limit=limit)
    assert (len(response.kvs), response.more, response.count) == (returned, more, 4)


@pytest.mark.parametrize("options", [{"limit": 1}, {"min_mod_revision": 5}])
def test_count_only_range_ignores_the_limit_and_the_filters(
    kv_store: MemoryStore, options: dict[str, int]
) -> None:
    # spec/kv.md case 6, R5
    response = kv_store.all(count_only=True, **options)
    assert (list(response.kvs), response.more, response.count) == ([], False, 4)


def test_range_applies_revision_filters_before_the_limit(kv_store: MemoryStore) -> None:
    # spec/kv.md case 7, R4, R9
    response = kv_store.all(min_mod_revision=5, limit=1)
    assert (keys(response), response.more, response.count) == ([b"bb"], True, 4)


@pytest.mark.parametrize(
    ("filters", "expected"),
    [
        ({"max_create_revision": 4}, [b"a", b"b"]),
        ({"min_create_revision": 5}, [b"bb", b"c"]),
        ({"max_mod_revision": 4}, [b"a", b"b"]),
        ({"min_mod_revision": 4, "max_mod_revision": 5}, [b"b", b"c"]),
        ({"min_mod_revision": 3, "max_create_revision": 2}, [b"a"]),
        ({"max_mod_revision": -1}, []),
    ],
)
def test_revision_filters_combine_and_do_not_change_the_count(
    kv_store: MemoryStore, filters: dict[str, int], expected: list[bytes]
) -> None:
    # Case 8, R6
    response = kv_store.all(**filters)
    assert (keys(response), response.count) == (expected, 4)


def test_single_key_excluded_by_a_filter_is_still_counted(kv_store: MemoryStore) -> None:
    """Filtered single key is counted (spec/kv.md R13)."""
    response = kv_store.range(b"a", min_mod_revision=4)
    assert (keys(response), response.count) == ([], 1)


def test_sort_by_mod_revision_descending_with_a_limit_returns_the_newest_keys(
    kv_store: MemoryStore,
) -> None:
    # spec/kv.md case 9
    response = kv_store.all(sort_target=MOD, sort_order=DESCEND, limit=2)
    assert (keys(response), response.more) == ([b"bb", b"c"], True)


@pytest.mark.parametrize("filters", [{}, {"min_mod_revision": 1}])
def test_range_without_a_sort_order_is_sorted_before_it_is_limited(
    kv_store: MemoryStore, filters: dict[str, int]
) -> None:
    """Without a filter, etcd would sort only a and b (spec/kv.md R10)."""
    kv_store.put(b"a")
    kv_store.put(b"b")
    response = kv_store.all(sort_target=MOD, sort_order=NONE, limit=1, **filters)
    assert (keys(response), response.more) == ([b"c"], True)


@pytest.mark.parametrize(
    ("target", "order", "expected"),
    [
        (KEY, NONE, b"a b bb c"),
        (KEY, ASCEND, b"a b bb c"),
        (KEY, DESCEND, b"c bb b a"),
        (VERSION, DESCEND, b"a b bb c"),
        (VERSION, NONE, b"b bb c a"),
        (CREATE, ASCEND, b"a b c bb"),
        (CREATE, DESCEND, b"bb c b a"),
        (MOD, NONE, b"a b c bb"),
        (VALUE, ASCEND, b"c a b bb"),
        (VALUE, DESCEND, b"bb b a c"),
    ],
)
def test_range_is_sorted_by_the_requested_field_and_direction(
    kv_store: MemoryStore, target: int, order: int, expected: bytes
) -> None:
    """Ties stay in ascending key order, even in a descending sort (R7, R8)."""
    assert keys(kv_store.all(sort_target=target, sort_order=order)) == expected.split()


def test_keys_with_equal_sort_values_are_returned_in_key_order() -> None:
    """Keys with the same mod revision are ties, although their sub revisions differ (R8)."""
    kv_store = MemoryStore()
    run_txn(kv_store.store, txn(*(Put(key=key) for key in (b"c", b"a", b"b"))))
    for order in (ASCEND, DESCEND):
        assert keys(kv_store.all(sort_target=MOD, sort_order=order)) == [b"a", b"b", b"c"]


def test_keys_only_range_can_be_sorted_by_the_values_that_it_omits() -> None:
    # spec/kv.md case 11, R7, R11
    kv_store = MemoryStore()
    for key, value in ((b"a", b"2"), (b"b", b"1"), (b"c", b""), (b"bb", b"x")):
        kv_store.put(key, value)
    response = kv_store.all(sort_target=VALUE, sort_order=DESCEND, keys_only=True)
    assert keys(response) == [b"bb", b"a", b"b", b"c"]
    assert [kv.value for kv in response.kvs] == [b""] * 4


@pytest.mark.integration
@pytest.mark.parametrize("limit", [0, 1, 2000, 2001, 4499, 4500, 5000])
def test_keys_only_range_reads_only_the_records_that_were_replaced(
    monkeypatch: pytest.MonkeyPatch, limit: int
) -> None:
    kv_store, read = MemoryStore(), []
    for step in (1, 3):
        kv_store.txn(*[Put(key=b"%04d" % n, value=b"v") for n in range(0, 4500, step)])
    revision = kv_store.store.revision
    kv_store.put(b"0000", b"later")
    kv_store.put(b"0000a", b"later")
    kv_store.delete(b"0001")
    expected = kv_store.all(limit=limit, revision=revision)
    for kv in expected.kvs:
        kv.value = b""
    get_many = kv_store.store.backend.get_many
    monkeypatch.setattr(
        type(kv_store.store.backend),
        "get_many",
        lambda _, keys: read.extend(keys) or get_many(keys),
    )
    assert kv_store.all(keys_only=True, limit=limit, revision=revision) == expected
    assert len(read) == (1 if limit == 1 else 2)


@pytest.mark.parametrize(("target", "lease"), [(KEY, 0), (MOD, 0), (VALUE, 7)])
def test_keys_only_range_omits_the_lease_id(target: int, lease: int) -> None:
    """The lease is only included if the range is sorted by value (R11)."""
    kv_store = MemoryStore(7)
    kv_store.put(b"a", b"value", lease=7)
    (kv,) = kv_store.all(keys_only=True, sort_target=target).kvs
    assert (kv.value, kv.lease, kv.create_revision, kv.mod_revision, kv.version) == (
        b"",
        lease,
        2,
        2,
        1,
    )


def test_range_reads_an_old_revision(kv_store: MemoryStore) -> None:
    """The header still has the current revision (case 12, H2)."""
    response = kv_store.all(revision=2)
    (a,) = response.kvs
    assert (a.version, a.value, response.count, response.header.revision) == (1, b"1", 1, 6)
    assert keys(kv_store.all(revision=1)) == []


def test_range_at_a_future_or_compacted_revision_is_rejected(kv_store: MemoryStore) -> None:
    # spec/kv.md case 13, R2
    with pytest.raises(FutureRev):
        kv_store.range(b"a", revision=100)
    assert kv_store.range(b"a", revision=-1).kvs[0].version == 2
    kv_store.compact(4)
    with pytest.raises(Compacted):
        kv_store.range(b"a", revision=3)
    assert keys(kv_store.all(revision=4)) == [b"a", b"b"]


def test_range_at_an_old_revision_returns_keys_that_were_deleted_later(
    kv_store: MemoryStore,
) -> None:
    # R3
    kv_store.delete(b"b")
    kv_store.delete(b"a")
    kv_store.put(b"a", b"again")
    assert keys(kv_store.all(revision=6)) == [b"a", b"b", b"bb", b"c"]
    assert keys(kv_store.all(revision=7)) == [b"a", b"bb", b"c"]
    assert keys(kv_store.all(revision=8)) == [b"bb", b"c"]
    assert kv_store.all(revision=8, limit=1).count == 2
    (a,) = kv_store.range(b"a").kvs
    assert (a.create_revision, a.mod_revision, a.version) == (9, 9, 1)


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({"key": b""}, EmptyKey),
        ({"key": b"", "sort_order": 9}, EmptyKey),
        ({"key": b"a", "sort_order": 3}, InvalidSortOption),
        ({"key": b"a", "sort_order": -1}, InvalidSortOption),
        ({"key": b"a", "sort_target": 5}, InvalidSortOption),
    ],
)
def test_invalid_range_is_rejected(fields: dict[str, Any], error: type[Exception]) -> None:
    # spec/kv.md R1, K5
    with pytest.raises(error):
        check_range(Range(**fields))


# Ranges that take several steps


@pytest.fixture
def many() -> MemoryStore:
    """A store with 5000 keys, so that a cursor takes several steps."""
    kv_store = MemoryStore()
    for number in range(5000):
        kv_store.put(b"k%04d" % number, b"v")
    return kv_store


@pytest.mark.integration
def test_long_range_is_read_in_several_steps_that_all_use_the_same_revision(
    many: MemoryStore,
) -> None:
    cursor = open_range(many.store, Range(**ALL))
    assert not cursor.step()
    many.delete(b"k", b"l")
    many.put(b"zz")
    revision, body = finish(cursor).result()
    assert revision == 5001
    response = type(many.all()).FromString(body)
    assert keys(response) == [b"k%04d" % number for number in range(5000)]
    assert response.count == 5000


@pytest.mark.integration
def test_compaction_waits_for_running_reads_below_the_compact_revision(many: MemoryStore) -> None:
    cursor = open_range(many.store, Range(**ALL))
    assert not cursor.step()
    many.delete(b"k", b"l")
    job = many.store.compact(many.store.revision)
    for _ in range(50):
        assert not job.step()
    response = type(many.all()).FromString(finish(cursor).result()[1])
    assert len(response.kvs) == 5000
    finish(job)
    assert many.store.index.dead.keys(b"", None) == [b"k%04d" % number for number in range(5000)]


@pytest.mark.integration
def test_abandoned_read_does_not_delay_the_removal_of_compacted_records(many: MemoryStore) -> None:
    cursor = open_range(many.store, Range(**ALL))
    assert not cursor.step()
    many.put(b"zz")
    job = many.store.compact(many.store.revision)
    del cursor
    finish(job)


def test_count_at_an_old_revision_is_correct_after_many_changes() -> None:
    """The creations and deletions since that revision are no longer remembered (R4)."""
    kv_store = MemoryStore(limits=WorkLimits(index_changes_max=10, page_keys_max=7))
    for number in range(30):
        kv_store.put(b"k%02d" % number)
    for number in range(0, 30, 2):
        kv_store.delete(b"k%02d" % number)
    response = kv_store.all(revision=31, limit=3)
    assert (response.count, len(response.kvs), response.more) == (30, 3, True)
    assert kv_store.all(revision=36, limit=3).count == 25
    assert kv_store.all(revision=36, count_only=True).count == 25
    assert kv_store.all(revision=45, limit=3).count == 16


def test_range_returns_very_long_records() -> None:
    """The records' lengths take more than two bytes, and each fetch is limited by size."""
    kv_store = MemoryStore()
    for number in range(300):
        kv_store.put(b"k%03d" % number, b"v" * 20_000)
    response = kv_store.all()
    assert len(response.kvs) == 300
    assert {len(kv.value) for kv in response.kvs} == {20_000}


@pytest.mark.parametrize("revision", [0, 31])
def test_descending_range_with_a_limit_returns_the_last_keys(revision: int) -> None:
    """A descending range by key examines only the last keys (R9)."""
    kv_store = MemoryStore(limits=WorkLimits(page_keys_max=2))
    for number in range(30):
        kv_store.put(b"k%02d" % number)
    if revision:
        kv_store.put(b"later")
    response = kv_store.all(sort_order=DESCEND, limit=3, revision=revision)
    assert keys(response) == [b"k29", b"k28", b"k27"]
    assert (response.more, response.count) == (True, 30)
    response = kv_store.range(b"k", b"k02", sort_order=DESCEND, limit=2, revision=revision)
    assert (keys(response), response.more) == ([b"k01", b"k00"], False)


@pytest.mark.parametrize(
    ("options", "expected", "more"),
    [
        ({"sort_order": DESCEND}, [b"c", b"bb", b"b"], False),
        ({"sort_order": DESCEND, "limit": 2}, [b"c", b"bb"], True),
        ({"sort_target": MOD, "sort_order": DESCEND}, [b"bb", b"c", b"b"], False),
        ({"sort_target": MOD, "limit": 1}, [b"b"], True),
        ({"limit": 2}, [b"b", b"bb"], True),
    ],
)
def test_range_with_a_create_revision_filter_is_sorted_correctly(
    kv_store: MemoryStore, options: dict[str, int], expected: list[bytes], more: bool
) -> None:
    # spec/kv.md R6, R7, R9
    response = kv_store.all(min_create_revision=3, **options)
    assert (keys(response), response.more, response.count) == (expected, more, 4)


@pytest.mark.parametrize("end", [b"", b"l"])
def test_record_missing_from_the_backend_is_fatal(end: bytes) -> None:
    """The index refers to the record, so the member must stop."""
    kv_store = MemoryStore()
    kv_store.put(b"j")
    kv_store.put(b"k")
    missing = revision_key(3, 0)
    kv_store.backend.remove_revisions([missing])
    with pytest.raises(FatalError, match=missing.hex()):
        kv_store.range(b"k", end)
    with pytest.raises(FatalError, match=missing.hex()):
        kv_store.store.kv_at(b"k", 3)


def test_each_of_300_keys_put_in_one_revision_returns_its_own_value() -> None:
    """Only the first change of a revision is kept as a number in the index."""
    kv_store = MemoryStore()
    values = [b"%d" % number for number in range(300)]
    kv_store.txn(*(Put(key=value, value=value) for value in values))
    assert [kv.value for kv in kv_store.all().kvs] == sorted(values)
    kv_store.reopen()
    assert [kv.value for kv in kv_store.all().kvs] == sorted(values)


@pytest.mark.integration
@pytest.mark.parametrize(("count", "value_bytes"), [(10_000, 800), (1000, 10_000)])
def test_large_response_is_never_copied_into_a_single_buffer(count: int, value_bytes: int) -> None:
    kv_store = MemoryStore()
    for number in range(count):
        kv_store.put(b"k%05d" % number, bytes(value_bytes))
    cursor = open_range(kv_store.store, Range(key=b"k", range_end=b"l"))
    while not cursor.step():
        pass
    parts = cursor.response(lambda _: b"")
    assert max(map(len, parts)) < 2 * range_slices.FETCH_BYTES
    assert len(parts) < 2 * range_slices.UNJOINED_PARTS_MAX
    response = rpc_pb2.RangeResponse.FromString(b"".join(parts))
    assert keys(response) == [b"k%05d" % number for number in range(count)]


def test_last_keys_of_a_past_revision_are_found_without_keeping_the_others() -> None:
    kv_store = MemoryStore(limits=WorkLimits(page_keys_max=10))
    for number in range(101):
        kv_store.put(b"k%03d" % number)
    query = RangeQuery(Range(**ALL, limit=2, sort_order=DESCEND), 101)
    revisions: list[bytes] = []
    for _ in range_slices.select(kv_store.store, query, revisions, range_slices.PartialResponse()):
        assert len(revisions) <= 13
    assert revisions == [revision_key(101, 0), revision_key(100, 0)]
