"""Fuzzes the `kvutl` commands that read bbolt files, with malformed rows and damaged pages."""

from __future__ import annotations

from pathlib import Path

from tests.fuzz import files
from tests.fuzz.choices import Choices

COMMANDS = (
    *("snapshot status {file}", "snapshot verify {file}", "check {file}", "hashkv {file}"),
    *("snapshot restore {file} --data-dir {new}", "compact {file} --no-sync -o {new}"),
    *("buckets {file}", "stats {file}", "keys {file} {bucket}", "get {file} {bucket} role"),
    *("dump-db hash {file}", "dump-db scan-keys {file} 3"),
    *("dump-db iterate-bucket {file} {bucket} --decode",) * 4,
    *("kubernetes analyze {file}", "kubernetes checksum {file}"),
    "kubernetes extract {file} --key /registry/pods/a/b",
)


async def run(choose: Choices, directory: Path) -> None:
    tables, file = files.tables(choose), directory / "snapshot"
    file.write_bytes(files.with_digest(files.with_damaged_pages(choose, files.image(tables))))
    for number in choose.up_to(12):
        bucket = choose.one_of(list(tables)).decode()
        values = {"file": file, "new": directory / str(number), "bucket": bucket}
        files.kvutl(*(word.format(**values) for word in choose.one_of(COMMANDS).split()))
