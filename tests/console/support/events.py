"""Key histories for tests that need no server."""

from __future__ import annotations

from console.domain.records import Event, Key


def event(revision: int, key: bytes, value: bytes | None, prev: Key | None) -> Event:
    create = prev.create_revision if prev else revision
    version = prev.version + 1 if prev else 1
    now = None if value is None else Key(key, value, create, revision, version, 0)
    return Event(revision, key, value is None, now, prev)


def history(changes: list[tuple[bytes, bytes | None]]) -> list[Event]:
    """Build one event per change, from revision 2 on. Deletions of missing keys are skipped."""
    live: dict[bytes, Key] = {}
    events: list[Event] = []
    for key, value in changes:
        if value is None and key not in live:
            continue
        change = event(len(events) + 2, key, value, live.pop(key, None))
        if change.now:
            live[key] = change.now
        events.append(change)
    return events
