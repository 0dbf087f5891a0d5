"""Checks the key tree, the key list and the search, and that all views agree about a key."""

from __future__ import annotations

import re
from urllib.parse import urlsplit

from bs4 import Tag

from console.cluster_api.writer import Writer
from console.domain.byte_text import parse, show
from console.models import Cluster
from console.monitoring.authors import record_author
from tests.console.model.visitor import (
    HOME,
    Visitor,
    assert_each_once,
    linked_keys,
    numbers_in,
    rows,
)
from tests.console.support.pages import select, states, texts

LISTED_KEYS = "table.keys tbody th a"


def check_tree(visitor: Visitor) -> None:
    """Open the tree at a folder, then expand everything as static/pages/keys.js does."""
    model = visitor.model
    revision = visitor.rng.choice([0, visitor.random_revision()])
    folder, _, _ = visitor.random_prefix().rpartition(b"/")
    top = folder + b"/" if folder else b""
    page = visitor.open_folder("keys", top, rev=revision)
    if page is None:
        return
    folders: list[bytes] = []
    leaves: list[bytes] = []
    folders_with_a_key: set[bytes] = set()
    first_revision = model.newest
    branches = [(one, revision or model.newest) for one in select(page, "#tree")]
    while branches:
        branch, read_at = branches.pop()
        assert texts(branch, ".danger-text") == []
        for row in select(branch, "li[data-path]"):
            path = parse(str(row["data-path"]))
            link = select(row, "a")[0]
            if "folder" not in link["class"]:
                leaves.append(path)
                continue
            folders.append(path)
            assert numbers_in(link, ".cnt") == [len(model.keys(path, read_at))], path
            if select(link, ".chip"):  # a key has the name of the folder
                folders_with_a_key.add(path)
        for link in select(branch, "[data-more], a[aria-expanded=false]"):
            if link.has_attr("data-more") and model.newest < first_revision + 2:
                visitor.write_keys()
            query = re.sub(r"&?\bpin=\d+", "", urlsplit(str(link["href"])).query)
            loaded = visitor.get(f"{HOME}/keys/tree?{query}&level=1", "tree")
            branches.append((loaded, revision or model.newest))
    assert len(set(folders)) == len(folders) and len(set(leaves)) == len(leaves)
    existing = (
        [set(model.keys(top, revision))] if revision else model.keys_since(top, first_revision)
    )
    assert_each_once(list(folders_with_a_key.union(leaves)), existing)


def check_list(visitor: Visitor) -> None:
    prefix = visitor.random_prefix()
    revision = visitor.rng.choice([0, visitor.random_revision()])
    first = visitor.open_folder("keys", prefix, rev=revision)
    if first is None:
        return
    _check_note_about_own_keys(visitor, first)
    pages, existing = _read_list(visitor, first, "next", prefix, revision)
    assert_each_once(linked_keys(pages, LISTED_KEYS), existing)
    if select(pages[-1], ".pager [rel=prev]"):
        earlier, existing_now = _read_list(visitor, pages[-1], "prev", prefix, revision)
        shown = linked_keys(earlier, LISTED_KEYS)
        assert_each_once(shown, existing_now)


def _read_list(
    visitor: Visitor, first: Tag, direction: str, prefix: bytes, revision: int
) -> tuple[list[Tag], list[set[bytes]]]:
    """Check the numbers of each page. Return the pages, and the keys that existed at each."""
    pages = []
    existing = []
    for page in visitor.follow(first, direction):
        keys = list(visitor.model.keys(prefix, revision))
        pages.append(page)
        existing.append(set(keys))
        # The order isn't compared, because a list that fits on one page has 7 before 22.
        if shown := sorted(linked_keys([page], LISTED_KEYS)):
            start = keys.index(shown[0])
            assert shown == keys[start : start + len(shown)]
            facts = numbers_in(page, ".pager .facts")
            assert facts[:3] == [start + 1, start + len(shown), len(keys)]
            assert facts[-1] == (revision or visitor.model.newest)
    return pages, existing


def _check_note_about_own_keys(visitor: Visitor, page: Tag) -> None:
    model = visitor.model
    if len(model.keys()) < len(model.states[-1]):
        assert "own-ranges" in states(page)
    if model.is_root:
        assert "own-ranges" not in states(page)


def check_list_by_last_change(visitor: Visitor) -> None:
    prefix = visitor.random_prefix()
    page = visitor.open_folder("keys", prefix, order="changed")
    keys = visitor.model.keys(prefix)
    if page is None or not keys:
        return
    shown = [keys[key].mod_revision for key in linked_keys([page], LISTED_KEYS)]
    assert shown == sorted((one.mod_revision for one in keys.values()), reverse=True)[: len(shown)]
    assert numbers_in(page, ".pager .facts")[:2] == [len(shown), len(keys)]


def check_search(visitor: Visitor) -> None:
    rng = visitor.rng
    prefix = visitor.random_prefix()
    revision = rng.choice([0, visitor.random_revision()])
    text = rng.choice([b"p", b"q", b"\xff", b"\0"])
    place = rng.choice(["", "values"])
    first = visitor.open_folder("keys/search", prefix, q=text, rev=revision, **{"in": place})
    if first is None:
        return
    keys = visitor.model.keys(prefix, revision)
    wanted = [key for key in keys if text in (keys[key].value if place else key).lower()]
    pages = visitor.pages(first)
    assert linked_keys(pages, LISTED_KEYS) == wanted
    if wanted:
        assert numbers_in(pages[-1], ".scan-line")[:2] == [len(wanted), len(keys)]


def _write_lock_key_in_the_console(visitor: Visitor, account: str) -> bytes | None:
    """Return the new key, or None if the user may not write any."""
    model = visitor.model
    lease = visitor.root.grant_lease(3600).ID
    model.leases.add(lease)
    names = [b"%s/%x" % (name, lease) for name in visitor.keys]
    key = next((one for one in names if model.may("write", one) and model.may("read", one)), None)
    if key:
        writer = Writer(Cluster.objects.get())
        writer.put(key, b"p", base_mod_revision=0, lease=lease)
        record_author(writer.cluster, account, writer.sent[-1].txn)
        model.write(account, {key: (b"p", lease)}, [])
    return key


def check_author_and_lease_in_every_view(visitor: Visitor) -> None:
    key = _write_lock_key_in_the_console(visitor, "eve")
    if key is None:
        return
    listing = visitor.open("keys", prefix=key, start=key)  # the tree begins at `start`
    views = {
        "list": rows([listing], "table.keys tbody tr"),
        "search": rows([visitor.open("keys/search", prefix=key, q="/")], "#scan-rows tr"),
        "value search": rows(
            [visitor.open("keys/search", prefix=key, q="p", **{"in": "values"})], "#scan-rows tr"
        ),
    }
    leaves = [one for one in select(listing, "li[data-path]") if one["data-path"] == show(key)]
    for name, [row] in (views | {"tree": leaves}).items():
        assert texts(row, ".chip") == ["Lease"], name
    views |= {
        "key": select(visitor.open("key", key=key), "dl.meta"),
        "history": select(visitor.open("history", key=key), ".timeline > li"),
        "locks": select(visitor.open("leases/locks", prefix=key), "main tbody tr"),
    }
    for name, found in views.items():
        assert texts(found[0], "[data-fact=author]") == ["eve"], name


CHECKS = [
    check_tree,
    check_list,
    check_list_by_last_change,
    check_search,
    check_author_and_lease_in_every_view,
]
