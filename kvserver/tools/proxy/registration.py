"""Registers a gRPC proxy under a key in the cluster, and lists the registered proxies. The keys
have the same format as those of etcd's proxy."""

from __future__ import annotations

import asyncio
import json
import platform

from kvserver.client.key_ranges import prefix_end
from kvserver.errors import Code
from kvserver.observability.logs import Logger
from kvserver.proto import rpc_pb2
from kvserver.tools.proxy.upstream import NO_RESPONSE, RANGE, Upstream
from kvserver.transport import RpcError

RETRY_SECONDS = 1.0
GRANT = "/etcdserverpb.Lease/LeaseGrant"
PUT = "/etcdserverpb.KV/Put"
CALL_SECONDS_MAX = 5.0


class Registration:
    """A proxy's key `<prefix>/<address>`, which expires `ttl_seconds` after the proxy stops."""

    def __init__(
        self, upstream: Upstream, prefix: str, address: str, ttl_seconds: int, log: Logger
    ) -> None:
        self._upstream = upstream
        self._prefix = f"{prefix}/".encode()
        self._address = address
        self._ttl_seconds = ttl_seconds
        self._log = log

    async def run(self) -> None:
        """Register the proxy periodically, each time with a new lease, until cancelled."""
        while True:
            try:
                await self._register()
            except RpcError as error:
                self._log.warn("failed to register the proxy", error=error.message)
                await asyncio.sleep(RETRY_SECONDS)
            else:
                await asyncio.sleep(self._ttl_seconds / 3)

    async def _register(self) -> None:
        grant = rpc_pb2.LeaseGrantRequest(TTL=self._ttl_seconds)
        reply = await self._call(GRANT, grant.SerializeToString())
        value = {
            "Op": 0,
            "Addr": self._address,
            "Metadata": json.dumps({"name": platform.node()}, separators=(",", ":")),
        }
        put = rpc_pb2.PutRequest(
            key=self._prefix + self._address.encode(),
            value=json.dumps(value, separators=(",", ":")).encode(),
            lease=rpc_pb2.LeaseGrantResponse.FromString(reply).ID,
        )
        await self._call(PUT, put.SerializeToString())

    async def members(self) -> list[rpc_pb2.Member]:
        """Return all registered proxies as member list entries."""
        request = rpc_pb2.RangeRequest(key=self._prefix, range_end=prefix_end(self._prefix))
        reply = await self._call(RANGE, request.SerializeToString())
        found = []
        for kv in rpc_pb2.RangeResponse.FromString(reply).kvs:
            try:
                value = json.loads(kv.value)
                name = json.loads(value["Metadata"])["name"]
                found.append(rpc_pb2.Member(name=name, clientURLs=[value["Addr"]]))
            except (ValueError, KeyError, TypeError):
                self._log.warn("a registered proxy is not readable", key=kv.key)
        return found

    async def _call(self, path: str, body: bytes) -> bytes:
        """Call the RPC method `path` on a member. Retries are safe: an extra lease expires, and the
        registered value is always the same."""
        try:
            async with asyncio.timeout(CALL_SECONDS_MAX):
                return await self._upstream.unary(path, body, is_repeatable=True)
        except TimeoutError:
            raise RpcError(Code.UNAVAILABLE, NO_RESPONSE) from None
