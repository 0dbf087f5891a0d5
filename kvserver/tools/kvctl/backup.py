"""`kvctl backup`, and reading from a backup for other commands.

`kvserver.backup` is imported only where it is used, so that it doesn't delay other commands."""

from __future__ import annotations

import logging
import signal
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, TypeVar

import click

from kvserver.client.key_ranges import KeyRange
from kvserver.platform.clock import SystemClock
from kvserver.platform.memory import return_freed_memory
from kvserver.proto import kv_pb2
from kvserver.tools.cli.arguments import (
    DURATION,
    INTEGER,
    CommandFailed,
    Switch,
    bad_arguments,
    expect_count,
    os_reason,
)
from kvserver.tools.cli.output import Output
from kvserver.tools.cli.printing import human_size
from kvserver.tools.cli.private_files import atomic_write
from kvserver.tools.kvctl.connection import Connection, CtlGroup, CtlSettings
from kvserver.tools.kvctl.revision_at import AT, TIME_AND_REVISION, time_argument

if TYPE_CHECKING:
    from kvserver.backup import Moment, Period, Runner

F = TypeVar("F", bound=Callable[..., Any])

FROM_BACKUP = click.option(
    "--backup", "backup_url", default="", metavar="URL", help="read from this continuous backup"
)

backup = CtlGroup(
    "backup",
    help="Back up continuously to a directory, or to an s3://, gs:// or az:// URL. `kvutl snapshot "
    "restore URL` restores any moment.",
)


def moment_options(command: F) -> F:
    """Add the options that choose a moment of a backup."""
    rev = click.option("--rev", type=INTEGER, default=0, help="the state at this revision")
    return AT(rev(command))


def find_moment(url: str, at: str, revision: int) -> Moment:
    """Return the moment of a backup at the time `at` or at `revision`; by default, the newest."""
    from kvserver.backup import open_target, read_catalog

    if at and revision:
        bad_arguments(TIME_AND_REVISION)
    time = time_argument(at).timestamp() if at else None
    catalog = read_catalog(open_target(url))
    if not (at or revision):
        catalog.check_order(SystemClock.wall())
    return catalog.find(time=time, revision=revision)


def keys_in_backup(
    url: str, keys: KeyRange, at: str, revision: int
) -> tuple[list[kv_pb2.KeyValue], int]:
    """Return the sorted keys of a range at a moment of a backup, and the moment's revision."""
    from kvserver.backup import read_keys

    moment = find_moment(url, at, revision)
    return read_keys(moment, keys), moment.revision


@backup.command("run", arguments="<url>", help="Store snapshots and every change, until stopped.")
@click.option(
    "--snapshot-every", type=DURATION, default=6 * 3600.0, help="between snapshots (default 6h)"
)
@click.option(
    "--keep",
    type=DURATION,
    default=168 * 3600.0,
    help="how far back moments stay restorable (default 168h; 0: forever)",
)
@click.option("--listen-metrics", default="", metavar="HOST:PORT", help="serve /metrics there")
def run(
    settings: CtlSettings,
    arguments: tuple[str, ...],
    snapshot_every: float,
    keep: float,
    listen_metrics: str,
) -> None:
    from kvserver.backup import Policy, Retention, Runner, open_target

    expect_count(arguments, 1, "backup run needs one URL or directory")
    if snapshot_every < 1 or keep < 0:
        bad_arguments("--snapshot-every must be at least 1s, and --keep can't be negative")
    target = open_target(arguments[0])
    runner = Runner(Connection(settings).client, target, Policy(snapshot_every, Retention(keep)))
    if listen_metrics:
        _serve_metrics(runner, listen_metrics)
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s")
    _stop_on_signals(runner)
    return_freed_memory()
    runner.run()


def _stop_on_signals(runner: Runner) -> None:
    def stop(number: int, _frame: object) -> None:
        signal.signal(number, signal.SIG_DFL)  # a second one ends the process at once
        # In a thread, because the interrupted code may hold the lock that `stop` needs.
        threading.Thread(target=runner.stop).start()

    signal.signal(signal.SIGPIPE, signal.SIG_IGN)
    signal.signal(signal.SIGINT, stop)
    signal.signal(signal.SIGTERM, stop)


