"""Grouping the changes of keys by folder."""

from __future__ import annotations

from console.domain.history.counts import ENTRIES_MAX, ChangeCount, by_folder

NODES = [ChangeCount(b"/app/nodes/%02d" % n, False, 2, 10 + n) for n in range(ENTRIES_MAX + 1)]


def test_folder_with_many_keys_is_one_entry() -> None:
    config = ChangeCount(b"/app/config", False, 1, 5)
    folder = ChangeCount(b"/app/nodes/", True, 2 * len(NODES), NODES[-1].last_revision)
    assert by_folder([config, *NODES]) == [folder, config]


def test_only_folder_lists_its_keys() -> None:
    assert by_folder(NODES) == NODES


def test_key_that_is_named_like_its_folder_is_listed_as_a_key() -> None:
    keys = [ChangeCount(path, False, 1, 2) for path in (b"/a/", b"/a/b", b"plain")]
    assert by_folder(keys) == keys
