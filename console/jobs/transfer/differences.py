"""The differences that a comparison has found, stored in a file with one change per line.

The pages of a comparison and the job that copies read the same file, so the job writes exactly what
was shown. A selection is a bit mask: bit `n` is set if the difference in line `n` is selected.
"""

from __future__ import annotations

import json
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import compress, islice

from console.jobs.transfer.import_file import Source
from kvserver.admin.batches import Change


@contextmanager
def recording(source: Source) -> Iterator[Callable[[Change], object]]:
    """Yield a function that stores a difference. It does nothing for an uploaded file."""
    if not source.is_copy:
        yield lambda change: None
        return
    source.differences_path.touch(mode=0o600)
    with source.differences_path.open("w") as file:
        yield lambda change: file.write(_encode(change) + "\n")


def between(source: Source, start: int, stop: int) -> list[Change]:
    with source.differences_path.open() as file:
        return [_decode(line) for line in islice(file, start, stop)]


def selected(source: Source, selection: int) -> Iterator[Change]:
    with source.differences_path.open() as file:
        yield from map(_decode, compress(file, map(int, reversed(f"{selection:b}"))))


def _encode(change: Change) -> str:
    value = None if change.value is None else b64encode(change.value).decode()
    return json.dumps([b64encode(change.key).decode(), change.base, value, change.keeps_lease])


def _decode(line: str) -> Change:
    key, base, value, keeps_lease = json.loads(line)
    value = None if value is None else b64decode(value)
    return Change(b64decode(key), base, value, keeps_lease=keeps_lease)
