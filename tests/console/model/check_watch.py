"""Checks that Watch loses no event when its filter changes. tests/console/pages/watch has the tests
of its WebSocket."""

from __future__ import annotations

from tests.console.model.check_history import CHANGE_ROWS, revision_of
from tests.console.model.visitor import Visitor
from tests.console.support.pages import select


def check_watch_after_a_filter(visitor: Visitor) -> None:
    model = visitor.model
    prefix = visitor.rng.choice([b"", visitor.random_prefix()])
    first = visitor.open_folder("watch", prefix)
    if first is None or select(first, "#omitted-ranges"):
        return
    start = min([model.newest + 1, *map(revision_of, select(first, CHANGE_ROWS))])
    for _ in range(4):
        visitor.write_keys()
    page = visitor.submit(select(first, "form.timeline-filter")[0], text="p")
    wanted = model.changes(lambda key: key.startswith(prefix) and b"p" in key, since=start)

    listed = [revision_of(row) for row in select(page, CHANGE_ROWS) if revision_of(row) >= start]
    assert listed == list(wanted)[: len(listed)]
    assert listed == list(wanted) or select(page, "[data-state=dropped][data-incomplete]")


CHECKS = [check_watch_after_a_filter]
