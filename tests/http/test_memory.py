"""What HTTP handlers keep in memory is counted by the memory budget, or dropped."""

import asyncio
import json
import re
import tracemalloc
from collections.abc import Iterator
from pathlib import Path

import pytest
from websockets.asyncio.client import connect

from kvserver.app import services
from kvserver.proto import rpc_pb2
from tests.support.clients.gateway_client import b64
from tests.support.members.in_process import Member, running

pytestmark = pytest.mark.integration

VALUE = bytes(1_000_000)


@pytest.fixture
def traced() -> Iterator[None]:
    """Stop the tracing of allocations that the test starts."""
    yield
    tracemalloc.stop()


async def wait_for_watchers(member: Member, count: int) -> None:
    async with asyncio.timeout(120):
        while True:
            metrics = (await member.get("/metrics"))[1]
            if count == (int(re.findall(r"\n\w+_mvcc_watcher_total (\d+)", metrics)[0])):
                return


async def read_events(reader: asyncio.StreamReader) -> None:
    """Read and discard a watch's output until the end of its first events."""
    tail = b""
    while b"]}}\n" not in tail:
        data = await reader.read(65_536)
        assert data, "the connection was closed"
        tail = tail[-4:] + data


async def test_large_event_reaches_all_streams_without_being_copied_for_all_at_once(
    tmp_path: Path, traced: None
) -> None:
    create = {"key": b64(b"k"), "range_end": b64(b"l"), "prev_kv": True}
    body = json.dumps({"create_request": create}).encode()
    request = b"POST /v3/watch HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: %d\r\n\r\n%b"
    async with running(tmp_path, memory_budget_bytes=35 * len(VALUE)) as member:
        for number in range(8):  # more than a socket's buffers hold
            await member.kv.Put(rpc_pb2.PutRequest(key=b"k%d" % number, value=VALUE))
        host, _, port = member.address.rpartition(":")
        connections = [await asyncio.open_connection(host, port) for _ in range(20)]
        writers = [writer for _, writer in connections]
        for writer in writers:
            writer.write(request % (len(body), body))
        await wait_for_watchers(member, len(writers))
        tracemalloc.start()
        await member.kv.DeleteRange(rpc_pb2.DeleteRangeRequest(key=b"k", range_end=b"l"))
        await asyncio.gather(*[read_events(reader) for reader, _ in connections])
        assert tracemalloc.get_traced_memory()[1] < 120 * len(VALUE)
        for writer in writers:
            writer.close()


async def test_idle_websockets_keep_neither_their_last_request_nor_their_last_response(
    tmp_path: Path, traced: None
) -> None:
    async with running(tmp_path) as member:
        url = f"ws://{member.address}/v3/watch"
        sockets = [await connect(url, proxy=None, max_size=None, open_timeout=60) for _ in range(8)]
        await member.kv.Put(rpc_pb2.PutRequest(key=b"k", value=VALUE))
        request = json.dumps({"create_request": {"key": b64(b"k"), "start_revision": 1}})
        tracemalloc.start()
        for socket in sockets:
            await socket.send(request.replace(" ", " " * 50_000))
            assert "created" in str(await socket.recv())
            assert len(await socket.recv()) > len(VALUE)
        ours = tracemalloc.Filter(True, f"{Path(services.__file__).parents[1]}/*")
        held = tracemalloc.take_snapshot().filter_traces([ours]).statistics("filename")
        assert sum(one.size for one in held if "http" in str(one.traceback)) < len(VALUE), held[:5]
        for socket in sockets:
            await socket.close()


async def test_large_query_is_refused(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        for path in ("/health", "/livez", "/readyz"):
            assert (await member.get(f"{path}?{'&'.join('a' * 16)}"))[0] == 200
            assert (await member.get(f"{path}?{'&'.join('a' * 17)}"))[0] == 414
            assert (await member.get(f"{path}?exclude={'a' * 1024}"))[0] == 414
