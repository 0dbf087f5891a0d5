"""Commands that read earlier revisions of keys.

- `kvctl history` lists the changes of a key or range.
- `kvctl diff` compares the keys under a prefix at two revisions.
- `kvctl undelete` stores deleted keys again.
"""

from __future__ import annotations

import gc
import os
import shlex
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import cache, partial

import click

from kvserver.admin.batches import Change, Leased
from kvserver.admin.history.changes import paired
from kvserver.client import CallFailed
from kvserver.client.key_ranges import prefix_range
from kvserver.proto import kv_pb2
from kvserver.storage.backend.record_size import stored_bytes
from kvserver.tools.cli.arguments import (
    UNSIGNED,
    CommandFailed,
    Switch,
    bad_arguments,
)
from kvserver.tools.cli.output import Output, write_lines
from kvserver.tools.cli.printing import human_size, quoted
from kvserver.tools.cli.terminal import one_line
from kvserver.tools.kvctl.applying import repeated_command
from kvserver.tools.kvctl.authors import revision_at
from kvserver.tools.kvctl.backup import (
    BACKUP_OPTION,
    TIMELINE_OPTION,
    backup_options,
    check_backup_options,
    keys_in_backup,
)
from kvserver.tools.kvctl.connection import Connection, CtlSettings, ctl_command
from kvserver.tools.kvctl.guarded_writes import write_if_unmodified
from kvserver.tools.kvctl.history.past_changes import ALL_OPTION, BACKUP_ADVICE, PastChanges
from kvserver.tools.kvctl.history.value_text import (
    SHOW_SECRETS_OPTION,
    change_summary,
    changed_lines,
    size_text,
)
from kvserver.tools.kvctl.keys import key_range
from kvserver.tools.kvctl.ranges import (
    LEASED_OPTION,
    all_keys,
    require_writable,
    restoring_changes,
)

DELETE = kv_pb2.Event.DELETE


@contextmanager
def _rare_garbage_collection() -> Iterator[None]:
    """Parsing a large value creates thousands of objects without cycles. By default, Python would
    spend a third of a comparison on searching them for garbage."""
    thresholds = gc.get_threshold()
    gc.set_threshold(100_000)
    try:
        yield
    finally:
        gc.set_threshold(*thresholds)


@ctl_command(
    "history",
    arguments="<key> [<range_end>]",
    help="Print the changes of a key, newest first.",
)
@Switch.option("--prefix", help="all keys with this prefix")
@click.option("--limit", type=UNSIGNED, default=0, help="the maximum number of changes")
@ALL_OPTION
@BACKUP_OPTION
@TIMELINE_OPTION
@SHOW_SECRETS_OPTION
@_rare_garbage_collection()
def history(
    settings: CtlSettings,
    arguments: tuple[str, ...],
    prefix: bool,
    limit: int,
    is_all: bool,
    backup_url: str,
    timeline: int,
    show_secrets: bool,
) -> None:
    check_backup_options(backup_url, timeline)
    key, range_end = key_range(arguments, is_prefix=prefix)
    output = Output(settings.write_out)
    compacted = 0
    note = ""
    if backup_url:
        from kvserver.tools.kvctl.history.backup_changes import BackupChanges

        events = BackupChanges(backup_url, timeline, key, range_end).events(limit)
    else:
        past = PastChanges(Connection(settings).client, key, range_end, 1 if is_all else 0)
        events = past.read(limit)
        is_at_limit = limit > 0 and len(events) == limit
        if past.unread:
            note = past.unread_note.capitalize()
        elif past.compacted and not is_at_limit:
            compacted = past.compacted
            note = f"The changes up to revision {compacted} are compacted; {BACKUP_ADVICE}"
    data = list(map(_event_data, events)) if output.format == "json" else None
    output.show(_history_lines(events, compacted, show_secrets), data=data)
    if note:
        click.echo(note, err=True)


def _event_data(event: kv_pb2.Event) -> dict[str, object]:
    return {
        "revision": event.kv.mod_revision,
        "type": kv_pb2.Event.EventType.Name(event.type),
        "key": event.kv.key,
        "version": event.kv.version,
        "value": event.kv.value,
        "lease": event.kv.lease,
    }


def _history_lines(events: list[kv_pb2.Event], compacted: int, show_secrets: bool) -> Iterator[str]:
    width = len(str(events[0].kv.mod_revision)) if events else 0
    lines = []
    previous: dict[bytes, bytes] = {}
    for event in reversed(events):
        kv = event.kv
        description = "deleted"
        if event.type != DELETE:
            before = previous.get(kv.key, b"")
            summary = change_summary(kv.key, before, kv.value, show_secrets=show_secrets)
            description = f"version {kv.version}, {summary}"
        lines.append(f"{kv.mod_revision:{width}}  {one_line(kv.key)}  {description}")
        previous[kv.key] = kv.value
    yield from reversed(lines)
    if compacted:
        yield f"{compacted:{width}}  compacted; older changes are gone"


