"""`python -m bench.backup_checks`: the cost of reading a week's continuous backup back.

It writes a backup with the files of a cluster that never pauses: 1 kB of changes every two seconds,
an index object every minute, and a snapshot every six hours. It then checks everything once, and
prints this process's CPU time and the requests that S3 would get. The checks compare checksums and
unpack nothing, so the files have random content."""

from __future__ import annotations

import argparse
import hashlib
import io
import math
import os
import tempfile
import time
from collections import Counter
from pathlib import Path
from unittest.mock import patch

from bench.backup_log import Counting, Unsynced
from kvserver.backup import Checker, Target, format
from kvserver.backup.format import Changes, Head, IndexFile, Origin, Point, StoredSnapshot

SNAPSHOT_BYTES = 20_000_000


def write(target: Target, hours: int) -> None:
    origin = Origin(format.new_series(1, 1, 1), Point.at(1, 0))
    image = os.urandom(SNAPSHOT_BYTES)
    digest = hashlib.sha256(image).digest()
    last = 1 + hours * 1800
    for revision in range(1, last):
        second = 2 * (revision - 1)
        if second % (6 * 3600) == 0:
            size = len(image + digest)
            name = digest[: format.NAME_DIGEST_BYTES].hex()
            snapshot = StoredSnapshot(origin.series, revision, second, 1, revision, size, name)
            target.write(snapshot.name, io.BytesIO(image + digest))
        if second % 60 == 0:
            file = IndexFile(origin.series, revision + 30, revision + 1, second, second + 60)
            format.write_index(target, file, {}, image[:10_000])
        changes = Changes(image[:1000], [1000 * second], {})
        format.write_changes(target, origin.series, revision + 1, 0, changes)
    format.write_head(target, origin, Head(last, 3600 * hours, last))


def cpu_seconds_of_check(target: Target) -> float:
    before = time.process_time()
    with patch("kvserver.backup.checks.ROUND_SECONDS", math.inf):
        assert not Checker(target).check(), "the backup is damaged"
    return time.process_time() - before


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.backup_checks", description=__doc__)
    parser.add_argument("--hours", type=int, default=7 * 24)
    hours = parser.parse_args().hours
    with tempfile.TemporaryDirectory(prefix="keydeck-backup-checks-") as name:
        write(Unsynced(Path(name)), hours)
        target = Counting(Path(name))
        seconds = cpu_seconds_of_check(target)
    counts = Counter(target.requests)
    print(f"{seconds:.1f} s of CPU time, {counts['GET']:,} GET, {counts['LIST']:,} LIST")


if __name__ == "__main__":
    main()
