"""`python -m bench.backup_log`: the cost of reading past changes from a continuous backup.

It writes a backup of 20 writes a second to 10,000 keys, each over a new connection. The oldest
snapshot has a day of history, and the last 50 seconds aren't indexed yet. It then measures the CPU
time of kvctl and of the console's pages in a directory, and counts the requests that kvctl would
send to S3. The exit status is 1 if an action takes longer than its limit.

To save time, the same hour repeats, and the files of changes that no action reads are sparse."""

from __future__ import annotations

import argparse
import hashlib
import io
import os
import random
import resource
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import astuple, replace
from pathlib import Path
from typing import BinaryIO
from unittest.mock import patch

from bench.clusters import running_cluster
from kvserver.backup import format, index
from kvserver.backup.catalog import Series
from kvserver.backup.format import Changes, ChangesFile, Head, Origin, Point, StoredSnapshot
from kvserver.backup.target import Directory
from kvserver.proto import changes_pb2, kv_pb2, rpc_pb2
from kvserver.storage.bbolt.tables import BUCKETS
from kvserver.storage.bbolt.writer import ImageWriter
from kvserver.storage.mvcc.revision import revision_key
from tests.console.support.admin_session import AdminSession
from tests.console.support.serving import console_for
from tests.support.members.servers import KEYDECK, PROGRAMS, cpu_seconds
from tests.tools.cli.calling import call

RATE = 20
FILE_REVISIONS = 2 * RATE
MINUTE_FILES = 30
MINUTE_REVISIONS = 60 * RATE
UNINDEXED_FILES = 25
KEYS = [
    b"/services/team-%02d/instance-%05d/config" % (number % 50, number) for number in range(10_000)
]
KEY = KEYS[0]
"""It changes seven times an hour, like the average key."""
S3_PAGE_NAMES = 1000
PAGE_SECONDS_MAX = 1.0


class Unsynced(Directory):
    def write(self, name: str, file: BinaryIO) -> None:
        Path(self.url, name).parent.mkdir(parents=True, exist_ok=True)
        Path(self.url, name).write_bytes(file.read())


class Counting(Directory):
    """Counts the requests that a bucket would get."""

    def __init__(self, root: Path) -> None:
        super().__init__(root)
        self.requests: list[str] = []

    def list(self, folder: str, after: str = "") -> Iterator[tuple[str, int]]:
        self.requests.append("LIST")
        for count, entry in enumerate(super().list(folder, after)):
            if count and count % S3_PAGE_NAMES == 0:
                self.requests.append("LIST")
            yield entry

    def chunks(self, name: str) -> Iterator[bytes]:
        self.requests.append("GET")
        return super().chunks(name)


class Writer:
    """Writes a backup of `minutes`, whose snapshot has the history of `snapshot_minutes`."""

    def __init__(self, directory: Path, minutes: int, snapshot_minutes: int) -> None:
        rng = random.Random(0)
        self._hour = rng.choices(KEYS[1:], k=60 * MINUTE_REVISIONS)
        for position in rng.sample(range(len(self._hour)), 7):
            self._hour[position] = KEY
        self._target = Unsynced(directory)
        self._minutes = minutes
        self._base = 1 + snapshot_minutes * MINUTE_REVISIONS
        self._start = int(time.time()) - 60 * (minutes + 1)
        origin = Origin(format.new_series(1, 1, 1), Point.at(self._base, self._start))
        last = self._base + minutes * MINUTE_REVISIONS + UNINDEXED_FILES * FILE_REVISIONS
        self._origin = origin
        self._series = Series(origin.series, origin, Head(last, self._time(last), last), ())

    def write(self) -> None:
        self._write_snapshot()
        hour: list[index.Index] = []
        for minute in range(self._minutes):
            first = self._base + 1 + minute * MINUTE_REVISIONS
            is_read = minute < 60 or minute >= self._minutes - 120
            files = [self._write_file(first, number, is_read) for number in range(MINUTE_FILES)]
            if minute < 60:
                [built] = index.build(self._target, self._series, files)
                hour.append(built.with_authors(_authors(built.revisions)))
            content = replace(
                hour[minute % 60],
                files=[[*astuple(file)[1:]] for file in files],
                times=[self._time(first + offset) for offset in range(MINUTE_REVISIONS)],
                earliest=self._time(first),
                latest=self._time(first + MINUTE_REVISIONS - 1),
            )
            index.write(self._target, content.file, content)
        for number in range(UNINDEXED_FILES):
            self._write_file(self._base + 1 + self._minutes * MINUTE_REVISIONS, number, True)
        format.write_head(self._target, self._origin, self._series.head)

    def _time(self, revision: int) -> int:
        return self._start + (revision - self._base) // RATE

    def _key(self, revision: int) -> bytes:
        return self._hour[(revision - self._base - 1) % len(self._hour)]

    def _kv(self, revision: int) -> kv_pb2.KeyValue:
        value = b'{"host": "db-%d.internal", "port": 5432, "release": %d}' % (
            revision % 7,
            revision,
        )
        key = self._key(revision)
        return kv_pb2.KeyValue(
            key=key, value=value, create_revision=1, mod_revision=revision, version=revision
        )

    def _write_file(self, minute_first: int, number: int, is_read: bool) -> ChangesFile:
        first = minute_first + number * FILE_REVISIONS
        revisions = range(first, first + FILE_REVISIONS)
        position = (first - self._base - 1) % len(self._hour)
        series = self._series.name
        if is_read or KEY in self._hour[position : position + FILE_REVISIONS]:
            response = rpc_pb2.WatchResponse(events=[{"kv": self._kv(one)} for one in revisions])
            times_ms = [1000 * self._time(one) for one in revisions]
            changes = Changes(response.SerializeToString(), times_ms, {})
            return format.write_changes(self._target, series, first, 0, changes)
        file = ChangesFile(series, revisions[-1], first, 1000 * self._time(first), 0, 1000)
        with open(f"{self._target.url}/{file.name}", "wb", buffering=0) as sparse:
            sparse.truncate(file.size_bytes)
        return file

    def _write_snapshot(self) -> None:
        writer = ImageWriter()
        for bucket in BUCKETS:
            writer.begin(bucket.encode())
            for first in range(2, self._base + 1, MINUTE_REVISIONS) if bucket == "key" else ():
                revisions = range(first, first + MINUTE_REVISIONS)
                writer.add(
                    [(revision_key(n, 0), self._kv(n).SerializeToString()) for n in revisions]
                )
            writer.end()
        metas = writer.finish()
        data = metas + writer.take()[len(metas) :]
        digest = hashlib.sha256(data).digest()
        size = len(data) + len(digest)
        name = digest[: format.NAME_DIGEST_BYTES].hex()
        snapshot = StoredSnapshot(self._series.name, 0, self._start, 1, self._base, size, name)
        self._target.write(snapshot.name, io.BytesIO(data + digest))


