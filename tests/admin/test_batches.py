"""A large change is cut into transactions between folders."""

from __future__ import annotations

import pytest

from kvserver.admin.batches import OPS_MAX, Change, halves, transactions


def puts(*keys: str, value: bytes = b"v") -> list[Change]:
    return [Change(key.encode(), 0, value) for key in keys]


def deletions(*keys: str) -> list[Change]:
    return [Change(key.encode(), 1, None) for key in keys]


def test_writes_and_deletions_of_a_folder_share_a_transaction() -> None:
    routers = [f"http/routers/r{number}" for number in range(100)]
    changes = puts(*(f"{router}/{name}" for name in ("rule", "auth/0") for router in routers))
    changes += deletions(*(f"{router}/old" for router in routers))
    batches = list(transactions(changes))
    assert [len(batch) for batch in batches] == [126, 126, 48]
    assert {change for batch in batches for change in batch} == set(changes)
    assert sum(len({change.key.split(b"/")[2] for change in batch}) for batch in batches) == 100


def test_shallowest_folder_that_fits_stays_whole() -> None:
    changes = puts(*(f"{top}/{number}/key" for top in "ab" for number in range(100)))
    assert list(transactions(changes)) == [changes[:100], changes[100:]]


def test_folder_of_large_values_stays_whole_if_it_fits_into_a_request() -> None:
    changes = puts("a/cert", "a/key", "b/cert", "b/key", value=bytes(600_000))
    assert list(transactions(changes)) == [changes[:2], changes[2:]]


def test_oversized_folder_fills_transactions_and_deletes_last() -> None:
    written = puts(*(f"a/{number}" for number in range(OPS_MAX + 1)))
    deleted = deletions("a/old", "b/old")
    assert list(transactions(deleted + written)) == [written[:-1], written[-1:] + deleted]


@pytest.mark.integration
def test_deeply_nested_folders_are_cut() -> None:
    changes = puts(*("a/" * depth + "key" for depth in range(1200)))
    assert [change for batch in transactions(changes) for change in batch] == changes


def test_halving_cuts_a_folder_only_if_the_batch_has_no_other() -> None:
    large = puts("r/a/rule", "r/a/service", "r/a/auth/0", "r/a/auth/1")
    small = puts("r/b/rule")
    assert halves(large + small) == [large, small]
    assert halves(large) == [large[:2], large[2:]]
    assert halves(large[:2]) == [large[:1], large[1:2]]
