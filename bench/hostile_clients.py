"""Hostile clients, whose requests are cheap to send and may be expensive to serve.

`python -m bench.hostile_clients NAME PORT SECONDS` runs one of them for a limited time. Responses
are not checked: the benchmark only measures whether other clients are still served.
"""

from __future__ import annotations

import contextlib
import json
import select
import socket
import struct
import sys
import time
from collections.abc import Callable, Iterable

from bench.frames import (
    DATA,
    PREFACE,
    SETTINGS,
    WINDOW_UPDATE,
    calls,
    client_opening,
    frame,
    message,
    open_stream,
)
from kvserver.proto import rpc_pb2 as rpc

RECEIVE_BYTES = 1 << 18
PUT = "/etcdserverpb.KV/Put"
RANGE = "/etcdserverpb.KV/Range"
TXN = "/etcdserverpb.KV/Txn"
WATCH = "/etcdserverpb.Watch/Watch"
KEEP_ALIVE = "/etcdserverpb.Lease/LeaseKeepAlive"
AUTH_STATUS = "/etcdserverpb.Auth/AuthStatus"
LARGE_RANGE = rpc.RangeRequest(key=b"\0", range_end=b"\0").SerializeToString()


class Attack:
    """The connections of one attack on one member. The attack ends after `seconds`."""

    def __init__(self, port: int, seconds: float) -> None:
        self._port = port
        self._ends_at = time.monotonic() + seconds
        self._streams: dict[socket.socket, memoryview] = {}

    @property
    def is_over(self) -> bool:
        return time.monotonic() >= self._ends_at

    def connect(self, opening: bytes = b"") -> socket.socket:
        connection = socket.create_connection(("127.0.0.1", self._port), timeout=30)
        connection.sendall(opening)
        connection.setblocking(False)
        return connection

    def send(self, data: bytes, connections: Iterable[socket.socket]) -> None:
        """Send `data` on each connection, and discard the responses meanwhile."""
        unsent = dict.fromkeys(connections, memoryview(data))
        while unsent and not self.is_over:
            readable, writable, _ = select.select(unsent, unsent, [], 0.1)
            with contextlib.suppress(BlockingIOError):
                for connection in readable:
                    if not connection.recv(RECEIVE_BYTES):
                        del unsent[connection]
            for connection in set(writable) & set(unsent):
                with contextlib.suppress(BlockingIOError):
                    unsent[connection] = unsent[connection][connection.send(unsent[connection]) :]
                if not unsent[connection]:
                    del unsent[connection]

    def read(self, connections: Iterable[socket.socket]) -> None:
        """Read and discard responses until the attack ends."""
        left = list(connections)
        while left and not self.is_over:
            for connection in select.select(left, [], [], 0.1)[0]:
                with contextlib.suppress(BlockingIOError):
                    if not connection.recv(RECEIVE_BYTES):
                        left.remove(connection)


def blocked_calls(attack: Attack) -> None:
    """Start calls whose responses flow control blocks, then send window updates that unblock
    none."""
    opening = PREFACE + frame(SETTINGS, 0, 0, struct.pack(">HI", 4, 0))
    connection = attack.connect(opening)
    attack.send(calls(AUTH_STATUS, b"", 20_000), [connection])
    attack.send(frame(WINDOW_UPDATE, 0, 0, struct.pack(">I", 1)) * 1900, [connection])
    attack.read([connection])


def pipelined_gets(attack: Attack) -> None:
    """Send gets without a pause on one connection."""
    connection = attack.connect(client_opening())
    attack.send(calls(RANGE, b"\n\1a", 300_000), [connection])
    attack.read([connection])


def pipelined_puts(attack: Attack) -> None:
    """Send puts without a pause on eight connections."""
    connections = [attack.connect(client_opening()) for _ in range(8)]
    body = rpc.PutRequest(key=b"/bench/k/0000000000", value=b"v" * 256).SerializeToString()
    attack.send(calls(PUT, body, 20_000), connections)
    attack.read(connections)


def large_ranges(attack: Attack) -> None:
    """Send many concurrent ranges over all keys."""
    connections = [attack.connect(client_opening()) for _ in range(4)]
    attack.send(calls(RANGE, LARGE_RANGE, 1000), connections)
    attack.read(connections)


def watches(attack: Attack) -> None:
    """Open very many watch streams on one connection, then close it."""
    body = rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=b"a")).SerializeToString()
    opened = calls(WATCH, body, 60_000)
    connection = attack.connect(client_opening())
    attack.send(opened, [connection])
    connection.close()
    attack.read([attack.connect()])