def _authors(revisions: range) -> index.Authors:
    rng = random.Random(revisions.start)
    return index.Authors(
        {
            revision: changes_pb2.Author(
                revision=revision,
                user=f"team-{rng.randrange(50)}",
                address=f"10.0.0.{rng.randrange(200)}:{rng.randrange(32768, 61000)}",
                request="Put",
            )
            for revision in revisions
        }
    )


def _children_seconds() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def report_commands(backup: Path, minutes: int) -> bool:
    """Print the cost of each command, and return whether all are within their limits."""
    commands = [
        (["log"], 1.0),
        (["log", f"--until={minutes // 2}m"], 1.0),
        (["blame", KEY.decode()], 5.0),
        (["history", KEY.decode()], 5.0),
    ]
    is_quick = True
    print("| kvctl | changes | CPU time | GET | LIST |\n|---|---:|---:|---:|---:|")
    for command, seconds_max in commands:
        arguments = [*command, f"--backup={backup}"]
        before = _children_seconds()
        output = subprocess.run([PROGRAMS / "kvctl", *arguments], capture_output=True, check=True)
        seconds = _children_seconds() - before
        target = Counting(backup)
        with patch("kvserver.tools.kvctl.history.backup_changes.open_target", return_value=target):
            call(*arguments)
        counts = Counter(target.requests)
        cells = f"{len(output.stdout.splitlines()):,} | {seconds:.2f} s | {counts['GET']:,}"
        print(f"| {' '.join(command)} | {cells} | {counts['LIST']} |", flush=True)
        is_quick &= seconds < seconds_max
    return is_quick


def report_pages(backup: Path, directory: Path) -> bool:
    """Print the cost of the console's pages, and return whether all are within the limit."""
    queries = ["", f"key={KEY.decode()}", "prefix=/nothing/", "author=nobody", "text=nothing"]
    is_quick = True
    print("\n| console | rows | CPU time |\n|---|---:|---:|")
    with (
        patch.dict(os.environ, KEYDECK_BACKUP_URL=str(backup)),
        running_cluster(KEYDECK, directory / "member", 1, has_tls=False) as cluster,
        console_for(cluster.members, directory) as console,
        AdminSession(console) as session,
    ):
        session.page("/history/backup")  # compiles the templates
        stat = Path(f"/proc/{console.console_pid()}/stat")
        for query in queries:
            before = cpu_seconds(stat)
            rows = session.page(f"/history/backup?{query}").count('class="change-title"')
            seconds = cpu_seconds(stat) - before
            print(f"| /history/backup?{query} | {rows} | {seconds:.2f} s |", flush=True)
            is_quick &= seconds < PAGE_SECONDS_MAX
    return is_quick


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.backup_log", description=__doc__)
    parser.add_argument("--hours", type=int, default=7 * 24)
    parser.add_argument("--snapshot-hours", type=int, default=24)
    options = parser.parse_args(argv)
    with tempfile.TemporaryDirectory(prefix="keydeck-backup-log-") as name:
        backup = Path(name, "backup")
        Writer(backup, 60 * options.hours, 60 * options.snapshot_hours).write()
        results = [report_commands(backup, 60 * options.hours), report_pages(backup, Path(name))]
    return int(not all(results))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
