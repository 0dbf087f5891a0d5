"""`kvctl kubernetes`: the objects that an apiserver stores in the cluster."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import click

from kvserver.kubernetes.resources import ETCD_PREFIX
from kvserver.proto import kv_pb2, rpc_pb2
from kvserver.tools.cli.arguments import bad_arguments
from kvserver.tools.cli.kubernetes import get_objects, get_options, object_commands, print_sizes
from kvserver.tools.kvctl.connection import Connection, CtlCommand, CtlGroup, CtlSettings
from kvserver.tools.kvctl.ranges import all_keys


@click.group("kubernetes", cls=CtlGroup, help="Read the objects that Kubernetes stores.")
def kubernetes() -> None:
    pass


@kubernetes.command(
    "get",
    arguments="<type> [<name>...]",
    help="Print objects as `kubectl get` does, also while no apiserver is running.",
)
@get_options
@click.pass_obj
def get(settings: CtlSettings, /, arguments: tuple[str, ...], **options: Any) -> None:
    connection = Connection(settings)

    def read(key: bytes, *, is_prefix: bool) -> Iterable[kv_pb2.KeyValue]:
        if is_prefix:
            return all_keys(connection, key)
        found: rpc_pb2.RangeResponse = connection.read(
            lambda stubs: stubs.kv.Range, rpc_pb2.RangeRequest(key=key)
        )
        return found.kvs

    get_objects(read, arguments, **options)


@kubernetes.command(
    "analyze",
    arguments="[<prefix>]",
    help="Print how many objects there are of each kind, and their sizes.",
)
@click.pass_obj
def analyze(settings: CtlSettings, arguments: tuple[str, ...]) -> None:
    if len(arguments) > 1:
        bad_arguments("analyze needs at most one prefix")
    prefix = arguments[0] if arguments else f"{ETCD_PREFIX}/"
    print_sizes(all_keys(Connection(settings), prefix.encode()))


for _command in object_commands(CtlCommand):
    kubernetes.add_command(_command)
