"""The client's methods for keys, transactions and leases (spec/kv.md, spec/lease.md)."""

from __future__ import annotations

import math
from collections.abc import AsyncGenerator, Iterable, Sequence
from typing import Literal

from kvserver.client.calls import Calls
from kvserver.client.errors import CallFailed, Denied, Unavailable
from kvserver.client.key_ranges import FROM_NUL, Text, after, bounds, to_bytes
from kvserver.client.stubs import renewal, renewal_at_proxy
from kvserver.client.txn import Compare, Get, HeldLease, Operation, Txn, lease_id, txn_request
from kvserver.client.waiting import in_thread, monotonic, result_of, run
from kvserver.errors import Code
from kvserver.proto import rpc_pb2 as rpc
from kvserver.proto.kv_pb2 import KeyValue

SortField = Literal["key", "version", "create", "mod", "value"]

PAGE_BYTES = 4 * 1024 * 1024
PAGE_TIMEOUT_SHARE = 2 / 3
"""Pages grow as long as they are certain to take at most this share of the timeout."""
PAGE_GROWTH_MAX = 4.0
PAGE_GROWTH_AFTER_FAILURE = 1.125
FIRST_PAGE_KEYS = 20
"""With etcd's limit for values, this many keys always fit into a response."""


class KeyCalls(Calls):
    async def get(
        self, key: Text, *, revision: int = 0, serializable: bool = False
    ) -> KeyValue | None:
        """Return a key with its value and revisions, or None if it doesn't exist.

        With `revision`, return the key as it was then; raises `Compacted` if that revision has been
        compacted. A `serializable` read needs no quorum, but may be out of date."""
        response = await self.range(key, revision=revision, serializable=serializable)
        return response.kvs[0] if response.kvs else None

    async def range(
        self,
        key: Text,
        end: Text = b"",
        *,
        prefix: bool = False,
        limit: int = 0,
        revision: int = 0,
        sort_by: SortField = "key",
        descending: bool = False,
        keys_only: bool = False,
        count_only: bool = False,
        serializable: bool = False,
    ) -> rpc.RangeResponse:
        """Read a key, or the keys in `[key, end)`, in one request. With `prefix`, read the keys
        that begin with `key`.

        The response has `kvs`, `count`, `more` (whether there are more keys than `limit`) and
        `header.revision`. Use `iterate` for ranges that may exceed 32 MiB."""
        start, range_end = bounds(key, end, prefix)
        if descending:
            order = "DESCEND"
        elif sort_by == "key":
            order = "NONE"
        else:
            order = "ASCEND"
        request = rpc.RangeRequest(
            key=start,
            range_end=range_end,
            limit=limit,
            revision=revision,
            sort_order=order,
            sort_target=sort_by.upper(),
            keys_only=keys_only,
            count_only=count_only,
            serializable=serializable,
        )
        return await self.read(lambda s: s.kv.Range, request)

    async def iterate(
        self,
        prefix: Text = b"",
        *,
        end: Text = b"",
        revision: int = 0,
        page_keys: int = 2000,
        keys_only: bool = False,
    ) -> AsyncGenerator[KeyValue, None]:
        """Yield the keys with `prefix` in order; with `end`, the keys in `[prefix, end)`.

        The keys are read in pages, all at the same revision: by default, the revision of the first
        page. Raises `Compacted` if that revision is compacted meanwhile. A page has at most
        `page_keys` keys, and fewer if they are large. The timeout applies to each page. A page that
        times out is read again in smaller parts."""
        pages = Pages(self, prefix, end, revision, page_keys, keys_only)
        while page := await pages.next():
            for kv in page:
                yield kv

    async def revision(self, key: Text = b"\0", end: Text = b"") -> int:
        """Return the cluster's current revision. This reads `key`, or the range up to `end`, so
        choose keys that the user is allowed to read."""
        return (await self.range(key or b"\0", end, count_only=True)).header.revision

    async def put(
        self, key: Text, value: Text, *, lease: int | HeldLease = 0, prev_kv: bool = False
    ) -> rpc.PutResponse:
        """Store a value. The key is deleted when `lease` (a `Lease` or an ID) ends. The response
        has `header.revision` and, if requested, the replaced `prev_kv`."""
        request = rpc.PutRequest(
            key=to_bytes(key), value=to_bytes(value), lease=lease_id(lease), prev_kv=prev_kv
        )
        return await self.write(lambda s: s.kv.Put, request)

    async def delete(
        self, key: Text, end: Text = b"", *, prefix: bool = False, prev_kv: bool = False
    ) -> rpc.DeleteRangeResponse:
        """Delete a key, or the keys in `[key, end)`. With `prefix`, delete the keys that begin with
        `key`. The response has the number `deleted` and, if requested, `prev_kvs`."""
        start, range_end = bounds(key, end, prefix)
        request = rpc.DeleteRangeRequest(key=start, range_end=range_end, prev_kv=prev_kv)
        return await self.write(lambda s: s.kv.DeleteRange, request)

    async def txn(
        self,
        when: Iterable[Compare] = (),
        then: Iterable[Operation] = (),
        otherwise: Iterable[Operation] = (),
    ) -> rpc.TxnResponse:
        """Atomically run `then` if all comparisons in `when` hold, and else `otherwise`. The
        response has `succeeded`, and an item in `responses` for each operation that ran."""
        txn = Txn(tuple(when), tuple(then), tuple(otherwise))
        # Add a read, because a member answers a transaction without operations from its local data,
        # which may be out of date.
        if txn.guards and not txn.operations:
            response = await self.txn(txn.guards, [Get(txn.guards[0].key, keys_only=True)])
            del response.responses[:]
            return response
        only_reads = all(isinstance(operation, Get) for operation in txn.operations)
        send = self.read if only_reads else self.write
        return await send(lambda s: s.kv.Txn, txn_request(txn))

    async def compact(self, revision: int, *, physical: bool = False) -> rpc.CompactionResponse:
        """Discard the history before `revision`. With `physical`, wait until it is deleted."""
        request = rpc.CompactionRequest(revision=revision, physical=physical)
        return await self.write(lambda s: s.kv.Compact, request)

    async def grant_lease(self, ttl_seconds: int, lease: int = 0) -> rpc.LeaseGrantResponse:
        """Create a lease that isn't kept alive. The response has its `ID`, which the cluster
        chooses if `lease` is 0, and its `TTL` in seconds, which may be longer than requested."""
        request = rpc.LeaseGrantRequest(TTL=ttl_seconds, ID=lease)
        return await self.write(lambda s: s.lease.LeaseGrant, request)

    async def renew_lease(self, lease: int) -> rpc.LeaseKeepAliveResponse:
        """Renew a lease once. The response's `TTL` is 0 if the lease has ended."""
        request = rpc.LeaseKeepAliveRequest(ID=lease)
        try:
            if response := await self.read(renewal, request):
                return response
        except CallFailed as failure:
            if isinstance(failure, Unavailable | Denied):
                raise
        # etcd's gRPC proxy ends the call above without a response, so try again with a stream that
        # stays open. That call blocks, so it runs in a thread.
        at_proxy = self.read(renewal_at_proxy, request)
        return await result_of(in_thread(lambda: run(at_proxy)))

    async def revoke_lease(self, lease: int) -> rpc.LeaseRevokeResponse:
        """End a lease and delete its keys."""
        return await self.write(lambda s: s.lease.LeaseRevoke, rpc.LeaseRevokeRequest(ID=lease))

    async def get_lease(self, lease: int, *, keys: bool = False) -> rpc.LeaseTimeToLiveResponse:
        """Read a lease's remaining `TTL` in seconds (-1 if it has ended), its `grantedTTL` and, if
        requested, its `keys`."""
        request = rpc.LeaseTimeToLiveRequest(ID=lease, keys=keys)
        return await self.read(lambda s: s.lease.LeaseTimeToLive, request)

    async def list_leases(self) -> rpc.LeaseLeasesResponse:
        """List one member's `leases`, each with its `ID`. As in etcd, this needs no quorum, so the
        list may be out of date."""
        return await self.read(lambda s: s.lease.LeaseLeases, rpc.LeaseLeasesRequest())


