"""Lists the key permissions that a request requires (spec/auth.md §3, §9).

All requests that access keys use this one function, so that no check misses a nested put, a
`prev_kv` or the keys of a lease."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any

from kvserver.proto import rpc_pb2
from kvserver.wire.plain_requests import PlainPut, PlainTxn

READ = False
WRITE = True
RequiredPermission = tuple[bool, bytes, bytes]
"""A permission that a request requires: (is_write, key, range_end)."""
LeaseKeys = Callable[[int], Sequence[bytes]]
"""Returns the keys of a lease in ascending order, or no keys if the lease is unknown."""


def required_permissions(request: Any, lease_keys: LeaseKeys) -> Iterator[RequiredPermission]:
    """Yield the permissions that `request` requires. Raises `TypeError` for an unknown type of
    request."""
    if isinstance(request, PlainTxn):
        request = request.message()
    kind = type(request)
    if kind is rpc_pb2.PutRequest or kind is PlainPut:
        yield WRITE, request.key, b""
        if request.lease:
            # A user who may not revoke a lease may not attach more keys to it.
            for key in lease_keys(request.lease):
                yield WRITE, key, b""
        if request.prev_kv:
            yield READ, request.key, b""
    elif kind is rpc_pb2.RangeRequest or kind is rpc_pb2.WatchCreateRequest:
        yield READ, request.key, request.range_end
    elif kind is rpc_pb2.DeleteRangeRequest:
        yield WRITE, request.key, request.range_end
        if request.prev_kv:
            yield READ, request.key, request.range_end
    elif kind is rpc_pb2.TxnRequest:
        txns = [request]
        checked_leases: set[int] = set()

        def unchecked_keys(lease_id: int) -> Sequence[bytes]:
            is_checked = lease_id in checked_leases
            checked_leases.add(lease_id)
            return () if is_checked else lease_keys(lease_id)

        # Nested transactions are appended to `txns` during this loop, because recursion would
        # overflow the stack if they are nested deeply.
        for txn in txns:
            for compare in txn.compare:
                yield READ, compare.key, compare.range_end
            for op in (*txn.success, *txn.failure):  # both branches, although only one runs
                name = op.WhichOneof("request")
                if name == "request_txn":
                    txns.append(op.request_txn)
                elif name is not None:
                    yield from required_permissions(getattr(op, name), unchecked_keys)
    elif kind is rpc_pb2.LeaseRevokeRequest or kind is rpc_pb2.LeaseKeepAliveRequest:
        for key in lease_keys(request.ID):
            yield WRITE, key, b""
    elif kind is rpc_pb2.LeaseTimeToLiveRequest:
        if request.keys:
            for key in lease_keys(request.ID):
                yield READ, key, b""
    else:
        raise TypeError(f"the permissions that a {kind.__name__} requires are not defined")
