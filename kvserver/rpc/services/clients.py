"""The Clients gRPC service, which helps an administrator find the source of a member's load.

It lists this member's clients and busiest keys, and can disconnect a client or cancel a watch.
It also reports when each user was last used. It is a Keydeck extension. If authentication is
enabled, it requires the root role."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator
from itertools import islice
from typing import Final

from kvserver import errors
from kvserver.member.reads import answer_late
from kvserver.membership import Membership
from kvserver.observability.logs import Logger
from kvserver.proto import clients_pb2
from kvserver.rpc.access import Access
from kvserver.rpc.diagnostics.busy_keys import BusyKeys, KeyUse
from kvserver.rpc.interceptor import Interceptor, parse
from kvserver.rpc.last_use import LastUseRecorder
from kvserver.rpc.local_call import AnyCall
from kvserver.transport import Method, StreamingCall
from kvserver.transport.http2.connection import Http2Connection
from kvserver.transport.http2.grpc_call import GrpcCall
from kvserver.transport.traffic import Traffic
from kvserver.watch.hub import WatchHub
from kvserver.watch.watcher import StreamState

PREFIX: Final = "/keydeckpb.Clients/"
KEEP_ALIVE: Final = "/etcdserverpb.Lease/LeaseKeepAlive"
CLIENTS_MAX: Final = 10_000
WATCHES_MAX: Final = 1_000
BUSY_KEYS_MAX: Final = 100
COUNT_SECONDS_MAX: Final = 60


class ClientsService:
    """The gRPC service that lists and disconnects this member's clients."""

    def __init__(
        self,
        traffic: Traffic,
        busy_keys: BusyKeys,
        last_use: LastUseRecorder,
        member_id: int,
        membership: Membership,
        hub: WatchHub,
        interceptor: Interceptor,
        access: Access,
        log: Logger,
    ) -> None:
        self._traffic = traffic
        self._busy_keys = busy_keys
        self._last_use = last_use
        self._member_id = member_id
        self._membership = membership
        self._hub = hub
        self._interceptor = interceptor
        self._access = access
        self._log = log

    def methods(self, request_bytes_max: int) -> Iterator[Method]:
        unary = {
            "List": self.list_clients,
            "BusyKeys": self.count_busy_keys,
            "Disconnect": self.disconnect,
            "CancelWatch": self.cancel_watch,
            "LastUse": self.last_use,
        }
        return self._interceptor.methods(PREFIX, unary, request_bytes_max, served_by_learners=unary)

    def list_clients(self, call: AnyCall, body: bytes) -> bytes:
        """List the connected clients and the recent slow calls. If the request has an address, list
        only that client, with its watches. Raises `RequestError` if no client has that address."""
        address = parse(clients_pb2.ClientsRequest, body).address
        connections = [self._connection(address)] if address else self._connections()
        watches = self._watch_streams()
        response = clients_pb2.ClientsResponse()
        for connection in islice(connections, CLIENTS_MAX):
            client = self._describe(connection, watches[connection.table])
            if address:
                client.watches.extend(islice(_open_watches(watches[connection.table]), WATCHES_MAX))
            response.clients.append(client)
        response.slow_calls.extend(
            clients_pb2.SlowCall(
                time=int(slow.began),
                address=slow.remote,
                method=slow.path,
                seconds=slow.took_seconds,
                content=slow.content,
            )
            for slow in self._traffic.recent_slow_calls
        )
        return response.SerializeToString()

    def count_busy_keys(self, call: AnyCall, body: bytes) -> None:
        """Count requests by key for the requested time, then respond with the busiest keys. Raises
        `RequestError` if the time is out of range."""
        seconds = parse(clients_pb2.BusyKeysRequest, body).seconds
        if not 1 <= seconds <= COUNT_SECONDS_MAX:
            raise errors.RequestError(
                f"keydeck: seconds must be from 1 to {COUNT_SECONDS_MAX}, not {seconds}",
                errors.Code.INVALID_ARGUMENT,
            )

        def answer(counts: Counter[KeyUse]) -> bytes:
            response = clients_pb2.BusyKeysResponse(member_id=self._member_id)
            response.keys.extend(_busiest(counts))
            return response.SerializeToString()

        self._busy_keys.count(seconds, lambda counts: answer_late(call, lambda: answer(counts)))

    def disconnect(self, call: AnyCall, body: bytes) -> bytes:
        """Close a client's connection. Most clients reconnect automatically. Raises `RequestError`
        if the connection doesn't exist or is the caller's own."""
        address = parse(clients_pb2.DisconnectRequest, body).address
        connection = self._connection(address)
        if call.remote.address == address:
            raise errors.RequestError(
                "keydeck: this is your own connection; you can only disconnect other clients",
                errors.Code.INVALID_ARGUMENT,
            )
        self._log.warn(
            "disconnecting a client at an administrator's request",
            remote=address,
            by=self._user(call),
        )
        connection.abort()
        return b""

    def cancel_watch(self, call: AnyCall, body: bytes) -> bytes:
        """Cancel a watch of another client, and send that client a cancellation response. Raises
        `RequestError` if the connection or the watch doesn't exist."""
        request = parse(clients_pb2.CancelWatchRequest, body)
        connection = self._connection(request.address)
        for stream, watches in self._watch_streams()[connection.table]:
            if stream.stream_id == request.stream_id and request.watch_id in watches.watchers:
                self._hub.cancel(watches, request.watch_id)
                self._log.warn(
                    "cancelled a client's watch at an administrator's request",
                    remote=request.address,
                    watch_id=request.watch_id,
                    by=self._user(call),
                )
                return b""
        raise errors.RequestError(
            f"keydeck: there is no such watch: client {request.address} has no watch "
            f"{request.watch_id} on stream {request.stream_id}",
            errors.Code.NOT_FOUND,
        )

    def last_use(self, call: AnyCall, body: bytes) -> bytes:
        """Report when each user last made a request to this member, and which members a client must
        ask for a complete answer."""
        parse(clients_pb2.LastUseRequest, body)
        record = self._last_use.current()
        members = self._membership.known_members()
        return clients_pb2.LastUseResponse(
            member_id=self._member_id,
            since=record.since,
            times=record.times,
            members={member.id: member.name for member in members if member.is_started},
        ).SerializeToString()

    def _connections(self) -> Iterator[Http2Connection]:
        for connection in self._traffic.connections:
            if isinstance(connection, Http2Connection):
                yield connection

    def _connection(self, address: str) -> Http2Connection:
        for connection in self._connections():
            if address and connection.remote.address == address:
                return connection
        raise errors.RequestError(
            f"keydeck: no client is connected from {address!r}", errors.Code.NOT_FOUND
        )

    def _watch_streams(self) -> defaultdict[object, list[tuple[StreamingCall, StreamState]]]:
        """Return the open watch streams, grouped by connection (the key is its `StreamTable`)."""
        grouped: defaultdict[object, list[tuple[StreamingCall, StreamState]]] = defaultdict(list)
        for watches in self._hub.streams:
            if isinstance(watches.output, StreamingCall):  # skip streams of the JSON gateway
                grouped[watches.output.table].append((watches.output, watches))
        return grouped

    def _describe(
        self, connection: Http2Connection, watches: list[tuple[StreamingCall, StreamState]]
    ) -> clients_pb2.ConnectedClient:
        paths = Counter(
            stream.method.path
            for stream in connection.table.streams.values()
            if isinstance(stream, GrpcCall)
        )
        head = connection.requests.decoder.newest_head
        metadata = {} if head is None else head.metadata
        user = connection.remote.user if self._access.store.is_enabled else ""
        return clients_pb2.ConnectedClient(
            address=connection.remote.address,
            user=user or connection.remote.common_name,
            agent=str(metadata.get("user-agent", "")).encode(errors="replace").decode(),
            connected_seconds=int(connection.table.context.loop.time() - connection.opened_at),
            requests=connection.table.calls_ended,
            messages=connection.writer.stream_message_count,
            bytes_received=connection.bytes_received,
            bytes_sent=connection.writer.bytes_sent,
            open_calls=paths.total(),
            watch_count=sum(len(state.watchers) for _, state in watches),
            lease_streams=paths[KEEP_ALIVE],
        )

    def _user(self, call: AnyCall) -> str:
        return self._access.identity(call).username


def _open_watches(
    streams: list[tuple[StreamingCall, StreamState]],
) -> Iterator[clients_pb2.OpenWatch]:
    for stream, watches in streams:
        for watcher in watches.watchers.values():
            yield clients_pb2.OpenWatch(
                stream_id=stream.stream_id,
                watch_id=watcher.id,
                key=watcher.key,
                range_end=watcher.end,
            )


def _busiest(counts: Counter[KeyUse]) -> Iterator[clients_pb2.BusyKey]:
    totals: Counter[tuple[bytes, bytes]] = Counter()
    for use, count in counts.items():
        totals[use.key, use.range_end] += count
    for (key, end), _ in totals.most_common(BUSY_KEYS_MAX):
        reads = counts[KeyUse(key, end, is_write=False)]
        writes = counts[KeyUse(key, end, is_write=True)]
        yield clients_pb2.BusyKey(key=key, range_end=end, reads=reads, writes=writes)
