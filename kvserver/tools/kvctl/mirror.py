"""`kvctl make-mirror`: copies keys to another cluster and keeps them up to date.

It first copies all keys as of one revision. Then it watches the source cluster, and repeats each
later change at the destination (spec/tools.md §2.6).
"""

from __future__ import annotations

import os
import threading
from collections.abc import Iterable, Sequence
from copy import copy
from itertools import groupby
from typing import Any

import click

from kvserver.admin.batches import Change, batched
from kvserver.client.key_ranges import prefix_range
from kvserver.client.resumable_watch import Events, Gap, ResumableWatch
from kvserver.client.waiting import SECONDS_MAX
from kvserver.client.watch_stream import COMPACTED
from kvserver.proto import kv_pb2, rpc_pb2
from kvserver.tools.cli.arguments import INTEGER, CommandFailed, Switch, bad_arguments
from kvserver.tools.kvctl.connection import (
    Connection,
    CtlSettings,
    credentials,
    ctl_command,
)
from kvserver.tools.kvctl.ranges import all_keys

PRINT_COUNT_INTERVAL_SECONDS = 30.0


@ctl_command(
    "make-mirror",
    arguments="<destination>",
    count_error="make-mirror takes one destination argument",
    help="Copy the keys to another cluster, and then keep copying their changes.",
)
@click.option("--prefix", default="", help="copy only keys with this prefix")
@click.option(
    "--rev",
    type=INTEGER,
    default=0,
    help="skip the initial copy, and copy the changes from this revision on",
)
@click.option(
    "--dest-prefix", default="", help="replace --prefix with this prefix at the destination"
)
@Switch.option("--no-dest-prefix", help="remove --prefix from the keys at the destination")
@click.option(
    "--max-txn-ops",
    type=INTEGER,
    default=128,
    help="the maximum number of changes per transaction (default 128)",
)
@click.option("--dest-user", default="", help="the user at the destination, as NAME[:PASSWORD]")
@click.option("--dest-password", default="", help="the password of --dest-user")
@click.option(
    "--dest-cacert", default="", help="PEM file with the certificates to trust at the destination"
)
@click.option(
    "--dest-cert", default="", help="PEM file with the client's certificate for the destination"
)
@click.option("--dest-key", default="", help="PEM file with the key of --dest-cert")
@Switch.option(
    "--dest-insecure-transport",
    default=True,
    help="don't use TLS unless the destination begins with https:// (default true)",
)
def make_mirror(
    settings: CtlSettings,
    arguments: tuple[str, ...],
    prefix: str,
    rev: int,
    dest_prefix: str,
    no_dest_prefix: bool,
    max_txn_ops: int,
    **destination: Any,
) -> None:
    if no_dest_prefix and dest_prefix:
        bad_arguments(
            "`--dest-prefix` and `--no-dest-prefix` cannot be set at the same time, choose one"
        )
    settings.command_timeout = SECONDS_MAX
    # The destination's settings start as a copy of the source's. `destination` holds the --dest-*
    # connection flags: --dest-user replaces --user, and so on.
    target = copy(settings)
    for name, value in destination.items():
        setattr(target, name.removeprefix("dest_"), value)
    user, password = credentials(target.user, target.password, "Destination Password")
    target.user = user or ""
    target.password = password or ""
    target.endpoints = arguments
    # Reset the other settings that apply only to the source. `given` names the flags that were set.
    target.given = set()
    target.auth_jwt_token = target.discovery_srv = ""
    target.insecure_skip_tls_verify = False
    mirror = Mirror(
        Connection(settings, warns_if_unreachable=True),
        Connection(target, warns_if_unreachable=True),
        os.fsencode(prefix),
        b"" if no_dest_prefix else os.fsencode(dest_prefix or prefix),
        max_txn_ops,
    )
    threading.Thread(target=mirror.print_count, daemon=True).start()
    if rev > 0:
        mirror.copy_changes(rev)
    else:
        copied_revision = mirror.copy_keys()
        mirror.copy_changes(copied_revision + 1)


class Mirror:
    """Copies keys and changes from one cluster to another. Leases are not copied."""

    def __init__(
        self,
        source: Connection,
        target: Connection,
        prefix: bytes,
        target_prefix: bytes,
        changes_max: int,
    ) -> None:
        self._source = source
        self._target = target
        self._prefix = prefix
        self._keys = prefix_range(prefix)
        self._target_prefix = target_prefix
        self._changes_max = max(changes_max, 1)
        self._count = 0

    def print_count(self) -> None:
        """Print the number of copied changes periodically."""
        while True:
            threading.Event().wait(PRINT_COUNT_INTERVAL_SECONDS)
            print(self._count, flush=True)

    def copy_keys(self) -> int:
        """Copy all keys as of one revision, and return that revision."""
        revision = self._source.client.revision(self._keys.start, self._keys.end)
        kvs = all_keys(self._source, self._prefix, revision)
        self._write((kv.key, kv.value) for kv in kvs)
        return revision

    def copy_changes(self, revision: int) -> None:
        """Copy every change from `revision` on to the destination cluster. Raises CallFailed if a
        call fails, and CommandFailed if uncopied changes were compacted."""
        request = rpc_pb2.WatchCreateRequest(key=self._keys.start, range_end=self._keys.end)
        for item in ResumableWatch(self._source.client.transport, request, start=revision):
            if isinstance(item, Gap):
                raise CommandFailed(f"etcdserver: mvcc: {COMPACTED}")
            if isinstance(item, Events):
                self._copy_events(item.events)

    def _copy_events(self, events: Sequence[kv_pb2.Event]) -> None:
        """Write the events of each revision in one transaction, or in several if there are too
        many."""
        for _, group in groupby(events, lambda event: event.kv.mod_revision):
            self._write(
                (event.kv.key, event.kv.value if event.type == kv_pb2.Event.PUT else None)
                for event in group
            )

    def _write(self, values: Iterable[tuple[bytes, bytes | None]]) -> None:
        """Write keys to the destination unconditionally. A value of None deletes the key."""
        changes = (
            Change(self._target_prefix + key.removeprefix(self._prefix), 0, value)
            for key, value in values
        )
        for batch in batched(changes, self._changes_max):
            self._target.client.txn(then=[change.operation for change in batch])
            self._count += len(batch)
