"""`kvctl clients`: lists and disconnects the clients of the members. etcd doesn't support it."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager

import click

from kvserver.admin import clients_service
from kvserver.client import CallFailed
from kvserver.client.key_ranges import prefix_end
from kvserver.errors import Code
from kvserver.platform.durations import format_duration
from kvserver.proto import clients_pb2
from kvserver.tools.cli.arguments import CommandFailed, bad_arguments
from kvserver.tools.cli.output import columns, json_fields
from kvserver.tools.cli.printing import human_size
from kvserver.tools.kvctl.connection import CtlGroup, CtlSettings, connect_to_all_members

UNSUPPORTED_MESSAGE = "this cluster can't list its clients: only Keydeck members support that"
COLUMNS = ("ADDRESS", "USER", "CLIENT", "CONNECTED", "REQUESTS", "RECEIVED", "SENT", "WATCHES")


clients = CtlGroup("clients", help="List and disconnect clients, and cancel their watches.")


@clients.command(
    "list",
    arguments="[<address>]",
    help="Print the clients of all members, busiest first. With an address, print that client and "
    "its watches.",
)
def list_clients(settings: CtlSettings, arguments: tuple[str, ...]) -> None:
    address = arguments[0] if arguments else ""
    connection = connect_to_all_members(settings)
    with requiring_clients_service():
        connected = clients_service.list_clients(
            connection.client, connection.timeout_seconds, address
        ).items
    lines = columns(COLUMNS, [client_cells(client) for client in connected])
    for client in connected:
        lines += [
            f"  watch {watch.stream_id}/{watch.watch_id}: {range_text(watch.key, watch.range_end)}"
            for watch in client.watches
        ]
        if arguments and (omitted := client.watch_count - len(client.watches)):
            lines.append(f"  and {omitted} more")
    connection.output.show(lines, data=[json_fields(client) for client in connected])
    click.echo("Clients of the JSON gateway, such as curl and Patroni, aren't listed.", err=True)


@clients.command(
    "disconnect",
    arguments="<address>",
    help="Close the connection of a client. Most clients connect again by themselves.",
)
def disconnect(settings: CtlSettings, arguments: tuple[str, ...]) -> None:
    connection = connect_to_all_members(settings)
    with requiring_clients_service():
        clients_service.disconnect(connection.client, connection.timeout_seconds, arguments[0])
    connection.output.show([f"Disconnected {arguments[0]}"], data={"disconnected": arguments[0]})


@clients.command(
    "cancel-watch",
    arguments="<address> <watch>",
    help="Cancel a watch by its ID in `clients list`, such as 3/0. Most clients don't restart it.",
)
def cancel_watch(settings: CtlSettings, arguments: tuple[str, ...]) -> None:
    address, watch = arguments
    stream_id, _, watch_id = watch.partition("/")
    if not (stream_id.isdecimal() and watch_id.isdecimal()):
        bad_arguments(f"invalid watch {watch!r}; expected two numbers, such as 3/0")
    connection = connect_to_all_members(settings)
    with requiring_clients_service():
        clients_service.cancel_watch(
            connection.client, connection.timeout_seconds, address, int(stream_id), int(watch_id)
        )
    connection.output.show([f"Cancelled the watch {watch}"], data={"cancelled": watch})


@contextmanager
def requiring_clients_service() -> Iterator[None]:
    """Raise `CommandFailed` if a call in the `with` block fails because the server lacks
    Keydeck's Clients service."""
    try:
        yield
    except CallFailed as failure:
        if failure.code is Code.UNIMPLEMENTED:
            raise CommandFailed(UNSUPPORTED_MESSAGE) from None
        raise


def client_cells(client: clients_pb2.ConnectedClient) -> tuple[str, ...]:
    return (
        client.address,
        client.user or "-",
        client.agent.split(" ")[0] or "-",
        format_duration(client.connected_seconds),
        str(client.requests),
        human_size(client.bytes_received),
        human_size(client.bytes_sent),
        str(client.watch_count),
    )


def range_text(key: bytes, end: bytes) -> str:
    """Describe a key, a prefix or a key range in words, such as `under '/app/'`. If `end` is a zero
    byte, the range has no upper limit."""
    if not end:
        return repr(os.fsdecode(key))
    if end == b"\0":
        return "all keys" if key in (b"", b"\0") else f"from {os.fsdecode(key)!r} on"
    if end == prefix_end(key):
        return f"under {os.fsdecode(key)!r}"
    return f"{os.fsdecode(key)!r} to {os.fsdecode(end)!r}"
