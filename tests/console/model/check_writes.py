"""Checks the preview, the result and the undo of changes to many keys.

The model doesn't follow these writes, so this check runs after all others."""

from __future__ import annotations

from console.domain.byte_text import parse
from console.models import Snapshot
from kvserver.client import CallFailed
from kvserver.client.key_ranges import prefix_end
from tests.console.model.check_history import CHANGE_ROWS, revision_of, size_of
from tests.console.model.generate import random_prefix
from tests.console.model.visitor import HOME, Visitor, rows
from tests.console.support import previews
from tests.console.support.pages import Page, numbers, select, states, text_of, texts

Values = dict[bytes, bytes]


def _stored(visitor: Visitor) -> Values:
    return {kv.key: kv.value for kv in visitor.root.range(b"\0", b"\0").kvs}


def _may_read_all(visitor: Visitor, prefix: bytes) -> bool:
    try:
        visitor.client.range(prefix, prefix_end(prefix), count_only=True)
    except CallFailed:
        return False
    return True


def _preview_folder(visitor: Visitor, before: Values) -> tuple[Page, Values]:
    """Preview an action on a folder. Return the page, and the keys that it should lead to."""
    rng = visitor.rng
    action = rng.choice(["restore", "copy", "move", "delete"])
    prefix = random_prefix(rng, visitor.keys)
    revision = visitor.random_revision()
    deletes = rng.choice(["on", ""])
    target = prefix
    if action in ("copy", "move"):
        target = rng.choice([b"/q/", prefix + b"p/", b"\xff/"])
    is_readable = _may_read_all(visitor, prefix) and _may_read_all(visitor, target)
    if not is_readable or target[-1] != prefix[-1]:
        return "", before

    source = {key: version.value for key, version in visitor.model.keys(prefix, revision).items()}
    wanted = dict(before)
    if action in ("move", "delete"):
        moved = {key: wanted.pop(key) for key in before if key.startswith(prefix)}
        source = moved if action == "move" else {}
    elif deletes:
        keeps_source = prefix != target and prefix.startswith(target)
        wanted = {
            key: value
            for key, value in before.items()
            if not key.startswith(target) or (keeps_source and key.startswith(prefix))
        }
    wanted |= {target + key.removeprefix(prefix): value for key, value in source.items()}

    fields = {"prefix": prefix, "target": target, "revision": revision, "deletes": deletes}
    visitor.action = f"{action} {fields}"
    page = previews.ask(visitor.browser, f"{action}_keys", **fields)
    is_refused = (action == "move" and "overlap" in page.text) or (action == "copy" and not source)
    return page, before if is_refused else wanted


def _preview_previous(visitor: Visitor, before: Values) -> tuple[Page, Values]:
    """Press "Restore previous" in a row of History that has several keys."""
    model = visitor.model
    pages = list(visitor.follow(visitor.open("history", until=model.newest), write=lambda: None))
    offers = [row for row in rows(pages, CHANGE_ROWS) if select(row, "[href*=restore-previous]")]
    offers = [row for row in offers if size_of(row) > 1]
    if not offers:
        return "", before
    row = visitor.rng.choice(offers)
    keys = model.changes()[revision_of(row)]
    old = model.states[revision_of(row) - 1]
    wanted = {key: value for key, value in before.items() if key not in keys}
    wanted |= {key: old[key].value for key in keys if key in old}
    return visitor.get(select(row, "[href*=restore-previous]")[0]["href"]), wanted


def _apply(visitor: Visitor, page: Page, wanted: Values) -> Page | None:
    """Select all rows of a preview, and apply it. Return the job's page if it has succeeded."""
    browser = visitor.browser
    before = _stored(visitor)
    differing = {key for key in before | wanted if before.get(key) != wanted.get(key)}
    if not select(page, "#apply"):
        assert not any(visitor.model.may("write", key) for key in differing)
        return None
    for caution in [button["value"] for button in select(page, "[name=include]")]:
        page = previews.press(browser, page, include=caution)
    effect = previews.effect(page)
    listed = select(page, "li[data-kind]")
    while select(page, "[name=skip]:not([disabled])"):
        page = previews.press(browser, page, "Next")
        listed += select(page, "li[data-kind]")
    shown = [parse(name) for row in listed for name in texts(row, "label bdi")]
    # A row may also change only a lease, or move a key onto one with the same value.
    assert len(set(shown)) == len(shown) and differing <= set(shown)

    page = previews.apply(browser, page)
    if not all(visitor.model.may("write", key) for key in shown):
        assert _stored(visitor) == before
        return None
    if "ended-early" in states(page):
        # A put with a lease needs permission for all keys of that lease (spec/auth.md §3).
        leased = [kv.key for kv in visitor.root.range(b"\0", b"\0").kvs if kv.lease]
        assert not all(visitor.model.may("write", key) for key in leased)
        assert visitor.model.user in text_of(page, "#job")
        return None
    assert sum(numbers(effect)) == sum(numbers(previews.effect(page))) == len(listed)
    assert _stored(visitor) == wanted
    return page


def check_writes(visitor: Visitor) -> None:
    before = _stored(visitor)
    preview = visitor.rng.choice([_preview_folder, _preview_folder, _preview_previous])
    job = _apply(visitor, *preview(visitor, before))
    if job is not None:
        _apply(visitor, previews.follow(visitor.browser, job, "Undo"), before)


def check_new_snapshot(visitor: Visitor) -> None:
    """Save a snapshot, delete all keys, and restore them from the snapshot."""
    browser = visitor.browser
    before = _stored(visitor)
    browser.post(f"{HOME}/maintenance/snapshots/save")
    snapshot = Snapshot.objects.get()
    browser.post(f"{HOME}/maintenance/snapshots/browse", {"file": snapshot.name})
    browsed = visitor.open("maintenance/snapshots/browse", file=snapshot.name)
    assert snapshot.total_keys == len(before)
    assert f" {len(before)} live key" in " ".join(browsed.get_text().split())
    visitor.root.delete(b"\0", b"\0")
    preview = previews.ask(browser, "restore_keys", source=f"snapshot:{snapshot.name}", prefix="")
    assert _apply(visitor, preview, before)
