"""`kvctl backup`, and the options with which other commands read from a continuous backup.

The package `kvserver.backup` defines the terms, such as period and timeline.

That package is imported inside the functions, so that other commands start faster.
"""

from __future__ import annotations

import logging
import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from dataclasses import replace
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, TypeVar

import click

from kvserver.client import Client
from kvserver.client.key_ranges import KeyRange
from kvserver.platform.clock import SystemClock, local
from kvserver.platform.durations import parse_long_duration
from kvserver.platform.private_files import atomic_write, unwinding_on_signals
from kvserver.platform.times import EXAMPLES, BadTime, format_age, parse_time
from kvserver.proto import kv_pb2
from kvserver.tools.cli.arguments import (
    UNSIGNED,
    CommandFailed,
    ParsedType,
    Switch,
    bad_arguments,
    os_reason,
)
from kvserver.tools.cli.output import Output
from kvserver.tools.cli.printing import human_size
from kvserver.tools.kvctl.connection import Connection, CtlGroup, CtlSettings, parse_id

if TYPE_CHECKING:
    from kvserver.backup import Catalog, Extent, Moment, Restored, Runner, Timeline

F = TypeVar("F", bound=Callable[..., Any])

LONG_DURATION = ParsedType("duration", parse_long_duration)


def refuse_empty(ctx: click.Context, option: click.Parameter, text: str) -> str:
    """Raise `CommandFailed` if an option is given with an empty value. Without this check, `--at
    "$TIME"` would select the newest state if $TIME isn't set."""
    source = ctx.get_parameter_source(str(option.name))
    if not text and source is click.core.ParameterSource.COMMANDLINE:
        bad_arguments(f"{option.opts[0]} is empty; give it a value, or omit the option")
    return text


AT_OPTION = click.option(
    "--at",
    default="",
    callback=refuse_empty,
    help=f"use the state at this time, such as {EXAMPLES}",
)
BACKUP_OPTION = click.option(
    "--backup",
    "backup_url",
    default="",
    callback=refuse_empty,
    metavar="URL",
    help="read from this continuous backup",
)
TIMELINE_OPTION = click.option(
    "--timeline",
    type=UNSIGNED,
    default=0,
    help="use this timeline of the backup; see `backup list`",
)

backup = CtlGroup(
    "backup",
    help="Back up continuously to a directory or an s3:// URL. `kvutl snapshot restore URL` "
    "restores any moment.",
)


def backup_options(command: F) -> F:
    """Add the options that make a command read a state from a backup."""
    return BACKUP_OPTION(AT_OPTION(TIMELINE_OPTION(command)))


def check_backup_options(url: str, timeline: int) -> None:
    if timeline and not url:
        bad_arguments("--timeline needs --backup")


def moment_options(command: F) -> F:
    """Add the options `--at`, `--rev` and `--timeline`, which select a state in a backup."""
    rev = click.option("--rev", type=UNSIGNED, default=0, help="use the state at this revision")
    return AT_OPTION(rev(TIMELINE_OPTION(command)))


def find_moment(url: str, at: str, revision: int, timeline: int) -> Moment:
    """Open the backup at `url`, and return its state at the time `at` or at `revision`.

    The default is the newest state. A `timeline` of 0 searches all timelines. Raises
    `CommandFailed` for invalid options, and `BackupError` if the backup can't provide that
    state."""
    from kvserver.backup import open_target, read_catalog

    return moment_in(read_catalog(open_target(url)), at, revision, timeline)


