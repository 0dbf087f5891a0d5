"""Calls of Keydeck's Clients service, which lists and disconnects clients. etcd doesn't have it.

A member knows only its own clients, so each call goes to all `endpoints`, which default to those of
the client. A function raises `CallFailed` only if the call fails on every endpoint."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

from kvserver.admin.fan_out import fan_out
from kvserver.admin.last_use import LastUses, combine
from kvserver.client.client import Client
from kvserver.client.config import Endpoint
from kvserver.client.errors import CallFailed
from kvserver.client.key_ranges import FROM_NUL, KeyRange, one_key
from kvserver.client.stubs import MethodSelector
from kvserver.errors import Code
from kvserver.proto import clients_pb2

PREFERRED_ERROR_CODES = (
    Code.PERMISSION_DENIED,
    Code.INVALID_ARGUMENT,
    Code.NOT_FOUND,
    Code.UNIMPLEMENTED,
)
"""If the members fail with different errors, the error whose code comes first here is raised."""

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Combined(Generic[T]):
    """The items that the members have returned, and the endpoints whose items are missing."""

    items: list[T]
    unanswered: list[Endpoint]


def list_clients(
    client: Client, seconds: float, address: str = "", endpoints: Sequence[Endpoint] = ()
) -> Combined[clients_pb2.ConnectedClient]:
    """List the clients connected to all endpoints, busiest first. With `address`, return only that
    client and its watches. `seconds` is the timeout. Raises `CallFailed` if the call fails on all
    endpoints; on etcd, the code is UNIMPLEMENTED."""
    request = clients_pb2.ClientsRequest(address=address)
    responses, unanswered = _call_all(
        client, endpoints, lambda stubs: stubs.clients.List, request, seconds
    )
    # Remove duplicates, because two endpoints may lead to the same member.
    by_address = {item.address: item for response in responses for item in response.clients}
    return Combined(sorted(by_address.values(), key=traffic_bytes, reverse=True), unanswered)


def busy_keys(
    client: Client, seconds: int, timeout: float, endpoints: Sequence[Endpoint] = ()
) -> Combined[clients_pb2.BusyKey]:
    """Count requests on all endpoints for `seconds` and return the busiest keys and ranges first.
    `timeout` is the additional time allowed for the call. Raises `CallFailed` if the call fails on
    all endpoints.

    Reads of the key NUL are left out. Keydeck's clients send them to check a member or to get the
    revision."""
    request = clients_pb2.BusyKeysRequest(seconds=seconds)
    responses, unanswered = _call_all(
        client, endpoints, lambda stubs: stubs.clients.BusyKeys, request, seconds + timeout
    )
    total: dict[KeyRange, clients_pb2.BusyKey] = {}
    by_member = {response.member_id: response for response in responses}
    for response in by_member.values():
        for item in response.keys:
            keys = KeyRange.of(item.key, item.range_end)  # a single key has two spellings
            if keys == one_key(FROM_NUL) and not item.writes:
                continue
            item.range_end = keys.range_end
            summed = total.setdefault(keys, item)
            if summed is not item:
                summed.reads += item.reads
                summed.writes += item.writes
    busiest = sorted(total.values(), key=lambda item: item.reads + item.writes, reverse=True)
    return Combined(busiest, unanswered)


def last_uses(client: Client, seconds: float, endpoints: Sequence[Endpoint] = ()) -> LastUses:
    """Read when each user last made a request. The result tells if a member is missing. Raises
    `CallFailed` if the call fails on all endpoints; on etcd, the code is UNIMPLEMENTED."""
    request = clients_pb2.LastUseRequest()
    responses, _ = _call_all(
        client, endpoints, lambda stubs: stubs.clients.LastUse, request, seconds
    )
    return combine(responses)


def traffic_bytes(client: clients_pb2.ConnectedClient) -> int:
    return client.bytes_received + client.bytes_sent


def disconnect(
    client: Client, seconds: float, address: str, endpoints: Sequence[Endpoint] = ()
) -> None:
    """Disconnect the client at `address`. Raises `CallFailed`, with NOT_FOUND if there is none."""
    request = clients_pb2.DisconnectRequest(address=address)
    _call_all(client, endpoints, lambda stubs: stubs.clients.Disconnect, request, seconds)


def cancel_watch(
    client: Client,
    seconds: float,
    address: str,
    stream_id: int,
    watch_id: int,
    endpoints: Sequence[Endpoint] = (),
) -> None:
    """Cancel a client's watch. Raises `CallFailed`, with NOT_FOUND if there is no such watch."""
    request = clients_pb2.CancelWatchRequest(
        address=address, stream_id=stream_id, watch_id=watch_id
    )
    _call_all(client, endpoints, lambda stubs: stubs.clients.CancelWatch, request, seconds)


def _call_all(
    client: Client,
    endpoints: Sequence[Endpoint],
    select_method: MethodSelector,
    request: Any,
    seconds: float,
) -> tuple[list[Any], list[Endpoint]]:
    """Call all endpoints, and return the successful responses and the endpoints that didn't answer.
    Raises `CallFailed` if all calls fail."""
    results = fan_out(client, endpoints or client.config.endpoints, select_method, request, seconds)
    responses = [result.response for result in results if result.response is not None]
    if responses:
        # NOT_FOUND is an answer: the client is connected to another member.
        return responses, [
            result.endpoint
            for result in results
            if result.failure is not None and result.failure.code is not Code.NOT_FOUND
        ]
    failures = [result.failure for result in results if result.failure is not None]
    raise min(failures, key=_preference_rank)


def _preference_rank(failure: CallFailed) -> int:
    return (
        PREFERRED_ERROR_CODES.index(failure.code)
        if failure.code in PREFERRED_ERROR_CODES
        else len(PREFERRED_ERROR_CODES)
    )
