"""`kvutl kubernetes`, which shows the Kubernetes objects in a database file or snapshot.

The file stores each version of a key under its encoded revision (the *revision key*), not under the
key's name. Finding an object therefore needs a scan of all versions.
"""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Any

import click

from kvserver.admin.kubernetes_objects.resources import ETCD_PREFIX
from kvserver.proto import kv_pb2
from kvserver.storage.backend.tables import KEY
from kvserver.storage.mvcc.revision import is_tombstone, main_of
from kvserver.tools.cli.arguments import (
    UNSIGNED,
    CommandFailed,
    Group,
    Switch,
    bad_arguments,
)
from kvserver.tools.cli.kubernetes import (
    decode_command,
    decode_object,
    encode_command,
    format_object,
    get_command_options,
    print_objects,
    print_sizes,
)
from kvserver.tools.cli.output import write_lines
from kvserver.tools.cli.printing import aligned, human_size
from kvserver.tools.kvutl.database import Database, open_database
from kvserver.tools.kvutl.maintenance import check_revision, hash_history

FILE = "<data-dir|file>"
REVISION = click.option(
    "--revision", "-r", type=UNSIGNED, default=0, help="read the state at this revision"
)


kubernetes = Group("kubernetes", help="Read the objects that Kubernetes has stored in a file.")


def versions(database: Database, revision: int = 0) -> Iterator[tuple[bytes, kv_pb2.KeyValue]]:
    """Yield every stored version of every key up to `revision` (0: no limit), newest first. Each
    item is (the encoded revision under which the version is stored, its `KeyValue`)."""
    check_revision(database, revision)
    for revision_key, record in database.newest_first(KEY):
        if not revision or main_of(revision_key) <= revision:
            yield revision_key, kv_pb2.KeyValue.FromString(record)


class FileKeys:
    """The keys of a database at one revision."""

    def __init__(self, database: Database, revision: int = 0) -> None:
        """Read the file once and keep the names of the keys, but not their values."""
        self._database = database
        self._revision_keys: dict[bytes, bytes] = {}
        self.history_bytes: defaultdict[bytes, int] = defaultdict(int)
        """The size of all versions of each key."""
        for revision_key, kv in versions(database, revision):
            self._revision_keys.setdefault(kv.key, revision_key)
            self.history_bytes[kv.key] += len(kv.key) + len(kv.value)

    def read(self, key: bytes, *, is_prefix: bool) -> Iterable[kv_pb2.KeyValue]:
        names = [key]
        if is_prefix:
            names = [name for name in self._revision_keys if name.startswith(key)]
        for name in sorted(names):
            revision_key = self._revision_keys.get(name)
            if revision_key is not None and not is_tombstone(revision_key):
                record = self._database.get(KEY, revision_key)
                assert record is not None
                yield kv_pb2.KeyValue.FromString(record)


@kubernetes.command(
    "get",
    arguments=f"{FILE} <type> [<name>...]",
    help="Print objects as `kubectl get` does.",
)
@get_command_options
@REVISION
def get(arguments: tuple[str, ...], revision: int, **options: Any) -> None:
    with open_database(arguments[0]) as database:
        print_objects(FileKeys(database, revision).read, arguments[1:], **options)


@kubernetes.command(
    "extract",
    arguments=FILE,
    help="Print the object of a key, or the keys with a prefix. Older versions can be read until "
    "they are compacted.",
)
@click.option("--key", "-k", default="", help="print the object stored at this key")
@click.option("--keys-by-prefix", default="", help="list the keys with this prefix")
@REVISION
@click.option("--version", "-v", type=UNSIGNED, default=0, help="print this version of the key")
@Switch.option("--list-versions", help="list the versions of the key")
@Switch.option("--print-key", help="print the key before the object")
@Switch.option("--raw", help="print the value as it is stored")
@click.option("--output", "-o", "form", type=click.Choice(("yaml", "json")), default="yaml")
def extract(
    arguments: tuple[str, ...],
    key: str,
    keys_by_prefix: str,
    revision: int,
    version: int,
    list_versions: bool,
    print_key: bool,
    raw: bool,
    form: str,
) -> None:
    [path] = arguments
    if bool(key) == bool(keys_by_prefix):
        bad_arguments("extract needs either --key or --keys-by-prefix")
    name = key.encode()
    with open_database(path) as database:
        if keys_by_prefix:
            kvs = FileKeys(database, revision).read(keys_by_prefix.encode(), is_prefix=True)
            write_lines(kv.key for kv in kvs)
            return
        key_versions = [kv for revision_key, kv in versions(database, revision) if kv.key == name]
    if list_versions:
        rows = [
            (str(kv.version or "deleted"), str(kv.mod_revision), human_size(len(kv.value)))
            for kv in key_versions
        ]
        write_lines(aligned(["VERSION", "REVISION", "SIZE"], rows))
        return
    if version:
        key_versions = [kv for kv in key_versions if kv.version == version]
    if not key_versions or not key_versions[0].version:
        missing = f"version {version} of {key}" if version else key
        raise CommandFailed(f"{missing} was not found")
    if print_key:
        write_lines([name])
    value = key_versions[0].value
    if raw:
        sys.stdout.buffer.write(value)
    else:
        write_lines([format_object(decode_object(value, key), form).removesuffix("\n")])


@kubernetes.command(
    "analyze",
    arguments=f"{FILE} [<prefix>]",
    help="Print how many objects there are of each kind, and their sizes.",
)
@REVISION
def analyze(arguments: tuple[str, ...], revision: int) -> None:
    path = arguments[0]
    prefix = arguments[1] if len(arguments) > 1 else f"{ETCD_PREFIX}/"
    with open_database(path) as database:
        keys = FileKeys(database, revision)
        print_sizes(keys.read(prefix.encode(), is_prefix=True), keys.history_bytes)


@kubernetes.command(
    "checksum",
    arguments=FILE,
    help="Print a hash of the keys' history, to compare members at the same revision. "
    "`kvctl endpoint hashkv` prints the same hash.",
)
@REVISION
def checksum(arguments: tuple[str, ...], revision: int) -> None:
    with open_database(arguments[0]) as database:
        result = hash_history(database, revision)
    print(f"checksum: {result.hash}")
    print(f"compact-revision: {result.compact_revision}")
    print(f"revision: {result.revision}")


kubernetes.add_command(decode_command)
kubernetes.add_command(encode_command)