def moment_in(catalog: Catalog, at: str, revision: int, timeline: int) -> Moment:
    """Return the moment of a backup at the time `at` or at `revision`.

    If neither is given, or `at` is "now", return the newest moment. A `timeline` of 0 searches all
    timelines. Raises `CommandFailed` for invalid options, and `NotRestorable` if the backup doesn't
    have the moment or the user must choose a timeline."""
    from kvserver.backup import NotRestorable, SeveralTimelines, describe_timeline

    if at and revision:
        bad_arguments("choose a time or a revision, not both")
    now = datetime.now(UTC)
    try:
        requested_time = parse_time(at, now, None) if at else now
    except BadTime as error:
        bad_arguments(str(error))
    time = None if requested_time == now else requested_time.timestamp()
    if timeline:
        catalog = catalog.of_timeline(timeline)
    try:
        moment = catalog.find(time=time, revision=revision)
        # `candidates` has one period for each timeline that the user can choose. All but the first
        # need --timeline, because they may follow a loss of data.
        later_timelines = [period.timeline for period in catalog.candidates[1:]]
        if moment.period.timeline in later_timelines:
            raise SeveralTimelines("the backup has", catalog.candidates)
        return moment
    except SeveralTimelines as error:
        timelines = [describe_timeline(catalog, period.timeline) for period in error.periods]
        raise NotRestorable(
            "\n".join([f"{error.summary}:", *_timeline_choice_lines(timelines)])
        ) from None


def _timeline_choice_lines(timelines: list[Timeline]) -> list[str]:
    return [
        *(f"  {timeline}" for timeline in timelines),
        # The last line must make sense alone, because the Kubernetes operator shows only that line
        # in the status of an EtcdRestore.
        "The backup has several timelines: choose one with --timeline NUMBER, or delete the others "
        "with `kvctl backup delete URL NUMBER`.",
    ]


def restore_report(moment: Moment, restored: Restored) -> list[str]:
    """Describe a restored state for the user: its time, number of keys, size and warnings."""
    from kvserver.backup import time_text

    local_time = local(moment.time).astimezone()
    age = SystemClock().wall() - moment.time
    when = time_text(moment.time)
    if local_time.utcoffset():
        when = f"{local_time:%Y-%m-%d %H:%M:%S %z} ({when})"
    content = f"{_count_text(restored.keys, 'key')}, {human_size(restored.size_bytes)}"
    notes = [f"Warning: {note}" for note in restored.notes]
    return [f"It is the state of {when}, {_age_text(age)}: {content}.", *notes]


def _age_text(seconds: float) -> str:
    direction = "ago" if seconds > -2 else "in the future"
    return f"{format_age(abs(seconds))} {direction}"


def _count_text(number: int, noun: str) -> str:
    return f"{number} {noun}{'' if number == 1 else 's'}"


def keys_in_backup(
    url: str, keys: KeyRange, at: str, revision: int, timeline: int
) -> tuple[list[kv_pb2.KeyValue], int]:
    """Read a key range from the backup at `url`, as it was at the time `at` or at `revision`.

    Return the key-value pairs in key order, and the revision that was read. Raises `CommandFailed`
    for invalid options, and `BackupError` if the backup can't provide that state."""
    from kvserver.backup import read_keys

    moment = find_moment(url, at, revision, timeline)
    for note in moment.notes:
        print(f"Warning: {note}", file=sys.stderr)
    return read_keys(moment, keys), moment.revision


@backup.command(
    "init",
    arguments="<url>",
    help="Prepare a directory or an s3:// URL for a new backup. Run this once, before the first "
    "`backup run`.",
)
def init(settings: CtlSettings, arguments: tuple[str, ...]) -> None:
    from kvserver.backup import init_backup, open_target

    target = open_target(arguments[0])
    # This fails, so that `init && run` can't become a start script, which would begin a new backup
    # whenever the disk isn't mounted.
    if not init_backup(target):
        raise CommandFailed(f"{target.url} is already initialized: use `kvctl backup run`")
    print(f"Initialized the backup in {target.url}")


