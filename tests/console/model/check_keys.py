"""Checks the key tree, the key list and the search."""

from __future__ import annotations

from urllib.parse import urlsplit

from bs4 import Tag

from console.domain.byte_text import parse
from tests.console.model.visitor import HOME, Visitor, linked_keys, numbers_in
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
    branches = select(page, "#tree")
    while branches:
        branch = branches.pop()
        assert texts(branch, ".danger-text") == []
        for row in select(branch, "li[data-path]"):
            path = parse(str(row["data-path"]))
            link = select(row, "a")[0]
            if "folder" not in link["class"]:
                leaves.append(path)
                continue
            folders.append(path)
            assert numbers_in(link, ".cnt") == [len(model.keys(path, revision))], path
            if select(link, ".chip"):  # a key has the name of the folder
                folders_with_a_key.add(path)
        for link in select(branch, "[data-more], a[aria-expanded=false]"):
            query = urlsplit(str(link["href"])).query
            branches.append(visitor.get(f"{HOME}/keys/tree?{query}&level=1", "tree"))
    assert len(set(folders)) == len(folders) and len(set(leaves)) == len(leaves)
    assert sorted(folders_with_a_key.union(leaves)) == list(model.keys(top, revision))


def check_list(visitor: Visitor) -> None:
    prefix = visitor.random_prefix()
    revision = visitor.rng.choice([0, visitor.random_revision()])
    first = visitor.open_folder("keys", prefix, rev=revision)
    if first is None:
        return
    wanted = list(visitor.model.keys(prefix, revision))
    pages = visitor.pages(first)
    # The order isn't compared, because a list that fits on one page has 7 before 22.
    assert sorted(linked_keys(pages, LISTED_KEYS)) == wanted
    assert sorted(linked_keys(visitor.pages(pages[-1], "prev"), LISTED_KEYS)) == wanted
    listed = 0
    for page in pages if wanted else []:
        size = len(select(page, LISTED_KEYS))
        assert numbers_in(page, ".pager .facts")[:3] == [listed + 1, listed + size, len(wanted)]
        listed += size
    _check_note_about_own_keys(visitor, first)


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


CHECKS = [check_tree, check_list, check_list_by_last_change, check_search]
