"""Commands that present keys as folders and files.

- `kvctl tree` prints the keys as a tree of folders.
- `kvctl export` writes keys and values to a YAML or NDJSON file.
"""

from __future__ import annotations

import os
import sys
from collections import deque
from collections.abc import Iterable, Iterator
from typing import IO

import click

from kvserver.admin.imports.key_files import (
    FORMATS,
    encode_end,
    encode_entry,
    encode_error,
    encode_start,
    format_of_file,
)
from kvserver.client import CallFailed
from kvserver.client.key_ranges import prefix_range
from kvserver.platform.private_files import atomic_write
from kvserver.proto import kv_pb2
from kvserver.tools.cli.arguments import (
    UNSIGNED,
    CommandFailed,
    bad_arguments,
    os_reason,
)
from kvserver.tools.cli.output import write_lines
from kvserver.tools.cli.terminal import one_line
from kvserver.tools.kvctl.authors import revision_at
from kvserver.tools.kvctl.backup import backup_options, check_backup_options, keys_in_backup
from kvserver.tools.kvctl.connection import Connection, CtlSettings, ctl_command, failure_text
from kvserver.tools.kvctl.ranges import (
    all_keys,
)

# -- tree


@ctl_command(
    "tree",
    arguments="[<prefix>]",
    help="Print the keys as folders, with the number of keys in each.",
)
@click.option("--depth", type=UNSIGNED, default=2, help="levels to print; 0 for all (default 2)")
@click.option(
    "--separator", default="/", help="the separator between the levels of a key (default /)"
)
def tree(settings: CtlSettings, arguments: tuple[str, ...], depth: int, separator: str) -> None:
    if not separator:
        bad_arguments("--separator can't be empty")
    prefix = os.fsencode(arguments[0]) if arguments else b""
    kvs = all_keys(Connection(settings), prefix, keys_only=True)
    top = Folder()
    for kv in kvs:
        top.add(kv.key.removeprefix(prefix).split(os.fsencode(separator)), depth)
    write_lines([prefix or b"(all keys)"])
    write_lines(top.lines(os.fsencode(separator)))


class Folder:
    """A node of the key tree; `count` is the number of keys in it and below it."""

    def __init__(self) -> None:
        self.count = 0
        self.children: dict[bytes, Folder] = {}
        self.is_key = False

    def add(self, parts: list[bytes], depth: int) -> None:
        """Add a key to the tree; `parts` are the key's path segments. Segments beyond `depth` get
        no node of their own. A `depth` of 0 means no limit."""
        folder = self
        for level, part in enumerate(parts):
            folder.count += 1
            if depth and level == depth:
                return
            folder = folder.children.setdefault(part, Folder())
        folder.count += 1
        folder.is_key = True

    def lines(self, separator: bytes) -> Iterator[str]:
        # Use a stack, because a key may have too many levels for recursion. The levels share one
        # indent, because an indent for each level would need quadratic memory.
        stack = [deque(self.children.items())]
        indent = ""
        while stack:
            rest = stack[-1]
            if not rest:
                stack.pop()
                indent = indent[: -len("│   ")]
                continue
            name, child = rest.popleft()
            keys_below = child.count - 1 if child.is_key else child.count
            label = name
            if keys_below:
                label += separator + f"  {keys_below}".encode()
            yield f"{indent}{'├── ' if rest else '└── '}{one_line(label)}"
            stack.append(deque(child.children.items()))
            indent += "│   " if rest else "    "


# -- export


@ctl_command(
    "export",
    arguments="<prefix>",
    missing_error="export needs one prefix; use '' for all keys",
    help="Write the keys with a prefix as text, which `kvctl import` and the console read.",
)
@click.option(
    "--format",
    "file_format",
    type=click.Choice(FORMATS),
    help="the file format (default: from the file name)",
)
@click.option(
    "--rev", type=UNSIGNED, default=0, help="export the keys as they were at this revision"
)
@backup_options
@click.option("--output", "-o", default="-", help="write to this file instead of standard output")
def export(
    settings: CtlSettings,
    arguments: tuple[str, ...],
    file_format: str,
    rev: int,
    at: str,
    backup_url: str,
    timeline: int,
    output: str,
) -> None:
    prefix = os.fsencode(arguments[0])
    check_backup_options(backup_url, timeline)
    file_format = file_format or format_of_file(output)
    kvs: Iterable[kv_pb2.KeyValue]
    if backup_url:
        kvs, _ = keys_in_backup(backup_url, prefix_range(prefix), at, rev, timeline)
    else:
        kvs = all_keys(Connection(settings), prefix, revision_at(settings, at, rev))
    if output == "-":
        _write(kvs, file_format, sys.stdout.buffer)
        return
    try:
        with atomic_write(output) as file:
            count = _write(kvs, file_format, file)
            if not count and os.path.isfile(output) and os.path.getsize(output):
                raise CommandFailed(
                    f"no key has the prefix '{one_line(prefix)}', so {output} was not replaced"
                )
    except OSError as error:
        raise CommandFailed(f"{output}: {os_reason(error)}") from None
    print(f"{count} {'key' if count == 1 else 'keys'} written to {output}")


def _write(kvs: Iterable[kv_pb2.KeyValue], file_format: str, file: IO[bytes]) -> int:
    """Write an export. If it fails midway, its last line says so, because the program that reads
    standard output can't tell otherwise."""
    count = 0
    pending: kv_pb2.KeyValue | None = None  # written when it is known whether another key follows
    file.write(encode_start(file_format))
    try:
        for kv in kvs:
            if pending is not None:
                file.write(encode_entry(pending, file_format, is_first=count == 1, has_more=True))
            pending = kv
            count += 1
    except BaseException as error:
        if pending is not None and not isinstance(error, OSError):
            file.write(encode_entry(pending, file_format, has_more=True))
            reason = failure_text(error) if isinstance(error, CallFailed) else "it was interrupted"
            file.write(encode_error(reason, file_format))
        raise
    if pending is not None:
        file.write(encode_entry(pending, file_format, is_first=count == 1))
    file.write(encode_end(file_format))
    return count
