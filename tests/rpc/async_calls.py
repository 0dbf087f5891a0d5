"""Writes and watches for tests whose member runs in their event loop."""

from __future__ import annotations

from typing import Any

from kvserver.proto import rpc_pb2
from tests.support.members.in_process import Member


async def put(member: Member, *keys: bytes) -> int:
    for first in range(0, len(keys), 100):
        puts = [{"request_put": {"key": key}} for key in keys[first : first + 100]]
        response = await member.kv.Txn(rpc_pb2.TxnRequest(success=puts), timeout=60)
    return response.header.revision


async def watch(member: Member, *watches: dict[str, Any]) -> Any:
    """A stream with these watches; their ids count from 0."""
    stream = member.watch.Watch(timeout=60)
    for fields in watches:
        await stream.write(rpc_pb2.WatchRequest(create_request=fields))
        assert (await stream.read()).created
    return stream


async def until(stream: Any, key: bytes) -> list[rpc_pb2.WatchResponse]:
    """The responses before the one with an event of this key."""
    found = []
    while True:
        response = await stream.read()
        if key in [event.kv.key for event in response.events]:
            return found
        found.append(response)