def _flood_stream(attack: Attack, path: str, body: bytes) -> None:
    """Send almost 1 MB of equal messages on one stream."""
    many = frame(DATA, 0, 1, message(body) * (16_000 // len(message(body))))
    connection = attack.connect(client_opening())
    attack.send(open_stream(path) + many * 60, [connection])
    attack.read([connection])


def watch_requests(attack: Attack) -> None:
    """Create very many watches with an old start revision on one stream."""
    create = rpc.WatchCreateRequest(key=b"a", range_end=b"b", start_revision=1)
    _flood_stream(attack, WATCH, rpc.WatchRequest(create_request=create).SerializeToString())


def _post(path: str, body: bytes, *headers: str) -> bytes:
    lines = [f"POST {path} HTTP/1.1", "Host: x", f"Content-Length: {len(body)}", *headers, "", ""]
    return "\r\n".join(lines).encode() + body


def _repeat(attack: Attack, data: bytes, connections: int) -> None:
    """Send `data` repeatedly on each of several connections until the attack ends."""
    opened = [attack.connect() for _ in range(connections)]
    while not attack.is_over:
        attack.send(data, opened)


def json_compares(attack: Attack) -> None:
    """Send JSON transactions of 2.7 MB with 900 000 empty comparisons."""
    _repeat(attack, _post("/v3/kv/txn", b'{"compare":[' + b"{}," * 900_000 + b"{}]}"), 4)


def json_watches(attack: Attack) -> None:
    """Send JSON watch requests without a pause on one stream."""
    body = json.dumps({"create_request": {"key": "YQ=="}}).encode() * 50_000
    _repeat(attack, _post("/v3/watch", body), 1)


def nested_txns(attack: Attack) -> None:
    """Send transactions of 1.4 MB that consist mostly of nested transactions and are finally
    rejected."""
    puts = [rpc.RequestOp(request_put=rpc.PutRequest(key=b"p%d" % n)) for n in range(40)]
    deleted = [rpc.DeleteRangeRequest(key=b"d%d" % n) for n in range(40)]
    deletes = [rpc.RequestOp(request_delete_range=request) for request in deleted]
    inner = rpc.RequestOp(request_txn=rpc.TxnRequest(success=deletes, failure=puts))
    middle = rpc.RequestOp(request_txn=rpc.TxnRequest(success=[inner] * 40))
    body = rpc.TxnRequest(success=[middle] * 40 + [puts[0], puts[0]]).SerializeToString()
    whole = message(body)
    pieces = [whole[at : at + 16_000] for at in range(0, len(whole), 16_000)]
    data = [frame(DATA, int(piece is pieces[-1]), 1, piece) for piece in pieces]
    while not attack.is_over:
        connections = [attack.connect(client_opening()) for _ in range(4)]
        attack.send(open_stream(TXN) + b"".join(data), connections)
        for connection in connections:
            connection.close()


def pipelined_http(attack: Attack) -> None:
    """Send small HTTP/1.1 requests without a pause."""
    _repeat(attack, b"GET /version HTTP/1.1\r\nHost: x\r\n\r\n" * 10_000, 4)


def repeated_fields(attack: Attack) -> None:
    """Send HTTP/1.1 requests that repeat one header field very many times."""
    _repeat(attack, b"GET /version HTTP/1.1\r\nHost: x\r\n" + b"a:b\r\n" * 6000 + b"\r\n", 4)


def websocket_pings(attack: Attack) -> None:
    """Send the shortest possible WebSocket frames without a pause."""
    head = ["GET /v3/watch HTTP/1.1", "Host: x", "Connection: Upgrade", "Upgrade: websocket"]
    head += ["Sec-WebSocket-Version: 13", "Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==", "", ""]
    opened = [attack.connect("\r\n".join(head).encode()) for _ in range(4)]
    while not attack.is_over:
        attack.send(b"\x89\x80\0\0\0\0" * 50_000, opened)


def keep_alives(attack: Attack) -> None:
    """Send keep-alives for a lease that doesn't exist, on one stream."""
    _flood_stream(attack, KEEP_ALIVE, rpc.LeaseKeepAliveRequest(ID=1).SerializeToString())


ATTACKS: dict[str, Callable[[Attack], None]] = {
    attack.__name__.replace("_", "-"): attack
    for attack in (
        blocked_calls,
        pipelined_gets,
        pipelined_puts,
        large_ranges,
        watches,
        watch_requests,
        keep_alives,
        nested_txns,
        json_compares,
        json_watches,
        pipelined_http,
        repeated_fields,
        websocket_pings,
    )
}

if __name__ == "__main__":
    with contextlib.suppress(OSError):  # the server may end a connection, and should
        ATTACKS[sys.argv[1]](Attack(int(sys.argv[2]), float(sys.argv[3])))
