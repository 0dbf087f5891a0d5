"""Commands that present keys as folders and files.

- `kvctl tree` prints the keys as a tree of folders.
- `kvctl export` writes keys and values to a YAML or NDJSON file.
- `kvctl import` stores the keys of such a file in the cluster.
"""

from __future__ import annotations

import os
import sys
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import nullcontext
from itertools import islice
from typing import IO

import click

from kvserver.admin.batches import Leased
from kvserver.admin.values.key_files import (
    FORMATS,
    KeyFileEntry,
    KeyFileError,
    encode_entry,
    read_entries,
)
from kvserver.client import Get
from kvserver.client.key_ranges import prefix_range
from kvserver.proto import kv_pb2
from kvserver.tools.cli.arguments import (
    EXIT_BAD_INPUT,
    UNSIGNED,
    CommandFailed,
    Switch,
    bad_arguments,
    expect_count,
    os_reason,
)
from kvserver.tools.cli.output import write_lines
from kvserver.tools.cli.private_files import atomic_write
from kvserver.tools.cli.terminal import one_line
from kvserver.tools.kvctl.authors import revision_at
from kvserver.tools.kvctl.backup import backup_options, check_backup_options, keys_in_backup
from kvserver.tools.kvctl.connection import Connection, CtlSettings, ctl_command
from kvserver.tools.kvctl.ranges import (
    LEASED_OPTION,
    all_keys,
    require_writable,
    restoring_changes,
    write_if_unmodified,
)

KEYS_PER_READ = 100
"""How many keys of an imported file are compared with the cluster in one request."""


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
    if len(arguments) > 1:
        bad_arguments("tree takes at most one prefix")
    if not separator:
        bad_arguments("--separator can't be empty")
    prefix = os.fsencode(arguments[0]) if arguments else b""
    kvs = all_keys(Connection(settings), prefix, keys_only=True)
    top = Folder()
    for kv in kvs:
        top.add(kv.key.removeprefix(prefix).split(os.fsencode(separator)), depth)
    write_lines([prefix or b"(all keys)", *top.lines(os.fsencode(separator))])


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
        # Use a stack, because a key may have too many levels for recursion.
        stack = [("", deque(self.children.items()))]
        while stack:
            indent, rest = stack.pop()
            if not rest:
                continue
            name, child = rest.popleft()
            keys_below = child.count - 1 if child.is_key else child.count
            label = name
            if keys_below:
                label += separator + f"  {keys_below}".encode()
            yield f"{indent}{'├── ' if rest else '└── '}{one_line(label)}"
            stack.append((indent, rest))
            stack.append((indent + ("│   " if rest else "    "), deque(child.children.items())))


# -- export


@ctl_command(
    "export",
    arguments="<prefix>",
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
    expect_count(arguments, 1, "export needs one prefix; use '' for all keys")
    prefix = os.fsencode(arguments[0])
    check_backup_options(backup_url, timeline)
    file_format = file_format or _format_of_file(output)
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
    except OSError as error:
        raise CommandFailed(f"{output}: {os_reason(error)}") from None
    print(f"{count} {'key' if count == 1 else 'keys'} written to {output}")


def _format_of_file(name: str) -> str:
    return "yaml" if name.endswith((".yaml", ".yml")) else "ndjson"


def _write(kvs: Iterable[kv_pb2.KeyValue], file_format: str, file: IO[bytes]) -> int:
    count = 0
    for kv in kvs:
        file.write(encode_entry(kv, file_format))
        count += 1
    return count


# -- import


@ctl_command(
    "import",
    arguments="[<file>]",
    help="Store the keys of an exported file, or of standard input, after a preview. Keys that "
    "aren't in the file stay as they are.",
)
@click.option(
    "--format",
    "file_format",
    type=click.Choice(FORMATS),
    help="the file format (default: from the file name)",
)
@LEASED_OPTION
@Switch.option("--only-new", help="store only the keys that don't exist, and change no other key")
@Switch.option("--dry-run", help="only print the preview")
@Switch.option("--yes", "-y", help="don't ask for confirmation")
def import_keys(
    settings: CtlSettings,
    arguments: tuple[str, ...],
    file_format: str | None,
    leased: Leased,
    only_new: bool,
    dry_run: bool,
    yes: bool,
) -> None:
    if len(arguments) > 1:
        bad_arguments("import takes at most one file")
    name = arguments[0] if arguments else "-"
    file_format = file_format or _format_of_file(name)
    if name == "-" and not yes and not dry_run:
        bad_arguments("import from standard input needs --yes or --dry-run")
    connection = Connection(settings)
    try:
        with nullcontext(sys.stdin.buffer) if name == "-" else open(name, "rb") as file:
            entries = read_entries(file, file_format)
            differing = _differing_entries(connection, entries, only_new=only_new)
            changes = restoring_changes(connection, differing, leased)
    except KeyFileError as error:
        raise CommandFailed(f"{name}: {error}", EXIT_BAD_INPUT) from None
    except OSError as error:
        raise CommandFailed(f"{name}: {os_reason(error)}") from None
    # `base` is the key's current mod_revision, or 0 if the key doesn't exist.
    new_count = sum(1 for change in changes if not change.base)
    if name != "-" or dry_run:
        write_lines(("~ " if change.base else "+ ") + one_line(change.key) for change in changes)
    print(f"{new_count} new, {len(changes) - new_count} changed")
    require_writable(connection, changes)
    if dry_run or not changes:
        return
    if not yes and not click.confirm("Store these keys?", default=True):
        return
    stored = write_if_unmodified(connection, changes)
    if stored < len(changes):
        raise CommandFailed(
            f"{stored} of {len(changes)} keys stored; then another client changed one of the "
            "remaining keys. Run the import again to store them"
        )
    print(f"{stored} {'key' if stored == 1 else 'keys'} stored")


def _differing_entries(
    connection: Connection, entries: Iterable[KeyFileEntry], *, only_new: bool
) -> Iterator[tuple[bytes, bytes, int, int]]:
    """Yield (key, value, lease, current mod_revision) for each entry whose key is missing in the
    cluster or has another value. Print a warning for each key that now has a different lease.
    With `only_new`, existing keys are skipped."""
    entries = iter(entries)
    while group := list(islice(entries, KEYS_PER_READ)):
        response = connection.client.txn(then=[Get(entry.key) for entry in group])
        for entry, operation in zip(group, response.responses, strict=True):
            kvs = operation.response_range.kvs
            if not kvs:
                yield entry.key, entry.value, entry.lease, 0
                continue
            if only_new:
                continue
            current = kvs[0]
            if current.lease not in (0, entry.lease):
                result = "" if entry.lease else ", and is deleted when the lease ends"
                print(f"! {one_line(entry.key)} now has the lease {current.lease:x}{result}")
            if current.value != entry.value:
                yield entry.key, entry.value, entry.lease, current.mod_revision
