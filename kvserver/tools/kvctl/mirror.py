"""`kvctl make-mirror` (spec/tools.md §2.6)."""

from __future__ import annotations

import os
import threading
from collections.abc import Sequence

import click

from kvserver.client import Events, Gap, ResumableWatch
from kvserver.client.watch_stream import COMPACTED
from kvserver.proto import kv_pb2, rpc_pb2
from kvserver.tools.cli.arguments import INTEGER, CommandFailed, Switch, bad_arguments
from kvserver.tools.kvctl.connection import (
    Connection,
    CtlCommand,
    CtlSettings,
    credentials,
)
from kvserver.tools.kvctl.ranges import all_keys, in_parts, prefix_range

COUNT_SECONDS = 30.0


@click.command(
    "make-mirror",
    cls=CtlCommand,
    arguments="<destination>",
    help="Copy the keys to the cluster at another endpoint, then every later change.",
)
@click.option("--prefix", default="", help="copy only keys with this prefix")
@click.option(
    "--rev", type=INTEGER, default=0, help="copy no keys, only changes from this revision on"
)
@click.option("--dest-prefix", default="", help="replace --prefix with this one in the copies")
@Switch.option("--no-dest-prefix", help="remove --prefix from the copies' names")
@click.option(
    "--max-txn-ops", type=INTEGER, default=128, help="changes per transaction (default 128)"
)
@click.option("--dest-user", default="", help="NAME[:PASSWORD] at the destination")
@click.option("--dest-password", default="", help="the password of --dest-user")
@click.option("--dest-cacert", default="", help="PEM file with the certificates to trust there")
@click.option("--dest-cert", default="", help="PEM file with the client's certificate for there")
@click.option("--dest-key", default="", help="PEM file with the key of --dest-cert")
@Switch.option(
    "--dest-insecure-transport", default=True, help="no TLS without https:// (default true)"
)
def make_mirror(
    settings: CtlSettings,
    arguments: tuple[str, ...],
    prefix: str,
    rev: int,
    dest_prefix: str,
    no_dest_prefix: bool,
    max_txn_ops: int,
    dest_user: str,
    dest_password: str,
    dest_cacert: str,
    dest_cert: str,
    dest_key: str,
    dest_insecure_transport: bool,
) -> None:
    if len(arguments) != 1:
        bad_arguments("make-mirror takes one destination argument")
    if no_dest_prefix and dest_prefix:
        bad_arguments(
            "`--dest-prefix` and `--no-dest-prefix` cannot be set at the same time, choose one"
        )
    user, password = credentials(dest_user, dest_password, "Destination Password")
    target = CtlSettings()
    vars(target).update(vars(settings))
    vars(target).update(
        endpoints=arguments,
        user=user or "",
        password=password or "",
        cacert=dest_cacert,
        cert=dest_cert,
        key=dest_key,
        insecure_transport=dest_insecure_transport,
        auth_jwt_token="",
        discovery_srv="",
        given=set(),
    )
    mirror = Mirror(
        Connection(settings),
        Connection(target),
        os.fsencode(prefix),
        b"" if no_dest_prefix else os.fsencode(dest_prefix or prefix),
        max_txn_ops,
    )
    threading.Thread(target=mirror.print_count, daemon=True).start()
    mirror.copy_changes(rev or mirror.copy_keys() + 1)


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
        self._target_prefix = target_prefix
        self._changes_max = max(changes_max, 1)
        self._count = 0

    def print_count(self) -> None:
        """Print the number of copied changes now and then."""
        while True:
            threading.Event().wait(COUNT_SECONDS)
            print(self._count, flush=True)

    def copy_keys(self) -> int:
        """Copy all keys as they are at one revision, and return it."""
        revision = self._source.revision(*prefix_range(self._prefix))
        kvs = all_keys(self._source, self._prefix, revision)
        for part in in_parts(map(self._put, kvs), self._changes_max):
            self._commit(part)
        return revision

    def copy_changes(self, revision: int) -> None:
        """Copy every change from `revision` on. Raises CallFailed, and CommandFailed when changes
        were compacted before they could be copied."""
        key, range_end = prefix_range(self._prefix)
        request = rpc_pb2.WatchCreateRequest(key=key, range_end=range_end)
        for item in ResumableWatch(self._source.client, request, start=revision):
            if isinstance(item, Gap):
                raise CommandFailed(f"etcdserver: mvcc: {COMPACTED}")
            if isinstance(item, Events):
                self._copy_events(item.events)

    def _copy_events(self, events: Sequence[kv_pb2.Event]) -> None:
        """One transaction for the changes of each revision, unless they are too many."""
        by_revision: dict[int, list[rpc_pb2.RequestOp]] = {}
        for event in events:
            change = (
                self._put(event.kv)
                if event.type == kv_pb2.Event.PUT
                else rpc_pb2.RequestOp(
                    request_delete_range=rpc_pb2.DeleteRangeRequest(key=self._renamed(event.kv.key))
                )
            )
            by_revision.setdefault(event.kv.mod_revision, []).append(change)
        for changes in by_revision.values():
            for chunk in in_parts(changes, self._changes_max):
                self._commit(chunk)

    def _put(self, kv: kv_pb2.KeyValue) -> rpc_pb2.RequestOp:
        request = rpc_pb2.PutRequest(key=self._renamed(kv.key), value=kv.value)
        return rpc_pb2.RequestOp(request_put=request)

    def _renamed(self, key: bytes) -> bytes:
        return self._target_prefix + key.removeprefix(self._prefix)

    def _commit(self, changes: Sequence[rpc_pb2.RequestOp]) -> None:
        request = rpc_pb2.TxnRequest(success=changes)
        self._target.write(lambda stubs: stubs.kv.Txn, request)
        self._count += len(changes)
