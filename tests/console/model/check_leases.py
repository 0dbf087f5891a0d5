"""Checks Leases and Locks."""

from __future__ import annotations

from collections import Counter

from console.domain.byte_text import parse
from tests.console.model.visitor import Visitor, linked_keys, numbers_in, rows
from tests.console.support.pages import select, text_of


def check_leases(visitor: Visitor) -> None:
    """A limited user needn't see the leases without readable keys."""
    model = visitor.model
    pages = visitor.pages(visitor.open("leases"))
    shown = [
        (int(text_of(row, "th a"), 16), numbers_in(row, "[data-label=Keys]")[0])
        for row in rows(pages, ".leases tbody tr")
    ]
    attached = Counter(version.lease for version in model.keys().values())
    assert len(dict(shown)) == len(shown) and set(dict(shown)) <= model.leases
    if not rows(pages, ".facts [data-incomplete]"):
        wanted = [lease for lease in model.leases if attached[lease] or model.is_root]
        assert [(lease, attached[lease]) for lease in sorted(wanted)] == sorted(
            row for row in shown if row[1] or row[0] in wanted
        )


def check_locks(visitor: Visitor) -> None:
    prefix = visitor.rng.choice([b"", visitor.random_prefix()])
    page = visitor.open_folder("leases/locks", prefix)
    if page is None:
        return
    keys = visitor.model.keys(prefix)
    queues: dict[bytes, list[bytes]] = {}
    for key in sorted(keys, key=lambda key: keys[key].create_revision):
        name, _, suffix = key.rpartition(b"/")
        if name and suffix == b"%x" % keys[key].lease:
            queues.setdefault(name, []).append(key)
    shown = [
        (parse(text_of(row, "th")), linked_keys([row], "td a[href*='/key?']"))
        for row in select(page, "main tbody tr")
    ]
    assert shown == sorted(queues.items())


CHECKS = [check_leases, check_locks]
