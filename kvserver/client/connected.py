"""Who is connected to the members, as Keydeck's own service says. etcd has none."""

from __future__ import annotations

from typing import Any

from kvserver.client.client import Client, Pick
from kvserver.client.failure import CallFailed
from kvserver.errors import Code
from kvserver.proto import clients_pb2

MOST_INFORMATIVE = (
    Code.PERMISSION_DENIED,
    Code.INVALID_ARGUMENT,
    Code.NOT_FOUND,
    Code.UNIMPLEMENTED,
)
"""If several members return different errors, the first of these codes is reported: it says
most."""


def connected_clients(
    client: Client, seconds: float, address: str = ""
) -> list[clients_pb2.ConnectedClient]:
    """The clients of all endpoints, those with most traffic first; with `address` only that one,
    with its watches. Raises `CallFailed`: UNIMPLEMENTED if no member is Keydeck's."""
    request = clients_pb2.ClientsRequest(address=address)
    responses = _ask(client, lambda stubs: stubs.clients.List, request, seconds)
    # Two endpoints may lead to one member.
    found = {one.address: one for response in responses for one in response.clients}
    return sorted(found.values(), key=traffic_bytes, reverse=True)


def busy_keys(client: Client, seconds: int, timeout: float) -> list[clients_pb2.BusyKey]:
    """The keys and ranges that the clients of all endpoints ask for most from now on, for so many
    seconds; those with most requests first. `timeout`: for the call itself, in addition. Raises
    `CallFailed`."""
    request = clients_pb2.BusyKeysRequest(seconds=seconds)
    responses = _ask(client, lambda stubs: stubs.clients.BusyKeys, request, seconds + timeout)
    total: dict[tuple[bytes, bytes], clients_pb2.BusyKey] = {}
    for response in {response.member_id: response for response in responses}.values():
        for one in response.keys:
            found = total.setdefault((one.key, one.range_end), one)
            if found is not one:
                found.reads += one.reads
                found.writes += one.writes
    return sorted(total.values(), key=lambda one: one.reads + one.writes, reverse=True)


def traffic_bytes(client: clients_pb2.ConnectedClient) -> int:
    return client.bytes_received + client.bytes_sent


def disconnect(client: Client, seconds: float, address: str) -> None:
    """Raises `CallFailed`: NOT_FOUND if no client is connected from there."""
    request = clients_pb2.DisconnectRequest(address=address)
    _ask(client, lambda stubs: stubs.clients.Disconnect, request, seconds)


def cancel_watch(
    client: Client, seconds: float, address: str, stream_id: int, watch_id: int
) -> None:
    """Raises `CallFailed`: NOT_FOUND if there is no such watch."""
    request = clients_pb2.CancelWatchRequest(
        address=address, stream_id=stream_id, watch_id=watch_id
    )
    _ask(client, lambda stubs: stubs.clients.CancelWatch, request, seconds)


def _ask(client: Client, pick: Pick, request: Any, seconds: float) -> list[Any]:
    """The answers of the members that have one."""
    answers = client.fan_out(client.config.endpoints, pick, request, seconds)
    found = [answer.response for answer in answers if answer.response is not None]
    if found:
        return found
    failures = [answer.failure for answer in answers if answer.failure is not None]
    raise min(failures, key=_importance)


def _importance(failure: CallFailed) -> int:
    return (
        MOST_INFORMATIVE.index(failure.code)
        if failure.code in MOST_INFORMATIVE
        else len(MOST_INFORMATIVE)
    )
