"""Checks History, a key's history, a revision, Deleted keys and an emptied folder."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from bs4 import Tag

from tests.console.model.generate import AUTHORS, random_prefix
from tests.console.model.model import Changes
from tests.console.model.visitor import Visitor, linked_keys, numbers_in, rows
from tests.console.support.pages import select, states

CHANGE_ROWS = ".timeline > li"


def revision_of(row: Tag) -> int:
    return numbers_in(row, ".revision")[0]


def size_of(row: Tag) -> int:
    """The number of keys in a change. The sentence about one key has no number."""
    return sum(numbers_in(row, "[data-fact=keys]")) or 1


def _open_history(visitor: Visitor, show: str) -> tuple[list[Tag], Callable[[], Changes]]:
    """Open a tab of History with random filters. Return its pages, and a function that returns the
    matching changes."""
    rng = visitor.rng
    prefix = visitor.random_prefix()
    options = {
        "text": rng.choice([b"p", b"q", b"\xff"]),
        "hide": rng.choice(visitor.keys),
        "hide_prefix": random_prefix(rng, visitor.keys),
        "author": rng.choice(AUTHORS),
        "since": visitor.random_revision(),
        "until": visitor.random_revision(),
    }
    query: dict[str, Any] = {name: one for name, one in options.items() if rng.random() < 0.25}
    if "since" in query and "until" in query:
        query["since"], query["until"] = sorted((query["since"], query["until"]))

    def matches(key: bytes) -> bool:
        is_hidden = key == query.get("hide") or key.startswith(query.get("hide_prefix", ()))
        return key.startswith(prefix) and query.get("text", b"") in key and not is_hidden

    first = visitor.open_folder("history", prefix, show=show, **query)
    if first is None:
        return [], dict
    filters = {name: query[name] for name in ("author", "since", "until") if name in query}
    changes = partial(visitor.model.changes, matches, **filters)
    pages = visitor.pages(first)
    if "author" in query and not visitor.sees_authors:
        # Only the console's own writes are found then, and the history has none.
        assert not changes() or rows(pages, "[data-state=console-authors][data-incomplete]")
        return pages, dict
    return pages, changes


def check_history(visitor: Visitor) -> None:
    newest = visitor.model.newest
    pages, matching = _open_history(visitor, "changes")
    changes = matching()
    shown = [(revision_of(row), size_of(row)) for row in rows(pages, CHANGE_ROWS)]
    assert shown == [
        (revision, len(keys)) for revision, keys in changes.items() if revision <= newest
    ]
    for row in rows(pages, CHANGE_ROWS):
        more = sum(numbers_in(row, "[data-fact=more-keys]"))
        assert len(select(row, ".change-key")) + more == size_of(row)
    for panel in rows(pages[:1], "#counts:not([hx-get*='author='])"):
        counts = visitor.get(panel["hx-get"], "counts")
        if select(counts, "[data-fact=span]") and not select(counts, "details [data-incomplete]"):
            first, last = numbers_in(counts, "[data-fact=span]")[:2]
            total = sum(len(keys) for at, keys in changes.items() if first <= at <= last)
            assert sum(numbers_in(counts, "li b")) == total


def check_key_history(visitor: Visitor) -> None:
    """Prefers keys with a version from before the compaction, which is the oldest stored one."""
    model = visitor.model
    oldest = model.keys(revision=model.compacted or 1)
    key = visitor.rng.choice(list(oldest) or visitor.keys)
    if not model.may("read", key):
        visitor.open("key/history", key=key, status=403)
        return
    wanted = list(model.changes(key.__eq__))
    if key in oldest:
        wanted.append(oldest[key].mod_revision)
    pages = visitor.pages(visitor.open("key/history", key=key))
    listed = "[data-kind] .version-revision"
    assert [one for page in pages for one in numbers_in(page, listed)] == wanted


def check_revision(visitor: Visitor) -> None:
    model = visitor.model
    if model.compacted == model.newest:
        return
    revision = visitor.rng.randint(model.compacted + 1, model.newest)
    pages = visitor.pages(visitor.open(f"revision/{revision}"))
    page = pages[-1]
    wanted = model.changes().get(revision, {})
    shown = linked_keys(pages, "section.change h2 a")
    assert len(set(shown)) == len(shown) and set(shown) <= set(wanted)
    if wanted:
        left_out = sum(numbers_in(page, "[data-incomplete] [data-fact=left-out]"))
        assert size_of(page) == len(shown) + left_out == len(wanted)


def check_deleted_keys(visitor: Visitor) -> None:
    """A later page may repeat a key. The keys that aren't listed must be called unchecked."""
    model = visitor.model
    newest = model.newest
    pages, matching = _open_history(visitor, "deleted")
    changes = [keys for revision, keys in matching().items() if revision <= newest]
    deleted = {key for keys in changes for key, is_deleted in keys.items() if is_deleted}
    existing = model.keys_since(b"", newest)
    wanted = deleted - set.union(*existing)
    shown = set(linked_keys(pages, "table.deleted th a"))
    unchecked = rows(pages, "[data-state=unchecked][data-incomplete]")
    assert shown <= deleted - set.intersection(*existing)
    assert len(wanted - shown) <= sum(numbers_in(one, "b")[0] for one in unchecked), wanted - shown
    for page in pages:
        assert not {"unchecked", "no-deleted-keys"} <= set(states(page))
        listed = linked_keys([page], "table.deleted th a")
        assert len(set(listed)) == len(listed)
        assert numbers_in(page, "[data-fact=listed]") == ([len(listed)] if listed else [])


def check_emptied_folder(visitor: Visitor) -> None:
    """An empty folder offers each of its deletions, or a restore of the whole folder."""
    model = visitor.model
    deleted = model.last_deletions(model.changes())
    prefix = random_prefix(visitor.rng, list(deleted) or visitor.keys)
    page = visitor.open_folder("keys", prefix)
    wanted = {revision for key, revision in deleted.items() if key.startswith(prefix)}
    if page is None or model.keys(prefix):
        return
    [panel] = select(page, "#last-deletions")
    offers = visitor.get(panel["hx-get"], "last-deletions")
    shown = {int(str(link["href"]).split("/")[-1]) for link in select(offers, "a.plain")}
    if wanted - shown:
        assert select(offers, "[data-incomplete]") and select(offers, "[href*='show=deleted']")


CHECKS = [
    check_history,
    check_key_history,
    check_revision,
    check_deleted_keys,
    check_emptied_folder,
]
