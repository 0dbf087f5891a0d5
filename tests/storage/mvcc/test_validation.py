"""Valid transactions and their kinds (spec/kv.md §8.1 and §8.2, cases 25, 28, 31)."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvserver.errors import (
    DuplicateKey,
    EmptyKey,
    InvalidSortOption,
    KeyNotFound,
    LeaseProvided,
    TooManyOps,
    TxnTooCostly,
    ValueProvided,
)
from kvserver.storage.mvcc.validation import check_txn, txn_is_serializable
from tests.storage.mvcc.fakes import Compare, Delete, Op, Put, Range, Txn, txn

MAX = 128
A = Range(key=b"a")
KEYS = st.text("abc", min_size=1, max_size=2).map(str.encode)


def put(key: bytes) -> Put:
    return Put(key=key)


def delete(key: bytes, end: bytes = b"") -> Delete:
    return Delete(key=key, range_end=end)


@pytest.mark.parametrize(
    "request_",
    [
        txn(*[A] * 128),
        txn(failure=(A,) * 128),
        txn(compare=[Compare(key=b"a")] * 128),
        txn(txn(*[A] * 127)),
        txn(A, txn(*[A] * 126)),
        txn(*[A] * 127, txn()),
        txn(A, txn(*[A] * 124), failure=(A,) * 4),
        txn(A, A, txn(*[A] * 124), txn(*[A] * 124)),
    ],
)
def test_transaction_with_the_maximum_number_of_operations_is_accepted(request_: Txn) -> None:
    """Sibling transactions don't share their budget, and an empty one needs none (case 28, T1,
    T2)."""
    check_txn(request_, MAX)


@pytest.mark.parametrize(
    "request_",
    [
        txn(*[A] * 129),
        txn(failure=(A,) * 129),
        txn(compare=[Compare(key=b"a")] * 129),
        txn(txn(*[A] * 128)),
        txn(*[A] * 127, txn(A)),
        txn(txn(A), failure=(A,) * 128),
        txn(txn(*[A] * 100, txn(*[A] * 27))),
    ],
)
def test_transaction_with_too_many_operations_is_rejected(request_: Txn) -> None:
    # spec/kv.md case 28, T1, T2
    with pytest.raises(TooManyOps):
        check_txn(request_, MAX)


def test_transaction_with_an_empty_operation_is_rejected() -> None:
    """Empty operation is rejected (spec/kv.md case 31, T3)."""
    with pytest.raises(KeyNotFound):
        check_txn(Txn(success=[Op()]), MAX)


@pytest.mark.parametrize(
    ("op", "error"),
    [
        (Put(), EmptyKey),
        (Range(), EmptyKey),
        (Delete(), EmptyKey),
        (Range(key=b"a", sort_order=7), InvalidSortOption),
        (Put(key=b"a", value=b"x", ignore_value=True), ValueProvided),
        (Put(key=b"a", lease=1, ignore_lease=True), LeaseProvided),
        (txn(compare=[Compare()]), EmptyKey),
        (txn(failure=(Put(),)), EmptyKey),
    ],
)
def test_validation_checks_the_operations_of_both_transaction_branches(
    op: Any, error: type[Exception]
) -> None:
    # spec/kv.md T1, T5
    for request in (txn(op), txn(failure=(op,)), txn(txn(op))):
        with pytest.raises(error):
            check_txn(request, MAX)


def test_validation_checks_compares_then_success_branch_then_failure_branch_then_duplicates() -> (
    None
):
    """The order is compares, success branch, failure branch (T1), and then duplicate keys (T4)."""
    with pytest.raises(EmptyKey):
        check_txn(txn(Range(key=b"a", sort_order=9), compare=[Compare()]), MAX)
    with pytest.raises(InvalidSortOption):
        check_txn(txn(Range(key=b"a", sort_order=9), failure=(Put(),)), MAX)
    with pytest.raises(EmptyKey):
        check_txn(txn(put(b"a"), put(b"a"), failure=(Put(),)), MAX)
    with pytest.raises(TooManyOps):
        check_txn(txn(Put(), compare=[Compare()]), 0)


@pytest.mark.parametrize(
    "request_",
    [
        txn(put(b"a"), put(b"a")),
        txn(failure=(put(b"a"), put(b"a"))),
        txn(put(b"b"), delete(b"a", b"c")),
        txn(delete(b"a", b"c"), put(b"b")),
        txn(delete(b"b"), put(b"b")),
        txn(delete(b"a"), txn(put(b"a"))),
        txn(txn(put(b"a")), delete(b"a")),
        txn(put(b"a"), txn(delete(b"a"))),
        txn(txn(delete(b"a")), txn(put(b"a"))),
        txn(put(b"a"), txn(put(b"a"))),
        txn(txn(put(b"a")), txn(put(b"a"))),
        txn(txn(put(b"a")), txn(failure=(put(b"a"),))),
        txn(txn(put(b"a"), put(b"a"))),
        txn(txn(failure=(put(b"a"), put(b"a")))),
        txn(put(b"a"), txn(txn(put(b"a")))),
        txn(put(b"a"), txn(failure=(delete(b"a", b"b"),))),
        txn(txn(failure=(delete(b"a"),)), txn(put(b"a"))),
    ],
)
def test_transaction_that_changes_a_key_twice_is_rejected(request_: Txn) -> None:
    # spec/kv.md case 25, T4
    with pytest.raises(DuplicateKey):
        check_txn(request_, MAX)


@pytest.mark.parametrize(
    "request_",
    [
        txn(put(b"a"), put(b"b")),
        txn(put(b"a"), failure=(put(b"a"),)),
        txn(delete(b"a"), delete(b"a")),
        txn(delete(b"a", b"c"), delete(b"b", b"d")),
        txn(delete(b"a", b"c"), put(b"c")),
        txn(delete(b"c", b"a"), put(b"b")),
        txn(txn(put(b"a")), txn(delete(b"a"))),
        txn(txn(put(b"a"), failure=(delete(b"a"),))),
        txn(txn(put(b"a"), failure=(put(b"a"),))),
        txn(delete(b"a", b"\0"), put(b"b")),
        txn(put(b"b"), delete(b"a", b"\0")),
        txn(delete(b"\0", b"\0"), txn(put(b"b"))),
        txn(put(b"a"), A, Range(key=b"a")),
    ],
)
def test_transaction_without_duplicate_keys_is_accepted(request_: Txn) -> None:
    # Case 25, T4, including the duplicates that etcd doesn't detect.
    check_txn(request_, MAX)


LOCAL = Range(key=b"a", serializable=True)


@pytest.mark.parametrize(
    ("request_", "is_read_only", "is_serializable"),
    [
        (txn(), True, True),
        (txn(compare=[Compare(key=b"a")]), True, True),
        (txn(A), True, False),
        (txn(LOCAL), True, True),
        (txn(LOCAL, failure=(A,)), True, False),
        (txn(LOCAL, failure=(LOCAL,)), True, True),
        (txn(A, failure=(put(b"a"),)), False, None),
        (txn(A, delete(b"a")), False, None),
        (txn(txn(A)), True, False),
        (txn(txn(put(b"a"))), False, None),
    ],
)
def test_transaction_is_classified_as_read_only_and_serializable(
    request_: Txn, is_read_only: bool, is_serializable: bool | None
) -> None:
    # spec/kv.md T6, T7
    assert check_txn(request_, MAX) is is_read_only
    if is_read_only:
        assert txn_is_serializable(request_) is is_serializable


def test_total_operations_of_a_nested_transaction_are_limited() -> None:
    """The transaction is rejected although each of its paths is within the limit."""
    check_txn(txn(*[txn(*[A] * 64)] * 64), MAX)
    deep = txn(*[txn(*[txn(*[A] * 25)] * 25)] * 25)
    with pytest.raises(TxnTooCostly, match="raise --max-txn-ops"):
        check_txn(deep, MAX)
    check_txn(deep, 2 * MAX)


@pytest.mark.integration
@given(st.lists(st.tuples(KEYS, KEYS, st.booleans()), max_size=12), KEYS)
def test_put_counts_as_a_duplicate_key_exactly_when_its_transaction_deletes_a_range_with_it(
    deleted: list[tuple[bytes, bytes, bool]], key: bytes
) -> None:
    inner = txn(*(delete(first, end) for first, end, is_nested in deleted if is_nested))
    direct = (delete(first, end) for first, end, is_nested in deleted if not is_nested)
    request = txn(inner, *direct, put(key))
    if any(first <= key < end for first, end, _ in deleted):
        with pytest.raises(DuplicateKey):
            check_txn(request, MAX)
    else:
        check_txn(request, MAX)
