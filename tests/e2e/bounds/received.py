"""The inputs that cost the most before they are executed: compressed, unfinished or unread."""

from __future__ import annotations

import contextlib
import gzip
import socket
from collections import deque
from collections.abc import Callable
from functools import cache
from pathlib import Path

from kvserver.http.gateway.json_decoder import VALUES_PER_TXN_OP
from kvserver.limits import TXN_OPS_MAX
from kvserver.proto import rpc_pb2 as rpc
from kvserver.transport.http2 import frames, hpack_encoder
from tests.support.clients.wire import delimited
from tests.support.members.clusters import SECONDS_MAX
from tests.support.members.cost import CEILING_BYTES, LARGE, PREFIX, Caller, Case
from tests.support.members.servers import wait_until

KV, WATCH = "/etcdserverpb.KV/", "/etcdserverpb.Watch/Watch"
STREAMS = (
    WATCH, KV + "RangeStream", "/etcdserverpb.Lease/LeaseKeepAlive",
    "/etcdserverpb.Maintenance/Snapshot", "/v3electionpb.Election/Observe",
    "/grpc.health.v1.Health/Watch", "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
)  # fmt: skip
HTTP_PATHS = ("/metrics", "/health", "/livez", "/readyz", "/version", "/debug/vars")
LOGGED_BYTES_MAX = 5_000_000
HELLO = frames.PREFACE + frames.settings([])
OVERFLOW_LOOKALIKE = delimited(15, b"\xff" * 10)
WEBSOCKET = (
    "Connection: Upgrade", "Upgrade: websocket", "Sec-WebSocket-Version: 13",
    "Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==",
)  # fmt: skip

Input = Callable[[str], bytes]
"""Returns the bytes for one connection, given the caller's token."""


def sent(
    entrance: str,
    name: str,
    data: Input,
    connections: int = 1,
    user: str | None = None,
    fills_limit: bool = False,
) -> Case:
    """Return a case that sends `data` on each connection, reads nothing, and waits until the member
    is idle. An `entrance` below /raft is on the peer port."""

    def send(caller: Caller) -> None:
        process, content = caller.process, data(caller.token)
        logged_before = process.log_path.stat().st_size
        port = process.peer_port if entrance.startswith("/raft") else process.client_port
        unsent: dict[socket.socket, memoryview] = {}
        for _ in range(connections):
            connection = socket.create_connection((process.host, port), SECONDS_MAX)
            connection.setblocking(False)
            unsent[caller.cleanup.enter_context(connection)] = memoryview(content)
        states: deque[str] = deque(maxlen=5)

        def is_idle() -> bool:
            while send_more(unsent):
                states.clear()
            states.append(Path(f"/proc/{process.pid}/stat").read_text().rpartition(") ")[2][0])
            return states.count("S") == states.maxlen

        wait_until(is_idle, SECONDS_MAX, "the member has processed the input")
        assert process.log_path.stat().st_size - logged_before < LOGGED_BYTES_MAX

    held_bytes = CEILING_BYTES if fills_limit else 0
    return Case(entrance, name, send, None, only_user=user, held_bytes=held_bytes)


def send_more(unsent: dict[socket.socket, memoryview]) -> bool:
    """Send what the sockets accept without waiting. Return whether they accepted anything."""
    sent_bytes = 0
    for connection, rest in unsent.items():
        with contextlib.suppress(ConnectionError, BlockingIOError):
            size = connection.send(rest)
            unsent[connection] = rest[size:]
            sent_bytes += size
    return sent_bytes > 0


@cache
def compressed(body: bytes) -> bytes:
    data = gzip.compress(body, 6)
    return b"\1" + len(data).to_bytes(4) + data


def plain(body: bytes) -> bytes:
    return b"\0" + len(body).to_bytes(4) + body


def head(path: str, token: str) -> bytes:
    fields = {
        ":method": "POST", ":scheme": "http", ":path": path, "content-type": "application/grpc",
        "grpc-encoding": "gzip", **({"token": token} if token else {}),
    }  # fmt: skip
    return b"".join(hpack_encoder.field(k.encode(), v.encode()) for k, v in fields.items())


def calls(path: str, count: int, body: Callable[[], bytes], ends: bool, more: bytes = b"") -> Input:
    """Open `count` calls with the headers `more`. If it `ends` them, it does so at once."""

    def data(token: str) -> bytes:
        block, content, size = head(path, token) + more, body(), frames.FRAME_BYTES_DEFAULT
        ids, parts = range(1, 2 * count, 2), [HELLO]
        for stream_id in ids:
            parts.append(frames.frame(frames.HEADERS, frames.END_HEADERS, stream_id, block))
            for at in range(0, len(content), size):
                parts.append(frames.frame(frames.DATA, 0, stream_id, content[at : at + size]))
        parts += [frames.frame(frames.DATA, frames.END_STREAM, number) for number in ids if ends]
        return b"".join(parts)

    return data


def http(method: str, path: str, body: bytes = b"", *headers: str, count: int = 1) -> Input:
    def data(token: str) -> bytes:
        lines = [f"{method} {path} HTTP/1.1", "Host: x", *headers]
        lines += [f"Authorization: {token}"] * bool(token)
        lines += [f"Content-Length: {len(body)}"] * (not headers)
        return ("\r\n".join([*lines, "", ""]).encode() + body) * count

    return data


