"""Makes a leader confirm reads as etcd up to 3.6 does (spec/raft.md §7), by translating its
messages.

Such a leader puts the context of the newest waiting request into its heartbeats. A response counts
for the waiting request with that context, and for all before it. Keydeck's leader numbers the
requests instead."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from kvserver.raft.rawnode import RawNode
from kvserver.raft.types import Message, MessageType
from tests.support.sim.world import Violation

NUMBER_BYTES = 8


def outgoing(node: RawNode, message: Message) -> Message:
    """Put a request's context before its number in a heartbeat. Only the check reads the number."""
    if message.type is not MessageType.HEARTBEAT or not message.context:
        return message
    number = int.from_bytes(message.context, "little")
    found = [read.context + message.context for read in _waiting(node) if read.number == number]
    return message._replace(context=b"".join(found))


def incoming(node: RawNode, messages: Iterable[Message]) -> Iterator[Message]:
    for message in messages:
        if message.type is MessageType.HEARTBEAT_RESPONSE and message.context:
            yield message._replace(context=_confirmed_number(node, message))
        elif message.type is not MessageType.READ_INDEX:
            yield message
        elif all(read.context != message.entries[0].data for read in _waiting(node)):
            yield message._replace(log_term=0)


def _confirmed_number(node: RawNode, response: Message) -> bytes:
    """Return the number of the waiting request whose context the response echoes, if there is one.
    Raises `Violation` if that confirms another read which began after the heartbeat was sent."""
    context, echoed = response.context[:-NUMBER_BYTES], response.context[-NUMBER_BYTES:]
    is_newer_read_before = False
    for read in _waiting(node) if response.term == node.term else ():
        if read.context == context:
            if is_newer_read_before:
                raise Violation("a heartbeat response confirms a read that began after it")
            return bytes(read.number.to_bytes(NUMBER_BYTES, "little"))
        is_newer_read_before = read.number > int.from_bytes(echoed, "little")
    return b""


def _waiting(node: Any) -> Iterable[Any]:
    return list(node._raft.read_only._pending)
