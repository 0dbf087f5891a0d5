"""`kvctl history`, `diff` and `undelete`: commands that read earlier revisions."""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Iterator
from functools import cache, partial
from itertools import chain

import click

from kvserver.admin.batches import Leased
from kvserver.admin.line_diff import hunks
from kvserver.admin.replay import Replay
from kvserver.client.key_ranges import FROM_NUL, prefix_range
from kvserver.proto import kv_pb2
from kvserver.tools.cli.arguments import (
    UNSIGNED,
    CommandFailed,
    Switch,
    bad_arguments,
    expect_count,
)
from kvserver.tools.cli.output import write_lines
from kvserver.tools.cli.printing import human_size, quoted
from kvserver.tools.cli.terminal import one_line
from kvserver.tools.kvctl.backup import backup_options, check_backup_options, keys_in_backup
from kvserver.tools.kvctl.connection import Connection, CtlSettings, ctl_command
from kvserver.tools.kvctl.keys import key_range
from kvserver.tools.kvctl.ranges import LEASED, all_keys, restoring_changes, write_guarded

REPLAY_SECONDS = 60.0
SHOWN_CHARACTERS = 60
DELETE = kv_pb2.Event.DELETE


def read_changes(
    connection: Connection,
    arguments: tuple[str, ...],
    *,
    is_prefix: bool,
    start: int = 1,
    limit: int = 0,
) -> tuple[list[kv_pb2.Event], int]:
    """Read the history of the keys that `arguments` select, from the revision `start`. Return the
    events, oldest first, and the revision of the last compaction, if that has removed any. A
    positive `limit` keeps only so many of the newest events."""
    key, range_end = key_range(arguments, is_prefix=is_prefix)
    until = connection.client.revision(key, range_end)
    if limit > 0 and key == range_end == FROM_NUL:
        start = max(start, until - limit + 1)  # every revision has an event
    replay = Replay(
        connection.client,
        key,
        range_end,
        start=start,
        until=until,
        seconds=REPLAY_SECONDS,
        has_prev=True,
    )
    events = list(deque(chain.from_iterable(replay.batches()), limit if limit > 0 else None))
    if not replay.is_complete:
        raise CommandFailed(
            f"the history is too long to read within {REPLAY_SECONDS:.0f} s; choose fewer keys"
        )
    return events, replay.compact_revision


@ctl_command(
    "history",
    arguments="<key> [<range_end>]",
    help="Print the changes of a key, newest first, back to the last compaction.",
)
@Switch.option("--prefix", help="of all keys with this prefix")
@click.option("--limit", type=UNSIGNED, default=0, help="the maximum number of changes")
def history(settings: CtlSettings, arguments: tuple[str, ...], prefix: bool, limit: int) -> None:
    if not 1 <= len(arguments) <= 2:
        bad_arguments("history needs one key, and maybe the end of a range")
    connection = Connection(settings)
    events, compacted = read_changes(connection, arguments, is_prefix=prefix, limit=limit)
    events.reverse()
    data = [
        {
            "revision": event.kv.mod_revision,
            "type": kv_pb2.Event.EventType.Name(event.type),
            "key": event.kv.key,
            "version": event.kv.version,
            "value": event.kv.value,
            "lease": event.kv.lease,
        }
        for event in events
    ]
    connection.output.show(_history_lines(events, compacted), data=data)


def _history_lines(events: list[kv_pb2.Event], compacted: int) -> Iterator[str]:
    width = len(str(events[0].kv.mod_revision)) if events else 0
    for event in events:
        kv = event.kv
        what = "deleted" if event.type == DELETE else f"version {kv.version}, {_summary(kv.value)}"
        yield f"{kv.mod_revision:{width}}  {one_line(kv.key)}  {what}"
    if compacted:
        yield f"{compacted:{width}}  compacted; older changes are gone"


def _summary(value: bytes) -> str:
    """Describe a value by its size and its quoted first characters."""
    shown = quoted(value[: SHOWN_CHARACTERS * 4])[1:-1]
    if len(shown) > SHOWN_CHARACTERS or len(value) > SHOWN_CHARACTERS * 4:
        shown = shown[:SHOWN_CHARACTERS] + "…"
    return f'{human_size(len(value))}: "{shown}"'


# -- diff