@backup.command("run", arguments="<url>", help="Store snapshots and every change, until stopped.")
@click.option(
    "--snapshot-every",
    type=LONG_DURATION,
    default=6 * 3600.0,
    help="the time between snapshots (default 6h)",
)
@click.option(
    "--keep",
    type=LONG_DURATION,
    default=7 * 86400.0,
    help="how long old states can be restored (default 7d; 0: forever)",
)
@click.option(
    "--listen-metrics", default="", metavar="HOST:PORT", help="serve /metrics at this address"
)
@click.option(
    "--restored-from",
    default="",
    metavar="ID",
    help="continue the backup of the cluster with this ID, which a restore has replaced",
)
def run(
    settings: CtlSettings,
    arguments: tuple[str, ...],
    snapshot_every: float,
    keep: float,
    listen_metrics: str,
    restored_from: str,
) -> None:
    from kvserver.backup import Policy, Retention, Runner, Source, open_target
    from kvserver.platform.memory import return_freed_memory

    if snapshot_every < 1 or keep < 0:
        bad_arguments("--snapshot-every must be at least 1s, and --keep can't be negative")
    target = open_target(arguments[0])
    old_id = parse_id(restored_from or "0", "--restored-from needs a hexadecimal cluster ID")
    policy = Policy(snapshot_every, Retention(keep), restored_from=old_id)
    with Connection(settings).client as signed_in:  # wrong credentials fail here
        # The runner compares the cluster's ID with the backup's, and gives better advice.
        client = Client(
            replace(signed_in.config, follows_any_cluster=True, user_agent="keydeck-backup")
        )
    runner = Runner(Source(client), target, policy)
    if listen_metrics:
        _serve_metrics(runner, listen_metrics)
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    _stop_on_signals(runner)
    return_freed_memory()
    runner.run()


def _stop_on_signals(runner: Runner) -> None:
    def stop(number: int, _frame: object) -> None:
        signal.signal(number, signal.SIG_DFL)  # a second signal ends the process at once
        # Use a thread, because the interrupted code may hold the lock that `runner.stop` needs.
        threading.Thread(target=log_and_stop, args=(signal.Signals(number).name,)).start()

    def log_and_stop(name: str) -> None:
        logging.getLogger(__name__).info("received %s; stopping the backup", name)
        runner.stop()

    signal.signal(signal.SIGINT, stop)
    signal.signal(signal.SIGTERM, stop)


def _serve_metrics(runner: Runner, address: str) -> None:
    from prometheus_client import CollectorRegistry, Gauge, start_http_server

    host, _, port = address.rpartition(":")
    if not (host and port.isdecimal() and 0 < int(port) < 65536):
        bad_arguments("--listen-metrics needs HOST:PORT, such as 127.0.0.1:2382")
    registry = CollectorRegistry()
    progress = runner.progress

    def gauge(name: str, text: str, read: Callable[[], float]) -> None:
        Gauge(f"keydeck_backup_{name}", text, registry=registry).set_function(read)

    gauge("lag_seconds", "The age of the newest restorable time.", lambda: progress.lag_seconds)
    gauge("snapshot_timestamp_seconds", "The last snapshot's time.", lambda: progress.snapshot_time)
    gauge("gaps", "The number of gaps since the start.", lambda: progress.gaps)
    gauge(
        "timelines",
        "The number of timelines. If there are several, a restore needs --timeline.",
        lambda: progress.timelines,
    )
    gauge("failing", "1 while the backup is retrying after an error.", lambda: bool(progress.error))
    try:
        start_http_server(int(port), host.strip("[]"), registry)
    except OSError as error:
        raise CommandFailed(f"can't listen on {address}: {os_reason(error)}") from None