def repeated_fields(size: int) -> bytes:
    """A message that every request type parses field by field."""
    return compressed(b"\x78\x00" * (size // 2) + OVERFLOW_LOOKALIKE)


def unfinished(path: str) -> Input:
    return lambda token: http("POST", path, b"0" * 4_000_000, "Content-Length: 4000001")(token)


def cancellations() -> bytes:
    return compressed(delimited(2, b"\x08\x00" * 65_000) + OVERFLOW_LOOKALIKE) * 30


def one_large_value() -> bytes:
    return plain(rpc.RangeRequest(key=LARGE + b"000000", serializable=True).SerializeToString())


def long_key() -> bytes:
    return compressed(delimited(1, bytes(2_000_000)))


def long_watch_keys() -> bytes:
    """As many requests as fit into a stream's first window."""
    return compressed(delimited(1, delimited(1, PREFIX + bytes(2_000_000)))) * 25


def long_range_end() -> bytes:
    request = rpc.RangeRequest(key=LARGE, range_end=LARGE + b"z" * 1_500_000, serializable=True)
    return compressed(request.SerializeToString())


HPACK_BOMB = b"\x40\x01x\x7f\xa1\x1e" + b"v" * 4000 + b"\xbe" * 250
"""Adds a field of 4 kB to the table, and refers to it until the headers have a megabyte."""
REPEATED_HEADERS = b"\x90" * 4000
"""References to one field of the static table."""
EMOJI = "\N{GRINNING FACE}".encode()
"""A decoded string with this character takes four bytes for each of its characters."""
DISTINCT_HEADERS = b"".join(hpack_encoder.field(b"%03x" % number, EMOJI) for number in range(1500))
WIDE_HEADER = hpack_encoder.field(b"x", b"v" * 16_000 + EMOJI)
METADATA = ("Content-Length: 3", *(f"Grpc-Metadata-{number}: ab" for number in range(2750)))
"""Headers that the gateway copies, for a body that is never finished."""
MANY_VALUES = b'{"compare":[' + b"{}," * (VALUES_PER_TXN_OP * TXN_OPS_MAX // 2 - 2) + b"{}]}"
ONE, ANY = {"user": "anonymous"}, {"user": "anonymous", "fills_limit": True}

CASES = [
    sent(KV + "Range", "compressed, unfinished", calls(KV + "Range", 900, long_key, False)),
    sent(KV + "Range", "compressed, ended at once", calls(KV + "Range", 60, long_key, True)),
    sent(KV + "Range", "unread", calls(KV + "Range", 60, one_large_value, True), user="reader"),
    sent(
        KV + "Txn",
        "a million compressed operations",
        calls(KV + "Txn", 2, lambda: compressed(b"\x12\x00" * 1_000_000), True),
    ),
    sent(WATCH, "repeated compressed fields", calls(WATCH, 4, cancellations, False)),
    sent(
        WATCH,
        "compressed keys",
        calls(WATCH, 12, long_watch_keys, False),
        user="reader",
        fills_limit=True,
    ),
    sent(
        STREAMS[-1],
        "replaced fields",
        calls(STREAMS[-1], 400, lambda: compressed(b"\x2a\x00\x3a\x00" * 16_000), False),
        **ONE,
    ),
    sent(
        STREAMS[1],
        "compressed range ends",
        calls(STREAMS[1], 250, long_range_end, True),
        user="reader",
        fills_limit=True,
    ),
    sent(WATCH, "many short messages", calls(WATCH, 2, lambda: plain(b"") * 10_000, False)),
    *(
        sent(path, "compressed", calls(path, 10, lambda: repeated_fields(2_000_000) * 2, False))
        for path in STREAMS
    ),
    sent(KV + "Put", "HPACK bombs", calls(KV + "Put", 100, bytes, False, HPACK_BOMB), 8, **ONE),
    sent(WATCH, "repeated headers", calls(WATCH, 2500, bytes, False, REPEATED_HEADERS), **ANY),
    sent(WATCH, "distinct headers", calls(WATCH, 1000, bytes, False, DISTINCT_HEADERS), **ANY),
    sent(WATCH, "wide characters", calls(WATCH, 6000, bytes, False, WIDE_HEADER), **ANY),
    sent(KV + "Put", "open calls", calls(KV + "Put", 40_000, bytes, False), 3, **ONE),
    sent(
        KV + "Put",
        "unfinished, on many connections",
        calls(KV + "Put", 10, lambda: plain(bytes(1_000_000))[:-1], False),
        60,
        **ANY,
    ),
    sent("/v3/kv/put", "unfinished, on many connections", unfinished("/v3/kv/put"), 150, **ANY),
    sent("/raft", "unfinished, on many connections", unfinished("/raft"), 150, **ANY),
    sent("/v3/watch", "distinct headers", http("POST", "/v3/watch", b"{}", *METADATA), 600, **ANY),
    sent("/v3/kv/txn", "many values", http("POST", "/v3/kv/txn", MANY_VALUES), 20),
    sent("/v3/watch", "many objects", http("POST", "/v3/watch", b"{}" * 5000), 2),
    sent("/v3/watch", "many strings", http("POST", "/v3/watch", b"{" + b'""' * 500_000), **ONE),
    sent(
        "/v3/watch",
        "empty WebSocket frames",
        http("GET", "/v3/watch", b"\x82\x80...." * 20_000, *WEBSOCKET),
        **ONE,
    ),
    *(sent(path, "pipelined", http("GET", path, count=16), 10, **ONE) for path in HTTP_PATHS),
]
