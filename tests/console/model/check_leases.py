"""Checks Leases and Locks."""

from __future__ import annotations

from collections import Counter

from bs4 import Tag

from console.domain.byte_text import parse
from tests.console.model.visitor import Visitor, assert_each_once, numbers_in
from tests.console.support.pages import select, text_of, texts


def _replace_leases(visitor: Visitor) -> None:
    """Revoke the lease with the lowest ID, and grant up to two leases."""
    model = visitor.model
    if model.leases:
        visitor.root.revoke_lease(min(model.leases))
        model.revoke("root", min(model.leases))
    for _ in range(visitor.rng.randint(0, 2)):
        model.leases.add(visitor.root.grant_lease(3600, visitor.rng.randint(-(2**62), 2**62)).ID)


def _read_leases(visitor: Visitor, first: Tag, direction: str, prefix: bytes) -> Tag:
    """Check a page and its continuations, and return the last of them."""
    model = visitor.model
    shown = []
    existing = []
    is_complete = True
    for page in visitor.follow(first, direction, lambda: _replace_leases(visitor)):
        attached = Counter(version.lease for version in model.keys().values())
        wanted = {version.lease for version in model.keys(prefix).values()} - {0}
        if model.is_root and not prefix:
            wanted = set(model.leases)
        existing += [wanted, wanted if model.is_root else set(model.leases)]
        is_complete &= not select(page, ".facts [data-incomplete]")
        for row in select(page, ".leases tbody tr"):
            shown.append(int(text_of(row, "th a"), 16))
            if model.is_root or (is_complete and not prefix):
                assert numbers_in(row, "[data-label=Keys]") == [attached[shown[-1]]]
        if model.is_root and is_complete:
            assert numbers_in(page, "main > .facts")[0] == len(wanted)
    assert_each_once(shown, existing if is_complete else [*existing, set()])
    return page


def check_leases(visitor: Visitor) -> None:
    """A limited user needn't see the leases without readable keys."""
    for _ in range(3):
        visitor.model.leases.add(visitor.root.grant_lease(3600).ID)
    prefix = visitor.rng.choice([b"", b"", visitor.random_prefix()])
    if first := visitor.open_folder("leases", prefix):
        last = _read_leases(visitor, first, "next", prefix)
        _read_leases(visitor, last, "prev", prefix)


def check_locks(visitor: Visitor) -> None:
    prefix = visitor.rng.choice([b"", visitor.random_prefix()])
    page = visitor.open_folder("leases/locks", prefix)
    if page is None:
        return
    keys = visitor.model.keys(prefix)
    queues: dict[bytes, list[str]] = {}
    for key in sorted(keys, key=lambda key: keys[key].create_revision):
        name, _, suffix = key.rpartition(b"/")
        if name and suffix == b"%x" % keys[key].lease:
            queues.setdefault(name, []).append(suffix.decode())
    shown = [
        (parse(text_of(row, "th")), texts(row, "td a[href*='/lease/']"))
        for row in select(page, "main tbody tr")
    ]
    assert shown == sorted(queues.items())


CHECKS = [check_leases, check_locks]
