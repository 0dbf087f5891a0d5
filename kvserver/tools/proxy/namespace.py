"""Puts a prefix before all keys of requests, and removes it from responses."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from google.protobuf.message import Message

from kvserver import errors
from kvserver.client.key_ranges import FROM_NUL, prefix_end
from kvserver.proto import election_pb2, kv_pb2, lock_pb2, rpc_pb2


class Namespace:
    """Adds a key prefix, which may be empty, to requests and strips it from responses."""

    def __init__(self, prefix: bytes) -> None:
        self.prefix = prefix
        self._end = prefix_end(prefix)

    def prefix_range(self, message: Any) -> None:
        """Prefix the `key` and `range_end` of a message."""
        message.key = self.prefix + message.key
        if message.range_end == FROM_NUL:
            message.range_end = self._end
        elif message.range_end:
            message.range_end = self.prefix + message.range_end

    def prefix_key(self, request: Any) -> None:
        """Add the proxy's prefix to a request's key. Raises EmptyKey if the key is empty, because
        the member couldn't detect that once the prefix is added."""
        if not request.key:
            raise errors.EmptyKey
        request.key = self.prefix + request.key

    def prefix_txn(self, request: rpc_pb2.TxnRequest) -> None:
        for compare in request.compare:
            self.prefix_range(compare)
        for operation in (*request.success, *request.failure):
            kind = operation.WhichOneof("request")
            if kind is not None:
                REQUESTS[type(getattr(operation, kind))](self, getattr(operation, kind))

    def prefix_name(self, request: Any) -> None:
        """Prefix the name of a lock or an election."""
        request.name = self.prefix + request.name

    def prefix_leader(self, request: Any) -> None:
        request.leader.name = self.prefix + request.leader.name
        request.leader.key = self.prefix + request.leader.key

    def strip_keys(self, messages: Iterable[Any]) -> None:
        for message in messages:
            message.key = message.key.removeprefix(self.prefix)

    def strip_events(self, events: Iterable[kv_pb2.Event]) -> None:
        for event in events:
            self.strip_keys([event.kv])
            if event.HasField("prev_kv"):
                self.strip_keys([event.prev_kv])

    def strip_txn(self, response: rpc_pb2.TxnResponse) -> None:
        for operation in response.responses:
            kind = operation.WhichOneof("response")
            if kind is not None:
                RESPONSES[type(getattr(operation, kind))](self, getattr(operation, kind))

    def strip_previous(self, response: rpc_pb2.PutResponse) -> None:
        if response.HasField("prev_kv"):
            self.strip_keys([response.prev_kv])

    def strip_lease(self, response: rpc_pb2.LeaseTimeToLiveResponse) -> None:
        keys = [key for key in response.keys if key.startswith(self.prefix)]
        del response.keys[:]
        response.keys.extend(key.removeprefix(self.prefix) for key in keys)

    def strip_campaign(self, response: election_pb2.CampaignResponse) -> None:
        response.leader.name = response.leader.name.removeprefix(self.prefix)
        self.strip_keys([response.leader])


REQUESTS: dict[type[Message], Callable[[Namespace, Any], None]] = {
    rpc_pb2.RangeRequest: Namespace.prefix_range,
    rpc_pb2.PutRequest: Namespace.prefix_key,
    rpc_pb2.DeleteRangeRequest: Namespace.prefix_range,
    rpc_pb2.TxnRequest: Namespace.prefix_txn,
    lock_pb2.LockRequest: Namespace.prefix_name,
    lock_pb2.UnlockRequest: Namespace.prefix_key,
    election_pb2.CampaignRequest: Namespace.prefix_name,
    election_pb2.LeaderRequest: Namespace.prefix_name,
    election_pb2.ProclaimRequest: Namespace.prefix_leader,
    election_pb2.ResignRequest: Namespace.prefix_leader,
}
RESPONSES: dict[type[Message], Callable[[Namespace, Any], None]] = {
    rpc_pb2.RangeResponse: lambda ns, response: ns.strip_keys(response.kvs),
    rpc_pb2.RangeStreamResponse: lambda ns, response: ns.strip_keys(response.range_response.kvs),
    rpc_pb2.PutResponse: Namespace.strip_previous,
    rpc_pb2.DeleteRangeResponse: lambda ns, response: ns.strip_keys(response.prev_kvs),
    rpc_pb2.TxnResponse: Namespace.strip_txn,
    rpc_pb2.LeaseTimeToLiveResponse: Namespace.strip_lease,
    lock_pb2.LockResponse: lambda ns, response: ns.strip_keys([response]),
    election_pb2.CampaignResponse: Namespace.strip_campaign,
    election_pb2.LeaderResponse: lambda ns, response: ns.strip_keys([response.kv]),
}
"""Maps each response type to the function that strips the proxy's prefix from its keys."""
