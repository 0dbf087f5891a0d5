"""`kvutl buckets`, `keys`, `get`, `stats` and `compact`: low-level access to a database file.

They replace the commands of the `bbolt` tool (spec/tools.md §4.4). A *bucket* is a table of the
database, such as `key`, `lease` or `meta`. `compact` removes free pages, not old revisions.
"""

from __future__ import annotations

import os

import click

from kvserver.platform import system
from kvserver.platform.private_files import create_private
from kvserver.storage.bbolt.writer import ImageWriter
from kvserver.storage.filesystem import RealFileSystem
from kvserver.tools.cli.arguments import (
    CommandFailed,
    Switch,
    bad_arguments,
    os_reason,
)
from kvserver.tools.cli.output import write_lines
from kvserver.tools.cli.printing import quoted, unquoted
from kvserver.tools.kvutl.database import BboltDatabase, LmdbDatabase, database_path, open_database
from kvserver.tools.kvutl.options import utl_command
from kvserver.tools.kvutl.owner import refuse_unsafe_links

FORMATS = ("ascii-encoded", "hex", "bytes", "redacted")


def format_bytes(data: bytes, form: str) -> bytes:
    if form == "bytes":
        return data
    if form == "redacted":
        return f"<redacted len:{len(data)}>".encode()
    return data.hex().encode() if form == "hex" else quoted(data)[1:-1].encode()


@utl_command("buckets", arguments="<data-dir|file>", help="Print the buckets.")
def buckets(arguments: tuple[str, ...]) -> None:
    with open_database(arguments[0]) as database:
        write_lines(database.buckets())


@utl_command("keys", arguments="<data-dir|file> <bucket>", help="Print the keys of a bucket.")
@click.option("--format", "form", type=click.Choice(FORMATS), default="ascii-encoded")
def keys(arguments: tuple[str, ...], form: str) -> None:
    path, bucket = arguments
    with open_database(path) as database:
        for pairs in database.items(bucket):
            write_lines(format_bytes(key, form) for key, _ in pairs)


@utl_command(
    "get",
    arguments="<data-dir|file> <bucket> <key>",
    help="Print a value of a bucket. Keys are given as `keys` prints them.",
)
@click.option(
    "--parse-format", type=click.Choice(("ascii-encoded", "hex")), default="ascii-encoded"
)
@click.option("--format", "form", type=click.Choice(FORMATS), default="ascii-encoded")
def get(arguments: tuple[str, ...], parse_format: str, form: str) -> None:
    path, bucket, name = arguments
    try:
        key = bytes.fromhex(name) if parse_format == "hex" else unquoted(f'"{name}"')
    except ValueError as error:
        bad_arguments(f"the key {name} is not hexadecimal" if parse_format == "hex" else str(error))
    with open_database(path) as database:
        value = database.get(bucket, key)
    if value is None:
        raise CommandFailed(f"key not found for key: {quoted(key)}")
    write_lines([format_bytes(value, form)])


@utl_command(
    "stats",
    arguments="<data-dir|file>",
    help="Print the sizes of all buckets.",
)
def stats(arguments: tuple[str, ...]) -> None:
    with open_database(arguments[0]) as database:
        rows = []
        entries = 0
        pages = 0
        for bucket in database.buckets():
            sizes = [
                len(key) + len(value) for part in database.items(bucket) for key, value in part
            ]
            tree = database.stats(bucket)
            rows.append((bucket, len(sizes), *tree, sum(sizes)))
            entries += len(sizes)
            pages += tree.branch_pages + tree.leaf_pages + tree.overflow_pages
        print(f"{database.format} database with pages of {database.page_bytes} bytes")
    for row in [("bucket", "entries", "depth", "branches", "leaves", "overflow", "bytes"), *rows]:
        print("{:16}{:>10}{:>7}{:>10}{:>8}{:>10}{:>14}".format(*row))
    print(f"{entries} entries in {pages} pages")


@utl_command(
    "compact",
    arguments="<data-dir|file>",
    help="Write a copy of a database without its free space.",
)
@click.option("--output", "-o", required=True, help="the file to write, which must not exist yet")
@Switch.option("--no-sync", help="don't wait until the copy is on the disk")
def compact(arguments: tuple[str, ...], output: str, no_sync: bool) -> None:
    path = database_path(arguments[0])
    if os.path.lexists(output):
        raise CommandFailed(f"{output} exists already: choose another output path")
    refuse_unsafe_links(output)
    write_compact_copy(path, output, is_synced=not no_sync)
    before = os.path.getsize(path)
    after = os.path.getsize(output)
    print(f"{before} -> {after} bytes (gain={before / after:.2f}x)")


def write_compact_copy(path: str, output: str, *, is_synced: bool) -> None:
    """Copy the database at `path` to the file `output`, in the same format but without free pages.

    With `is_synced`, wait until the copy is on disk. Raises `CommandFailed` if `path` isn't a
    database, or `output` can't be created."""
    with open_database(path) as database:
        try:
            descriptor = create_private(output)
        except OSError as error:
            raise CommandFailed(f"{output}: {os_reason(error)}") from None
        try:
            if isinstance(database, LmdbDatabase):
                database.reader.copy(descriptor)
            elif isinstance(database, BboltDatabase):
                _write_image(database, descriptor)
            if is_synced:
                system.sync(descriptor)
        except BaseException:
            os.unlink(output)
            raise
        finally:
            os.close(descriptor)


def _write_image(database: BboltDatabase, descriptor: int) -> None:
    fs = RealFileSystem()
    writer = ImageWriter(database.page_bytes)
    offset = 0
    for bucket in database.buckets():
        writer.begin(bucket.encode())
        for pairs in database.items(bucket):
            writer.add(pairs)
            pages = writer.take()
            fs.write(descriptor, pages, offset, sync=False)
            offset += len(pages)
        writer.end()
    meta_pages = writer.finish()
    fs.write(descriptor, writer.take(), offset, sync=False)
    fs.write(descriptor, meta_pages, 0, sync=False)