def _serve_metrics(runner: Runner, address: str) -> None:
    from prometheus_client import CollectorRegistry, Gauge, start_http_server

    host, _, port = address.rpartition(":")
    if not (host and port.isdecimal() and 0 < int(port) < 65536):
        bad_arguments("--listen-metrics needs HOST:PORT, such as 127.0.0.1:2382")
    registry = CollectorRegistry()

    def gauge(name: str, text: str, read: Callable[[], float]) -> None:
        Gauge(f"keydeck_backup_{name}", text, registry=registry).set_function(read)

    gauge("lag_seconds", "The age of the newest restorable time.", lambda: runner.lag_seconds)
    gauge("snapshot_timestamp_seconds", "The last snapshot's time.", lambda: runner.snapshot_time)
    gauge("gaps", "The number of gaps since the start.", lambda: runner.gaps)
    gauge("failing", "1 while something fails and is retried.", lambda: bool(runner.error))
    try:
        start_http_server(int(port), host.strip("[]"), registry)
    except OSError as error:
        raise CommandFailed(f"can't listen on {address}: {os_reason(error)}") from None


@backup.command("list", arguments="<url>", help="Print the periods that can be restored.")
def list_periods(settings: CtlSettings, arguments: tuple[str, ...]) -> None:
    from kvserver.backup import open_target, read_catalog, time_text

    expect_count(arguments, 1, "backup list needs one URL or directory")
    catalog = read_catalog(open_target(arguments[0]))
    lag = catalog.lag_seconds(SystemClock.wall())
    if lag is None:
        raise CommandFailed(f"there is no backup in {catalog.target.url}")
    lines, end = [], catalog.periods[0].start
    for period in catalog.periods:
        if period.start > end:
            lines.append(f"{time_text(end)} to {time_text(period.start)}  gap")
        lines.append(f"{time_text(period.start)} to {time_text(period.end)}  {_summary(period)}")
        end = period.end
    lines.append(f"The newest restorable time was {lag:.0f} s ago.")
    data = {"lagSeconds": lag, "periods": [_period_data(period) for period in catalog.periods]}
    Output(settings.write_out).show(lines, data=data)


def _summary(period: Period) -> str:
    count, size = len(period.snapshots), sum(found.size_bytes for found in period.snapshots)
    snapshots = f"{count} {'snapshot' if count == 1 else 'snapshots'} ({human_size(size)})"
    text = f"revisions {period.first_revision} to {period.last_revision}, {snapshots}"
    return f"{text}; {period.problem}" if period.problem else text


def _period_data(period: Period) -> dict[str, object]:
    return {
        "clusterID": f"{period.cluster_id:x}",
        "start": period.start,
        "end": period.end,
        "firstRevision": period.first_revision,
        "lastRevision": period.last_revision,
        "snapshots": [snapshot.name for snapshot in period.snapshots],
        "problem": period.problem,
    }


@backup.command(
    "verify",
    arguments="<url>",
    help="Restore a moment, by default the newest, to a temporary directory.",
)
@moment_options
@Switch.option("--all", "reads_all", help="also check every object of all periods")
def verify(
    settings: CtlSettings, arguments: tuple[str, ...], at: str, rev: int, reads_all: bool
) -> None:
    from kvserver.backup import find_problems, open_target, read_catalog
    from kvserver.backup import verify as verify_moment

    expect_count(arguments, 1, "backup verify needs one URL or directory")
    if reads_all and (problems := list(find_problems(read_catalog(open_target(arguments[0]))))):
        raise CommandFailed("\n".join(problems))
    moment = find_moment(arguments[0], at, rev)
    keys = verify_moment(moment).total_keys
    print(f"Restored revision {moment.revision} with {keys} {'key' if keys == 1 else 'keys'}")


@backup.command(
    "download",
    arguments="<url> <file>",
    help="Write a moment, by default the newest, as a snapshot file for kvutl or etcdutl.",
)
@moment_options
def download(settings: CtlSettings, arguments: tuple[str, ...], at: str, rev: int) -> None:
    from kvserver.backup import write_snapshot

    expect_count(arguments, 2, "backup download needs a URL or directory, and a file")
    moment, path = find_moment(arguments[0], at, rev), arguments[1]
    try:
        with atomic_write(path) as file:
            write_snapshot(moment, file)
    except OSError as error:
        raise CommandFailed(f"could not write {path} ({os_reason(error)})") from None
    print(f"Revision {moment.revision} saved at {path}")