class Pages:
    """Reads a range of keys in pages, all at one revision. The number of keys in a page depends on
    the size and the duration of the previous page."""

    def __init__(
        self,
        client: KeyCalls,
        prefix: Text,
        end: Text,
        revision: int,
        page_keys: int,
        keys_only: bool,
    ) -> None:
        if page_keys < 1:
            raise ValueError(f"page_keys must be at least 1, not {page_keys}")
        if end:
            self._start, self._end = bounds(prefix or FROM_NUL, end, is_prefix=False)
        else:
            self._start, self._end = bounds(prefix, b"", is_prefix=True)
        self._client = client
        self._revision = revision
        self._keys_only = keys_only
        self._limit = page_keys if keys_only else min(page_keys, FIRST_PAGE_KEYS)
        self._limit_max = page_keys
        self._growth = PAGE_GROWTH_MAX

    async def next(self) -> Sequence[KeyValue]:
        """Return the next keys, or an empty sequence at the end. Raises `Compacted` if the revision
        has been compacted, and another `CallFailed` if the page can't be read."""
        while self._limit:
            began_at = monotonic()
            try:
                page = await self._client.range(
                    self._start,
                    self._end,
                    limit=self._limit,
                    revision=self._revision,
                    keys_only=self._keys_only,
                )
            except CallFailed as failure:
                may_be_large = failure.code in (Code.RESOURCE_EXHAUSTED, Code.DEADLINE_EXCEEDED)
                if not may_be_large or self._limit == 1:
                    raise
                # Retry with fewer keys. From now on, let pages grow only slowly, because each page
                # that fails wastes bandwidth.
                self._limit = max(1, self._limit // 8)
                self._growth = PAGE_GROWTH_AFTER_FAILURE
                continue
            self._limit = 0
            if page.more:
                seconds = max(monotonic() - began_at, 0.001)
                self._limit = self._next_limit(page, seconds)
                self._start = after(page.kvs[-1].key)
                self._revision = self._revision or page.header.revision
            return page.kvs
        return ()

    def _next_limit(self, page: rpc.RangeResponse, seconds: float) -> int:
        """Return how many keys to request after `page`, which took `seconds` to read.

        A slow page limits the growth, but only a timeout shrinks pages. Smaller pages may be just
        as slow, because etcd counts all remaining keys for every page."""
        key_count = len(page.kvs)
        limit_by_size = PAGE_BYTES * key_count // page.ByteSize()
        target_seconds = PAGE_TIMEOUT_SHARE * self._client._seconds
        limit_by_time = max(key_count * target_seconds / seconds, key_count)  # may be infinite
        limit_by_growth = math.ceil(key_count * self._growth)
        return max(1, int(min(limit_by_size, limit_by_time, limit_by_growth, self._limit_max)))