@ctl_command(
    "diff",
    arguments="<prefix>",
    help="Print what has changed under a prefix between two revisions.",
)
@click.option("--from-rev", type=UNSIGNED, default=0, help="the earlier revision")
@click.option("--to-rev", type=UNSIGNED, default=0, help="the later revision (default: now)")
@backup_options
def diff(
    settings: CtlSettings,
    arguments: tuple[str, ...],
    from_rev: int,
    to_rev: int,
    at: str,
    backup_url: str,
    history: int,
) -> None:
    expect_count(arguments, 1, "diff needs one prefix; an empty one stands for all keys")
    prefix = os.fsencode(arguments[0])
    check_backup_options(backup_url, at, history)
    if not (from_rev or at or history):
        bad_arguments("diff needs --from-rev, or --backup with --at or --history")
    keys, connect = prefix_range(prefix), cache(partial(Connection, settings))

    def read(at: str, revision: int, url: str) -> tuple[Iterator[kv_pb2.KeyValue], int]:
        if url:
            kvs, revision = keys_in_backup(url, keys, at, revision, history)
            return iter(kvs), revision
        revision = revision or connect().client.revision(keys.start, keys.end)
        return all_keys(connect(), prefix, revision), revision

    old, from_rev = read(at, from_rev, backup_url)
    new, later = read("", to_rev, backup_url if to_rev else "")
    for before, after in changed_pairs(old, new):
        write_lines(difference(before, after, from_rev, later))


def changed_pairs(
    old: Iterator[kv_pb2.KeyValue], new: Iterator[kv_pb2.KeyValue]
) -> Iterator[tuple[kv_pb2.KeyValue | None, kv_pb2.KeyValue | None]]:
    """Yield (old, new) for every key whose value differs. Both inputs must be sorted by key."""
    before, after = next(old, None), next(new, None)
    while before is not None or after is not None:
        if after is None or (before is not None and before.key < after.key):
            yield before, None
            before = next(old, None)
        elif before is None or after.key < before.key:
            yield None, after
            after = next(new, None)
        else:
            if before.value != after.value:
                yield before, after
            before, after = next(old, None), next(new, None)


def difference(
    before: kv_pb2.KeyValue | None, after: kv_pb2.KeyValue | None, from_rev: int, to_rev: int
) -> Iterator[str]:
    """Format the change of one key as a unified diff, like `diff -u`."""
    present = before or after
    assert present is not None
    name = quoted(present.key)[1:-1]
    try:
        old, new = (
            [line.decode() for line in kv.value.splitlines()] if kv is not None else []
            for kv in (before, after)
        )
    except UnicodeDecodeError:
        sizes = [human_size(len(kv.value)) if kv else "missing" for kv in (before, after)]
        yield f"Binary value {name} differs: {sizes[0]} at {from_rev}, {sizes[1]} at {to_rev}"
        return
    yield f"--- {name}\trevision {from_rev}" if before is not None else "--- /dev/null"
    yield f"+++ {name}\trevision {to_rev}" if after is not None else "+++ /dev/null"
    if before and after and old == new and before.value != after.value:
        yield "\\ Only the line endings differ"
    for hunk in hunks(old, new):
        yield hunk.header
        yield from (sign + line for sign, line in hunk.lines)


# -- undelete


@ctl_command(
    "undelete",
    arguments="<key>",
    help="Store deleted keys again with their last value. Works until the deletion is compacted.",
)
@Switch.option("--prefix", help="all deleted keys with this prefix")
@click.option(
    "--since-rev", type=UNSIGNED, default=0, help="only keys deleted at this revision or later"
)
@LEASED
@Switch.option("--yes", "-y", help="don't ask")
def undelete(
    settings: CtlSettings,
    arguments: tuple[str, ...],
    prefix: bool,
    since_rev: int,
    leased: Leased,
    yes: bool,
) -> None:
    expect_count(arguments, 1, "undelete needs one key")
    connection = Connection(settings)
    # The deleted values are from the revision before, so a compaction of that one matters too.
    events, compacted = read_changes(
        connection, arguments, is_prefix=prefix, start=max(since_rev - 1, 1)
    )
    newest = {event.kv.key: event for event in events if event.kv.mod_revision >= since_rev}
    lost = [
        event for event in newest.values() if event.type == DELETE and event.HasField("prev_kv")
    ]
    if not lost:
        reason = f"; deletions up to revision {compacted} are compacted" if compacted else ""
        raise CommandFailed(f"no deleted key found{reason}")
    if prefix and compacted:
        click.echo(f"Warning: deletions up to revision {compacted} are compacted", err=True)
    old = ((event.kv.key, event.prev_kv.value, event.prev_kv.lease, 0) for event in lost)
    changes = restoring_changes(connection, old, leased)
    if not changes:
        raise CommandFailed("nothing was restored, because the deleted keys had leases")
    for change in changes:
        print(f"{one_line(change.key)}  {_summary(change.value or b'')}")
    if prefix and not yes and not click.confirm(f"Restore {len(changes)} keys?", default=True):
        return
    restored = write_guarded(connection, changes)
    if restored < len(changes):
        raise CommandFailed(
            f"restored {restored} of {len(changes)} keys, then stopped because one exists again. "
            "Nothing was overwritten; run undelete again for the rest"
        )
    print(f"restored {restored} {'key' if restored == 1 else 'keys'}")
