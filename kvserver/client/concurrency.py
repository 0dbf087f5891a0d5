"""Locks and elections that are compatible with those of etcd's client.

Every client that wants the lock `name` creates the key `name/<lease>`. The oldest key holds the
lock; the others wait until all older keys are deleted (spec/concurrency.md).
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import closing

from kvserver.client.client import Client, monotonic
from kvserver.client.errors import CallFailed
from kvserver.client.key_ranges import prefix_end
from kvserver.client.resumable_watch import Events, ResumableWatch
from kvserver.errors import Code
from kvserver.proto import kv_pb2, rpc_pb2

CALL_SECONDS = 10.0


class SessionExpired(Exception):
    """The session's lease has expired, so its lock or its place in the queue is lost."""


class Session:
    """A lease that a background thread keeps alive until `close` is called or the lease expires."""

    def __init__(self, client: Client, ttl_seconds: int) -> None:
        request = rpc_pb2.LeaseGrantRequest(TTL=ttl_seconds)
        granted = client.write(lambda stubs: stubs.lease.LeaseGrant, request, CALL_SECONDS)
        self.client = client
        self.lease: int = granted.ID
        self.ended = threading.Event()
        """An event that is set when the lease has expired or the session was closed."""
        self._ttl_seconds: int = granted.TTL
        threading.Thread(target=self._renew, daemon=True).start()

    def close(self) -> None:
        """Stop renewing the lease and let it expire."""
        self.ended.set()

    def _renew(self) -> None:
        expires_at = monotonic() + self._ttl_seconds
        request = rpc_pb2.LeaseKeepAliveRequest(ID=self.lease)
        while not self.ended.wait(self._ttl_seconds / 3) and monotonic() < expires_at:
            try:
                left = max(expires_at - monotonic(), 0.1)
                response = self.client.write_once(
                    lambda stubs: stubs.lease.LeaseKeepAlive, request, left
                )
            except CallFailed:
                continue
            if response.TTL <= 0:
                break
            expires_at = monotonic() + response.TTL
        self.ended.set()


class Claim:
    """One client's attempt to acquire a lock or win an election. It lasts until `withdraw` is
    called."""

    def __init__(self, session: Session, name: bytes, value: bytes = b"") -> None:
        self._session = session
        self._prefix = name + b"/"
        self.key = self._prefix + f"{session.lease:x}".encode()
        request = rpc_pb2.TxnRequest(
            compare=[
                rpc_pb2.Compare(key=self.key, target=rpc_pb2.Compare.CREATE, create_revision=0)
            ],
            success=[
                rpc_pb2.RequestOp(
                    request_put=rpc_pb2.PutRequest(key=self.key, value=value, lease=session.lease)
                )
            ],
        )
        response = session.client.write(lambda stubs: stubs.kv.Txn, request, CALL_SECONDS)
        self._revision: int = response.header.revision

    def wait(self) -> rpc_pb2.RangeResponse:
        """Block until the lock or election is won, and return a Range response with this client's
        key. Raises SessionExpired."""
        client = self._session.client
        older = rpc_pb2.RangeRequest(
            key=self._prefix,
            range_end=prefix_end(self._prefix),
            sort_order=rpc_pb2.RangeRequest.DESCEND,
            sort_target=rpc_pb2.RangeRequest.CREATE,
            max_create_revision=self._revision - 1,
            limit=1,
        )
        while True:
            found = client.read(lambda stubs: stubs.kv.Range, older, CALL_SECONDS)
            if not found.kvs:
                break
            changes = watch_events(client, found.kvs[0].key, found.header.revision + 1)
            next(event for event in changes if event.type == kv_pb2.Event.DELETE)
        request = rpc_pb2.RangeRequest(key=self.key)
        response: rpc_pb2.RangeResponse = client.read(lambda s: s.kv.Range, request, CALL_SECONDS)
        if not response.kvs:
            raise SessionExpired
        return response

    def withdraw(self) -> None:
        """Release the lock, or leave the queue."""
        request = rpc_pb2.DeleteRangeRequest(key=self.key)
        self._session.client.write(lambda stubs: stubs.kv.DeleteRange, request, CALL_SECONDS)


def watch_events(
    client: Client, key: bytes, revision: int, range_end: bytes = b""
) -> Iterator[kv_pb2.Event]:
    """Yield the events of a key or a range, starting at `revision`."""
    request = rpc_pb2.WatchCreateRequest(key=key, range_end=range_end)
    with closing(ResumableWatch(client, request, start=revision)) as watch:
        for item in watch:
            if isinstance(item, Events):
                yield from item.events
    raise CallFailed(Code.CANCELLED, "the watch was closed", "", was_sent=True)


def observe_leader(client: Client, name: bytes) -> Iterator[rpc_pb2.RangeResponse]:
    """Yield the leader of an election, and again whenever the leader or its value changes."""
    prefix = name + b"/"
    oldest = rpc_pb2.RangeRequest(
        key=prefix,
        range_end=prefix_end(prefix),
        sort_order=rpc_pb2.RangeRequest.ASCEND,
        sort_target=rpc_pb2.RangeRequest.CREATE,
        limit=1,
    )
    while True:
        found = client.read(lambda stubs: stubs.kv.Range, oldest, CALL_SECONDS)
        header, revision = found.header, found.header.revision
        if not found.kvs:
            changes = watch_events(client, prefix, revision + 1, oldest.range_end)
            next(event for event in changes if event.type == kv_pb2.Event.PUT)
            continue
        leader = found.kvs[0]
        yield rpc_pb2.RangeResponse(header=header, kvs=[leader])
        for event in watch_events(client, leader.key, revision + 1):
            if event.type == kv_pb2.Event.DELETE:
                break
            header.revision = event.kv.mod_revision
            yield rpc_pb2.RangeResponse(header=header, kvs=[event.kv])
