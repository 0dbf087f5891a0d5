"""Benchmarks that resemble a Kubernetes control plane: lists of large objects, many prefix
watchers, and many leases."""

from __future__ import annotations

import re
import select
import struct
import time

from hpack import Encoder

from bench import requests
from bench.connection import Address, Connection, ReplyFailed
from bench.frames import (
    DATA,
    END_HEADERS,
    HEADERS,
    WINDOW_UPDATE,
    Script,
    frame,
    header_blocks,
    headers_of,
)
from bench.load import STALL_SECONDS_MAX, ConnectionGroup, percentile
from bench.measures import Run, Sample, WrongResult
from bench.streams import WATCH, keep_alive, message
from bench.targets import Target
from kvserver.proto import rpc_pb2 as rpc

OBJECTS = 10_000
OBJECT_BYTES = 10_000
OBJECTS_PER_PAGE = 500
"""The page size that the API server uses for its lists."""
RANGE_STREAM = "/etcdserverpb.KV/RangeStream"
GRANT = "/etcdserverpb.Lease/LeaseGrant"

PREFIXES = 100
WATCHERS_PER_PREFIX = 10
WRITES_PER_SECOND = 1000
STAMP = re.compile(rb"<@(\d{20})@>")
"""Matches the timestamp in a value: the monotonic time of the write, in nanoseconds."""

LEASES = 100_000


def list_objects(run: Run, target: Target) -> Sample:
    """Read 10,000 objects of 10 kB, by pages and in one stream."""
    prefix = b"/bench/objects/"
    value = b"o" * OBJECT_BYTES
    keys = [requests.key(number, prefix) for number in range(OBJECTS)]
    found = target.kv.Range(rpc.RangeRequest(key=keys[0], count_only=True), timeout=30)
    if not found.count:
        with ConnectionGroup(target.address, requests.PUT, 10) as group:
            group.prepare([rpc.PutRequest(key=k, value=value).SerializeToString() for k in keys])
            group.run(4)
    revision = target.revision()
    end = prefix[:-1] + b"0"
    pages = [
        rpc.RangeRequest(key=first, range_end=end, limit=OBJECTS_PER_PAGE, revision=revision)
        for first in keys[::OBJECTS_PER_PAGE]
    ]
    seconds = {}
    for name, path, list_requests in (
        ("list of 10,000 objects, pages", requests.RANGE, pages),
        (
            "list of 10,000 objects, stream",
            RANGE_STREAM,
            [rpc.RangeRequest(key=prefix, range_end=end)],
        ),
    ):
        with ConnectionGroup(target.address, path, 1) as group:
            group.prepare([request.SerializeToString() for request in list_requests])
            result = group.run(1)
        if result.data_bytes < OBJECTS * OBJECT_BYTES:
            raise WrongResult(f"{target.label}: {name}: {result.data_bytes} bytes")
        seconds[name] = result.seconds
    return Sample(seconds)


class _Watchers:
    """One connection that watches all prefixes."""

    def __init__(self, address: Address) -> None:
        self.connection = Connection(*address[:3])
        self._tail = b""
        self._unrenewed = 0
        encoder = Encoder()
        for number in range(PREFIXES):
            key = b"/bench/w/%02d/" % number
            create = rpc.WatchCreateRequest(key=key, range_end=key[:-1] + b"0")
            ask = message(rpc.WatchRequest(create_request=create).SerializeToString())
            block = encoder.encode(headers_of(WATCH, f"{address[0]}:{address[1]}", address.token))
            stream_id = 2 * number + 1
            self.connection.send_raw(
                frame(HEADERS, END_HEADERS, stream_id, block) + frame(DATA, 0, stream_id, ask)
            )

    def wait_created(self) -> None:
        """Wait until the server has confirmed every watcher."""
        data = b""
        self.connection.socket.settimeout(30)
        while data.count(b"\x18\x01") < PREFIXES:
            data += self.connection.read()

    def delays(self) -> list[float]:
        """Read once, and return the seconds since each received value was written."""
        data = self._tail + self.connection.read()
        now = time.monotonic_ns()
        self._unrenewed += len(data)
        if self._unrenewed > 1 << 29:
            opened = struct.pack(">I", self._unrenewed)
            self.connection.send_raw(frame(WINDOW_UPDATE, 0, 0, opened))
            self._unrenewed = 0
        found = list(STAMP.finditer(data))
        # At most a part of one stamp is left, which the next data completes.
        self._tail = data[max(found[-1].end() if found else 0, len(data) - 23) :]
        return [(now - int(match[1])) / 1e9 for match in found]


def many_watchers(run: Run, target: Target) -> Sample:
    """Measure the delay from a put to its event, with 1000 watchers on 100 prefixes and 1000 puts
    per second."""
    count = run.scale.watched_seconds * WRITES_PER_SECOND
    watching = [_Watchers(target.address) for _ in range(WATCHERS_PER_PREFIX)]
    writer = Connection(*target.address[:3])
    blocks = header_blocks(
        requests.PUT, f"{target.address[0]}:{target.address[1]}", target.address.token
    )
    poll = select.epoll()
    by_descriptor = {watch.connection.socket.fileno(): watch for watch in watching}
    delays: list[float] = []
    try:
        for watch in watching:
            watch.wait_created()
        for connection in (writer, *(watch.connection for watch in watching)):
            connection.socket.setblocking(False)
            poll.register(connection.socket, select.EPOLLIN)
        cpu, started, sent = target.cpu(), time.monotonic(), 0
        while len(delays) < count * WATCHERS_PER_PREFIX:
            due = min(count, int((time.monotonic() - started) * WRITES_PER_SECOND))
            while sent < due:
                put = rpc.PutRequest(
                    key=b"/bench/w/%02d/%d" % (sent % PREFIXES, sent),
                    value=b"<@%020d@>" % time.monotonic_ns() + requests.VALUE,
                )
                script = Script(blocks, [put.SerializeToString()], writer.next_stream_id)
                writer.next_stream_id += 2
                writer.send_raw(script.data)
                sent += 1
            ready = poll.poll(0.001 if sent < count else STALL_SECONDS_MAX)
            if not ready and sent == count:
                raise ReplyFailed(f"only {len(delays)} events arrived")
            for descriptor, _ in ready:
                if descriptor in by_descriptor:
                    delays += by_descriptor[descriptor].delays()
                else:
                    writer.receive()
        spent = target.cpu().per_call(cpu, len(delays))
    finally:
        poll.close()
        writer.close()
        for watch in watching:
            watch.connection.close()
    return Sample(
        {
            "watch delay p50, 1000 watchers": percentile(delays, 0.5),
            "watch delay p99, 1000 watchers": percentile(delays, 0.99),
        },
        cpu_per_call=spent,
    )


def many_leases(run: Run, target: Target) -> Sample:
    """Grant 100,000 leases and renew each."""
    first = 6_000_000
    grants = [
        rpc.LeaseGrantRequest(ID=first + number, TTL=600).SerializeToString()
        for number in range(LEASES)
    ]
    with ConnectionGroup(target.address, GRANT, 20) as group:
        group.prepare(grants)
        granted = group.run(10)
    leases = list(range(first, first + LEASES))
    cpu = target.cpu()
    renewed = keep_alive(target.address, leases, LEASES, connections=10, window=50)
    spent = target.cpu().per_call(cpu, LEASES)
    return Sample(
        {"leases granted": granted.rate, "keep-alives of 100,000 leases": renewed.rate},
        max(granted.generator_share, renewed.generator_share),
        spent,
    )