# -- diff


@ctl_command(
    "diff",
    arguments="<prefix>",
    missing_error="diff needs one prefix; use '' for all keys",
    help="Print what has changed under a prefix between two revisions.",
)
@click.option("--from-rev", type=UNSIGNED, default=0, help="the earlier revision")
@click.option("--to-rev", type=UNSIGNED, default=0, help="the later revision (default: now)")
@Switch.option("--raw", help="print whole lines, like diff -u, instead of fields and words")
@backup_options
@SHOW_SECRETS_OPTION
@_rare_garbage_collection()
def diff(
    settings: CtlSettings,
    arguments: tuple[str, ...],
    from_rev: int,
    to_rev: int,
    raw: bool,
    at: str,
    backup_url: str,
    timeline: int,
    show_secrets: bool,
) -> None:
    prefix = os.fsencode(arguments[0])
    check_backup_options(backup_url, timeline)
    if not (from_rev or at or timeline):
        bad_arguments("diff needs --from-rev, --at, or --backup with --timeline")
    keys = prefix_range(prefix)
    connect = cache(partial(Connection, settings))

    def read(at: str, revision: int, url: str) -> tuple[Iterator[kv_pb2.KeyValue], int]:
        if url:
            kvs, revision = keys_in_backup(url, keys, at, revision, timeline)
            return iter(kvs), revision
        revision = revision_at(settings, at, revision)
        revision = revision or connect().client.revision(keys.start, keys.end)
        return all_keys(connect(), prefix, revision), revision

    old, from_rev = read(at, from_rev, backup_url)
    new, later_rev = read("", to_rev, backup_url if to_rev else "")
    changed = (
        (key, before, after)
        for key, before, after in paired(old, new)
        if not (before and after and before.value == after.value)
    )
    output = Output(settings.write_out)
    if output.format == "json":
        data = [
            {"key": key, "before": before and before.value, "after": after and after.value}
            for key, before, after in changed
        ]
        output.show([], data=data)
        return
    output.show(
        line
        for key, before, after in changed
        for line in _diff_lines(
            key,
            before.value if before else None,
            after.value if after else None,
            (from_rev, later_rev),
            is_raw=raw,
            show_secrets=show_secrets,
        )
    )


def _diff_lines(
    key: bytes,
    before: bytes | None,
    after: bytes | None,
    revisions: tuple[int, int],
    *,
    is_raw: bool,
    show_secrets: bool,
) -> Iterator[str]:
    """Yield the lines of `kvctl diff` for one key."""
    name = quoted(key)[1:-1]
    from_rev, to_rev = revisions
    lines = changed_lines(key, before, after, is_raw=is_raw, show_secrets=show_secrets)
    if lines is None:
        sizes = f"{size_text(before)} at {from_rev}, {size_text(after)} at {to_rev}"
        yield f"Binary value {name} differs: {sizes}"
        return
    yield f"--- {name}\trevision {from_rev}" if before is not None else "--- /dev/null"
    yield f"+++ {name}\trevision {to_rev}" if after is not None else "+++ /dev/null"
    yield from lines


# -- undelete