@backup.command("list", arguments="<url>", help="Print the periods that can be restored.")
def list_periods(settings: CtlSettings, arguments: tuple[str, ...]) -> None:
    from kvserver.backup import (
        coverage_of,
        describe_timeline,
        listed_problems,
        open_target,
        read_catalog,
    )

    catalog = read_catalog(open_target(arguments[0]))
    catalog.newest()  # fails if there is no backup
    coverage = coverage_of(catalog, lists_all=True)
    age = SystemClock().wall() - coverage.until
    rows = _distinct_rows([_row(extent) for extent in coverage.restorable])
    lines = list(_period_lines(catalog, rows))
    if coverage.lost_text:
        lines.append(coverage.lost_text)
    if coverage.damage:
        lines.append(f"The newest state can't be fully restored, because {coverage.damage}.")
    timelines = []
    if len(catalog.candidates) > 1:
        timelines = [describe_timeline(catalog, period.timeline) for period in catalog.candidates]
        lines += [
            "A restore needs a choice between these timelines:",
            *_timeline_choice_lines(timelines),
        ]
    elif not coverage.damage:
        lines.append(f"The newest restorable time was {_age_text(age)}.")
    problems = list(dict.fromkeys([*listed_problems(catalog), *map(str, coverage.losses)]))
    data = {
        "lagSeconds": abs(age),
        "periods": rows,
        "problems": problems,
        "choices": [_choice_data(timeline) for timeline in timelines],
    }
    lines += [f"Warning: {problem}" for problem in problems]
    Output(settings.write_out).show(lines, data=data)


def _choice_data(timeline: Timeline) -> dict[str, Any]:
    return {
        "timeline": timeline.number,
        "reason": timeline.reason,
        "start": timeline.start,
        "end": timeline.end,
        "lastRevision": timeline.last_revision,
        "keys": timeline.keys,
    }


