"""`kvctl kubernetes`, which shows the Kubernetes objects that are stored in the cluster."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from kvserver.admin.kubernetes_objects.resources import ETCD_PREFIX
from kvserver.proto import kv_pb2
from kvserver.tools.cli.kubernetes import (
    decode_command,
    encode_command,
    get_command_options,
    print_objects,
    print_sizes,
)
from kvserver.tools.kvctl.connection import Connection, CtlGroup, CtlSettings
from kvserver.tools.kvctl.ranges import all_keys

kubernetes = CtlGroup("kubernetes", help="Read the objects that Kubernetes stores.")


@kubernetes.command(
    "get",
    arguments="<type> [<name>...]",
    help="Print objects as `kubectl get` does, even if no apiserver is running.",
)
@get_command_options
def get(settings: CtlSettings, /, arguments: tuple[str, ...], **options: Any) -> None:
    connection = Connection(settings)

    def read(key: bytes, *, is_prefix: bool) -> Iterable[kv_pb2.KeyValue]:
        if is_prefix:
            return all_keys(connection, key)
        return connection.client.range(key).kvs

    print_objects(read, arguments, **options)


@kubernetes.command(
    "analyze",
    arguments="[<prefix>]",
    help="Print how many objects there are of each kind, and their sizes.",
)
def analyze(settings: CtlSettings, arguments: tuple[str, ...]) -> None:
    prefix = arguments[0] if arguments else f"{ETCD_PREFIX}/"
    print_sizes(all_keys(Connection(settings), prefix.encode()))


kubernetes.add_command(decode_command)
kubernetes.add_command(encode_command)