@ctl_command(
    "undelete",
    arguments="<key>",
    help="Store deleted keys again with their last value. After a compaction, add --backup.",
)
@Switch.option("--prefix", help="all deleted keys with this prefix")
@click.option(
    "--since-rev", type=UNSIGNED, default=0, help="only keys deleted at this revision or later"
)
@ALL_OPTION
@BACKUP_OPTION
@TIMELINE_OPTION
@LEASED_OPTION
@SHOW_SECRETS_OPTION
@Switch.option("--yes", "-y", help="don't ask for confirmation")
def undelete(
    settings: CtlSettings,
    arguments: tuple[str, ...],
    prefix: bool,
    since_rev: int,
    is_all: bool,
    backup_url: str,
    timeline: int,
    leased: Leased,
    show_secrets: bool,
    yes: bool,
) -> None:
    check_backup_options(backup_url, timeline)
    connection = Connection(settings)
    key, range_end = key_range(arguments, is_prefix=prefix)
    stored = None
    searched_from = max(since_rev, 1)  # the cluster must have the revisions from here on
    if backup_url:
        from kvserver.tools.kvctl.history.backup_changes import BackupChanges

        # Open the backup first, so that it can't be ahead of what is read from the cluster.
        stored = BackupChanges(backup_url, timeline, key, range_end)
        searched_from = max(since_rev, stored.last_revision + 1)
    default_start = 1 if is_all else 0
    past = PastChanges(connection.client, key, range_end, since_rev or default_start)
    deletions = past.read(0 if prefix else 1, deletions_only=True)
    unsearched = max(past.compacted, past.unread)
    in_cluster = {event.kv.key: event for event in reversed(deletions)}
    # The cluster's deletions win whatever their revisions, which two histories can both use.
    last_deletions = (stored.last_deletions(since_rev) if stored else {}) | in_cluster
    existing = connection.client.range(key, range_end, keys_only=True)
    for kv in existing.kvs:
        last_deletions.pop(kv.key, None)
    restorable = [event for _, event in sorted(last_deletions.items()) if event.HasField("prev_kv")]
    unsearched_note = ""
    if past.unread >= searched_from:
        unsearched_note = past.unread_note
    elif past.compacted >= searched_from:
        advice = "the backup ends before that" if backup_url else BACKUP_ADVICE
        unsearched_note = f"deletions up to revision {past.compacted} are compacted; {advice}"
    if not restorable:
        text = "; ".join(filter(None, ["no deleted key found", unsearched_note]))
        if stored and (prefix or not existing.kvs):
            text += _gap_advice(stored.gaps(unsearched), arguments[0], prefix, backup_url, timeline)
        raise CommandFailed(text)
    if prefix and unsearched_note:
        click.echo(f"Warning: {unsearched_note}", err=True)
    # The 0 is the current mod revision of a deleted key.
    old = ((event.kv.key, event.prev_kv.value, event.prev_kv.lease, 0) for event in restorable)
    changes = restoring_changes(connection, old, leased)
    if not changes:
        raise CommandFailed("nothing was restored, because the deleted keys had leases")
    revisions = {change.key: last_deletions[change.key].kv.mod_revision for change in changes}
    from_cluster = {revision for name, revision in revisions.items() if name in in_cluster}
    uses_backup = not revisions.keys() <= in_cluster.keys()
    export_advice = "The backup keeps the deleted values. Free up space, and run undelete again"
    if from_cluster:
        export_advice = _export_advice(arguments[0], from_cluster, leased)
    _require_room(connection, changes, export_advice)
    for change in changes:
        summary = change_summary(change.key, b"", change.value or b"", show_secrets=show_secrets)
        write_lines([f"{one_line(change.key)}  {summary}"])
    require_writable(connection, changes)
    if uses_backup:
        click.echo(
            "Warning: values from the backup may be outdated, if it lacks later changes of these "
            "keys, or if the cluster was restored or created again since",
            err=True,
        )
        if not yes and not os.isatty(0):
            raise CommandFailed("nothing was restored. To restore these values anyway, add --yes")
    count = f"{len(changes)} {'key' if len(changes) == 1 else 'keys'}"
    needs_consent = (prefix or uses_backup) and not yes
    if needs_consent and not click.confirm(f"Restore {count}?", default=not uses_backup):
        return
    advice = f"To restore the others, run this command:\n  {repeated_command()}"
    if from_cluster:
        advice += f"\nIf that fails too, export the keys. {export_advice}"
    write_if_unmodified(connection, changes, lambda _: advice)
    print(f"restored {count}")


def _gap_advice(gaps: Sequence[range], key: str, is_prefix: bool, url: str, timeline: int) -> str:
    """Return a sentence that says how to read keys that were deleted during `gaps`, or ""."""
    if not gaps:
        return ""
    command = ["kvctl", "get", key, *(["--prefix"] if is_prefix else []), "--backup", url]
    if timeline:
        command += ["--timeline", str(timeline)]
    lines = "".join(f"\n  {shlex.join(command)} --rev {gap.start - 1}" for gap in gaps)
    return (
        ". The deletion may be among the missing changes. A snapshot may still have some of them, "
        f"so try the revisions in `kvctl backup list`. To read the state before them:{lines}"
    )


def _export_advice(prefix: str, deletion_revisions: set[int], leased: Leased) -> str:
    first = min(deletion_revisions)
    last = max(deletion_revisions)
    text = (
        "A compaction would erase the deleted values, so save them now: "
        f"`kvctl export --rev {first - 1} -o deleted.ndjson {shlex.quote(prefix)}`."
    )
    if last > first:
        text += (
            f" The deletions continued until revision {last}; keys that were written meanwhile "
            "need a later --rev."
        )
    option = "" if leased is Leased.SKIP else f" --leased {leased}"
    return f"{text} Then run `kvctl import --only-new{option} deleted.ndjson`"


def _require_room(connection: Connection, changes: Sequence[Change], advice: str) -> None:
    """Raise `CommandFailed` if a second copy of the deleted values exceeds the quota. A full
    database would have to be compacted, which erases the values that aren't restored yet."""
    try:
        status = connection.client.status()
    except CallFailed:
        return  # only root may be allowed to read the status
    needed_bytes = sum(stored_bytes(len(one.key) + len(one.value or b"")) for one in changes)
    room_bytes = max(status.dbSizeQuota - status.dbSizeInUse, 0)
    if status.dbSizeQuota > 0 and needed_bytes > room_bytes:
        raise CommandFailed(
            f"nothing was restored, because the keys need about {human_size(needed_bytes)}, and "
            f"only {human_size(room_bytes)} of the quota are free.\n{advice}"
        )
