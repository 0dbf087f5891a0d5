"""Compares (spec/kv.md §8.4, case 32)."""

from __future__ import annotations

from typing import Any

import pytest

from tests.storage.mvcc.fakes import ALL, Compare, MemoryStore, Put, run_txn, txn

EQUAL, GREATER, LESS, NOT_EQUAL = 0, 1, 2, 3
VERSION, CREATE, MOD, VALUE, LEASE = range(5)


@pytest.fixture
def kv_store() -> MemoryStore:
    """A store with key a (created at 2, modified at 3, version 2, value "m", lease 5) and key b
    (created at 4, no lease)."""
    kv_store = MemoryStore(5)
    kv_store.put(b"a", b"1")
    kv_store.put(b"a", b"m", lease=5)
    kv_store.put(b"b", b"n")
    return kv_store


def holds(kv_store: MemoryStore, **fields: Any) -> bool:
    return kv_store.txn(compare=[Compare(**fields)]).succeeded


@pytest.mark.parametrize(
    ("target", "given", "stored"),
    [
        (VERSION, "version", 2),
        (CREATE, "create_revision", 2),
        (MOD, "mod_revision", 3),
        (LEASE, "lease", 5),
    ],
)
def test_numeric_compare_has_the_stored_value_as_its_left_operand(
    kv_store: MemoryStore, target: int, given: str, stored: int
) -> None:
    # C2
    verdicts = {
        number: [
            holds(kv_store, key=b"a", target=target, result=result, **{given: number})
            for result in (EQUAL, GREATER, LESS, NOT_EQUAL)
        ]
        for number in (stored - 1, stored, stored + 1)
    }
    assert verdicts == {
        stored - 1: [False, True, False, True],
        stored: [True, False, False, False],
        stored + 1: [False, False, True, True],
    }


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (b"l", [False, True, False, True]),
        (b"m", [True, False, False, False]),
        (b"m\0", [False, False, True, True]),
        (b"", [False, True, False, True]),
    ],
)
def test_values_are_compared_as_bytes(
    kv_store: MemoryStore, value: bytes, expected: list[bool]
) -> None:
    # C2
    assert [
        holds(kv_store, key=b"a", target=VALUE, result=result, value=value)
        for result in (EQUAL, GREATER, LESS, NOT_EQUAL)
    ] == expected


def test_compare_without_an_operand_compares_against_zero(kv_store: MemoryStore) -> None:
    # spec/kv.md C2
    assert holds(kv_store, key=b"a", target=VERSION, result=GREATER)
    assert holds(kv_store, key=b"none", target=VERSION, result=EQUAL, mod_revision=7)
    kv_store.put(b"empty")
    assert holds(kv_store, key=b"empty", target=VALUE, result=EQUAL, version=7)


@pytest.mark.parametrize("target", [VERSION, CREATE, MOD, LEASE])
def test_revisions_version_and_lease_of_a_missing_key_compare_as_zero(
    kv_store: MemoryStore, target: int
) -> None:
    # spec/kv.md C3
    assert holds(kv_store, key=b"none", target=target, result=EQUAL)
    assert not holds(kv_store, key=b"none", target=target, result=NOT_EQUAL)
    assert holds(kv_store, key=b"none", target=MOD, result=LESS, mod_revision=1)


@pytest.mark.parametrize("result", [EQUAL, GREATER, LESS, NOT_EQUAL, 9])
def test_value_compare_of_a_missing_key_is_always_false(kv_store: MemoryStore, result: int) -> None:
    # spec/kv.md C3, case 32
    assert not holds(kv_store, key=b"none", target=VALUE, result=result, value=b"")
    assert not holds(kv_store, key=b"c", range_end=b"d", target=VALUE, result=result, value=b"")


def test_compare_of_a_range_must_hold_for_every_key(kv_store: MemoryStore) -> None:
    # spec/kv.md C4, case 32
    assert holds(kv_store, **ALL, target=VERSION, result=GREATER, version=0)
    assert not holds(kv_store, **ALL, target=VERSION, result=GREATER, version=1)
    assert holds(kv_store, key=b"a", range_end=b"b", target=VERSION, result=GREATER, version=1)
    assert holds(kv_store, **ALL, target=VALUE, result=GREATER, value=b"l")
    assert not holds(kv_store, **ALL, target=VALUE, result=GREATER, value=b"m")
    assert holds(kv_store, **ALL, target=LEASE, result=LESS, lease=6)


def test_compare_on_a_range_without_keys_behaves_like_a_compare_on_a_missing_key(
    kv_store: MemoryStore,
) -> None:
    # spec/kv.md C4, case 32
    empty = {"key": b"c", "range_end": b"d", "target": VERSION}
    assert not holds(kv_store, **empty, result=GREATER, version=0)
    assert holds(kv_store, **empty, result=EQUAL, version=0)
    assert holds(kv_store, key=b"b", range_end=b"a", target=VERSION, result=EQUAL, version=0)


def test_compare_treats_an_unknown_target_as_equal_and_an_unknown_operator_as_true(
    kv_store: MemoryStore,
) -> None:
    # spec/kv.md C5
    verdicts = [holds(kv_store, key=b"a", target=9, result=result) for result in range(4)]
    assert verdicts == [True, False, False, False]
    assert holds(kv_store, key=b"a", target=VERSION, result=9, version=77)


def test_transaction_succeeds_only_if_all_compares_hold(kv_store: MemoryStore) -> None:
    # spec/kv.md C1
    good = Compare(key=b"a", target=VERSION, version=2)
    bad = Compare(key=b"a", target=VERSION, version=3)
    assert kv_store.txn(compare=[good, good]).succeeded
    assert not kv_store.txn(compare=[good, bad]).succeeded
    assert not kv_store.txn(compare=[bad, good]).succeeded


def test_compare_treats_a_deleted_key_as_missing_and_a_recreated_one_as_new(
    kv_store: MemoryStore,
) -> None:
    # spec/kv.md C3, M5
    kv_store.delete(b"a")
    assert holds(kv_store, key=b"a", target=CREATE, result=EQUAL, create_revision=0)
    assert holds(kv_store, key=b"a", target=LEASE, result=EQUAL, lease=0)
    run_txn(kv_store.store, txn(Put(key=b"a")))
    assert holds(kv_store, key=b"a", target=CREATE, result=EQUAL, create_revision=6)
    assert holds(kv_store, key=b"a", target=VERSION, result=EQUAL, version=1)