def _distinct_rows(rows: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Leave out each row for which a later row has all its snapshots."""
    distinct = []
    for index, row in enumerate(rows):
        later_rows = rows[index + 1 :]
        if not any(_covers(later, row) for later in later_rows):
            distinct.append(row)
    return distinct


def _covers(row: dict[str, Any], other: dict[str, Any]) -> bool:
    """Whether `row` has all snapshots of `other`. This happens if two `backup run` processes record
    the same changes."""
    return set(other["snapshots"]) <= set(row["snapshots"])


def _row(extent: Extent) -> dict[str, Any]:
    period = extent.period
    snapshots = [
        snapshot
        for snapshot in period.snapshots
        if extent.first_revision <= snapshot.revision <= extent.last_revision
    ]
    return {
        "clusterID": f"{period.cluster_id:x}",
        "timeline": period.timeline,
        "start": extent.start,
        "end": extent.end,
        "gaps": extent.gaps,
        "firstRevision": extent.first_revision,
        "lastRevision": extent.last_revision,
        "snapshots": [snapshot.name for snapshot in snapshots],
        "snapshotBytes": sum(snapshot.size_bytes for snapshot in snapshots),
    }


def _period_lines(catalog: Catalog, rows: list[dict[str, Any]]) -> Iterator[str]:
    from kvserver.backup import time_text

    def time_range_line(start: float, end: float, text: str) -> str:
        return f"{time_text(start)} to {time_text(end)}  {text}"

    newest = catalog.newest().timeline
    has_older_timeline = len(catalog.candidates) > 1 or catalog.periods[0].timeline != newest
    for previous_row, row in zip([None, *rows], rows, strict=False):
        timeline = row["timeline"]
        begins_timeline = not previous_row or previous_row["timeline"] != timeline
        if has_older_timeline and begins_timeline:
            note = "" if timeline == newest else ", which has ended"
            yield f"Timeline {timeline}{note}:"
        elif previous_row and previous_row["end"] < row["start"]:
            yield time_range_line(previous_row["end"], row["start"], "gap")
        revisions = f"revisions {row['firstRevision']} to {row['lastRevision']}"
        snapshots = _count_text(len(row["snapshots"]), "snapshot")
        text = f"{revisions}, {snapshots} ({human_size(row['snapshotBytes'])})"
        yield time_range_line(row["start"], row["end"], text)
        for start, end in row["gaps"]:
            yield "  except " + time_range_line(start, end, "gap: restore with --rev, not --at")


@backup.command(
    "verify",
    arguments="<url>",
    help="Test a backup by restoring it to a temporary directory. The default is the newest state.",
)
@moment_options
@Switch.option("--all", "reads_all", help="also check every file of the backup")
@click.option(
    "--max-age", type=LONG_DURATION, default=0.0, help="fail if the newest state is older than this"
)
def verify(
    settings: CtlSettings,
    arguments: tuple[str, ...],
    at: str,
    rev: int,
    timeline: int,
    reads_all: bool,
    max_age: float,
) -> None:
    from kvserver.backup import (
        check_newest_snapshots,
        find_problems,
        open_target,
        read_catalog,
        time_text,
    )
    from kvserver.backup import verify as verify_moment

    catalog = read_catalog(open_target(arguments[0]))
    end = catalog.newest().end
    age = SystemClock().wall() - end
    if max_age and abs(age) > max_age:
        raise CommandFailed(
            f"the backup is out of date: it ends at {time_text(end)}, {_age_text(age)}"
        )
    problems = list(find_problems(catalog)) if reads_all else []
    if problems:
        raise CommandFailed("\n".join(problems))
    moment = find_moment(arguments[0], at, rev, timeline)
    if not (at or rev):
        check_newest_snapshots(catalog.of_timeline(timeline) if timeline else catalog)
        if problem := moment.period.users_problem(SystemClock().wall()):
            raise CommandFailed(
                f"the backup is incomplete: {problem}. If the backup has ended, add `--rev "
                f"{moment.revision}` to check its keys, and to see when the users were last known"
            )
    with unwinding_on_signals():
        restored = verify_moment(moment)
    data = {
        "revision": moment.revision,
        "time": moment.time,
        "keys": restored.keys,
        "sizeBytes": restored.size_bytes,
        "warnings": restored.notes,
    }
    lines = [f"Restored revision {moment.revision}", *restore_report(moment, restored)]
    Output("json" if settings.write_out == "json" else "simple").show(lines, data=data)


@backup.command(
    "download",
    arguments="<url> <file>",
    help="Save a backup as a snapshot file for kvutl or etcdutl. The default is the newest state.",
)
@moment_options
def download(
    settings: CtlSettings, arguments: tuple[str, ...], at: str, rev: int, timeline: int
) -> None:
    from kvserver.backup import write_snapshot

    url, path = arguments
    moment = find_moment(url, at, rev, timeline)
    try:
        with atomic_write(path) as file:
            restored = write_snapshot(moment, file)
    except OSError as error:
        raise CommandFailed(f"could not write {path} ({os_reason(error)})") from None
    print(
        f"Revision {moment.revision} saved at {path}", *restore_report(moment, restored), sep="\n"
    )


@backup.command(
    "delete",
    arguments="<url> <timeline>",
    help="Delete a timeline that has ended. `backup list` shows its number.",
)
@Switch.option("--yes", "-y", help="don't ask for confirmation")
def delete(settings: CtlSettings, arguments: tuple[str, ...], yes: bool) -> None:
    from kvserver.backup import check_deletable, delete_timeline, open_target, read_catalog

    if not arguments[1].isdecimal():
        bad_arguments("backup delete needs a URL or directory, and the number of a timeline")
    catalog = read_catalog(open_target(arguments[0]))
    timeline = int(arguments[1])
    check_deletable(catalog, timeline, SystemClock().wall())
    print(*_deletion_lines(catalog, timeline), sep="\n")
    if not yes and not os.isatty(0):
        raise CommandFailed("nothing was deleted: add --yes to confirm")
    if not yes and not click.confirm(f"Delete timeline {timeline} permanently?", default=False):
        raise CommandFailed("nothing was deleted")
    delete_timeline(catalog.target, timeline, SystemClock().wall())
    print(f"Timeline {timeline} deleted")


def _deletion_lines(catalog: Catalog, timeline: int) -> Iterator[str]:
    from kvserver.backup import describe_timeline

    restorable = {period.timeline for period in catalog.periods}
    yield "To be deleted:"
    yield f"  {describe_timeline(catalog, timeline)}"
    yield "To be kept:"
    for other in sorted(restorable - {timeline}):
        yield f"  {describe_timeline(catalog, other)}"
