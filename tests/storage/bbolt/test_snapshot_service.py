"""Maintenance.Snapshot over the real transport, with a real client (spec/maintenance.md §6)."""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import grpc
import grpc.aio
import pytest

from kvserver.limits import SNAPSHOT_STREAMS_MAX
from kvserver.proto import rpc_pb2
from kvserver.rpc.interceptor import Interceptor
from kvserver.rpc.services.snapshot import SnapshotMessages, SnapshotService
from kvserver.storage.bbolt.spool import ClosableView
from kvserver.storage.filesystem import RealFileSystem
from tests.storage.bbolt.images import contents, revision
from tests.support import grpc_stubs
from tests.support.members.fake_member import FakeMember, serving, until
from tests.support.storage.memory_backend import MemoryBackend

pytestmark = pytest.mark.integration

Stub = grpc_stubs.MaintenanceStub


class Served:
    """A snapshot service over an in-memory backend. It counts the open views."""

    def __init__(self, directory: Path) -> None:
        self.backend = MemoryBackend()
        self.member = FakeMember()
        self.open_views = 0
        self.service = SnapshotService(
            self.member.scheduler, self._view, str(directory), Interceptor(self.member)
        )

    def _view(self) -> ClosableView:
        served, view = self, self.backend.open_snapshot()
        served.open_views += 1

        class Counted:
            items = view.items
            is_open = True

            def close(self) -> None:
                served.open_views -= self.is_open
                self.is_open = False
                view.close()

        return Counted()

    def fill(self, records: int, size_bytes: int) -> None:
        self.backend.put("cluster", b"clusterVersion", b"3.6.0")
        for main in range(2, records + 2):
            self.backend.append(revision(main), bytes(size_bytes))

    @asynccontextmanager
    async def stub(self) -> AsyncIterator[Stub]:
        try:
            # A growing window would hide a stalled reader.
            async with serving(self.service.methods(1000), ("grpc.http2.bdp_probe", 0)) as channel:
                yield Stub(channel)
        finally:
            self.service.stop()


async def test_snapshot_stream_sends_the_database_file_in_chunks_and_then_its_checksum(
    tmp_path: Path,
) -> None:
    """All chunks but the last are full, and each has the remaining size and the version
    (spec/maintenance.md N1-N5)."""
    served = Served(tmp_path)
    served.fill(700, 1000)
    async with served.stub() as stub:
        messages = [message async for message in stub.Snapshot(rpc_pb2.SnapshotRequest())]
    *chunks, digest = messages
    image = b"".join(chunk.blob for chunk in chunks)
    assert {len(chunk.blob) for chunk in chunks[:-1]} == {32_768}
    assert 0 < len(chunks[-1].blob) <= 32_768
    sent = 0
    for chunk in chunks:
        sent += len(chunk.blob)
        assert chunk.remaining_bytes == len(image) - sent
    assert (digest.blob, digest.remaining_bytes) == (hashlib.sha256(image).digest(), 0)
    assert {message.version for message in messages} == {"3.6.0"}
    assert not any(message.HasField("header") for message in messages)
    assert len(image) % 512 == 0
    assert len(contents(image)[b"key"]) == 700
    assert served.open_views == 0


def test_snapshot_messages_contain_the_number_of_remaining_bytes() -> None:
    """The image has 303104 bytes, as in spec/maintenance.md §11 case 21."""
    messages = SnapshotMessages(303_104, "")
    remaining = []
    while messages.remaining:
        size = min(32_768, messages.remaining)
        remaining.append(rpc_pb2.SnapshotResponse.FromString(messages.chunk(bytes(size))))
    assert [message.remaining_bytes for message in remaining] == [
        270_336, 237_568, 204_800, 172_032, 139_264, 106_496, 73_728, 40_960, 8_192, 0,
    ]  # fmt: skip
    assert [len(message.blob) for message in remaining] == [32_768] * 9 + [8_192]
    last = rpc_pb2.SnapshotResponse.FromString(messages.encode(b"d" * 32))
    assert (last.blob, last.remaining_bytes, last.version) == (b"d" * 32, 0, "")


async def test_snapshot_stream_sends_no_empty_chunk_if_the_file_fills_its_last_chunk_exactly(
    tmp_path: Path,
) -> None:
    """The image is exactly two chunks long (spec/maintenance.md N3)."""
    served = Served(tmp_path)
    served.fill(11, 4000)  # eleven leaves, a branch, a root and the metas fill 16 pages
    served.backend.put("auth", b"k", bytes(4000))
    async with served.stub() as stub:
        messages = [message async for message in stub.Snapshot(rpc_pb2.SnapshotRequest())]
    assert [len(message.blob) for message in messages] == [32_768, 32_768, 32]


async def test_writes_continue_while_a_snapshot_file_is_built(tmp_path: Path) -> None:
    """Concurrent writes make progress and are not in the image (spec/maintenance.md N6)."""
    served = Served(tmp_path)
    served.fill(20_000, 300)
    turns = 0

    async def write() -> None:
        nonlocal turns
        await until(lambda: served.open_views > 0)
        while served.open_views:
            turns += 1
            served.backend.append(revision(100_000 + turns), b"later")
            await asyncio.sleep(0)

    async with served.stub() as stub:
        writing = asyncio.create_task(write())
        messages = [message async for message in stub.Snapshot(rpc_pb2.SnapshotRequest())]
        await writing
    assert turns > 20
    image = b"".join(message.blob for message in messages[:-1])
    assert len(contents(image)[b"key"]) == 20_000


async def test_cancelled_snapshot_releases_its_stream_and_database_view(tmp_path: Path) -> None:
    served = Served(tmp_path)
    served.fill(3000, 4000)
    async with served.stub() as stub:
        call = stub.Snapshot(rpc_pb2.SnapshotRequest())
        await call.read()
        call.cancel()
        await until(lambda: served.service.streams == 0)
        assert served.open_views == 0
        messages = [message async for message in stub.Snapshot(rpc_pb2.SnapshotRequest())]
        assert len(messages[-1].blob) == 32


async def test_more_snapshots_than_are_sent_at_a_time_all_finish(tmp_path: Path) -> None:
    served = Served(tmp_path)
    served.fill(100, 4000)
    async with served.stub() as stub:

        async def checksum() -> bytes:
            return [part.blob async for part in stub.Snapshot(rpc_pb2.SnapshotRequest())][-1]

        checksums = await asyncio.gather(*[checksum() for _ in range(2 * SNAPSHOT_STREAMS_MAX)])
    assert len(set(checksums)) == 1


async def test_full_disk_fails_the_snapshot_request_but_does_not_stop_the_member(
    tmp_path: Path,
) -> None:
    served = Served(tmp_path / "missing")
    served.fill(10, 10)
    async with served.stub() as stub:
        with pytest.raises(grpc.aio.AioRpcError) as refused:
            await stub.Snapshot(rpc_pb2.SnapshotRequest()).read()
    assert refused.value.code() is grpc.StatusCode.UNAVAILABLE
    assert "cannot build the snapshot: No such file" in str(refused.value.details())
    assert served.open_views == 0


@pytest.mark.parametrize("cause", ["too little space left", "has stopped reading"])
async def test_backup_with_a_stalled_reader_gives_its_disk_space_back(
    tmp_path: Path, cause: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    served = Served(tmp_path)
    served.fill(6000, 4000)
    if "reading" in cause:
        monkeypatch.setattr("kvserver.rpc.services.snapshot.STALL_SECONDS", 0.2)
    with (tmp_path / "file").open("w+b") as file:
        monkeypatch.setattr("tempfile.TemporaryFile", lambda **_: file)
        async with served.stub() as stub:
            call = stub.Snapshot(rpc_pb2.SnapshotRequest())
            with pytest.raises(grpc.aio.AioRpcError, match=cause) as failed:
                await call.read()
                if "space" in cause:
                    monkeypatch.setattr(RealFileSystem, "free_bytes", lambda *_: 0)
                await until(lambda: file.closed)
                while await call.read():
                    pass
    assert failed.value.code().name == ("RESOURCE_EXHAUSTED" if "space" in cause else "UNAVAILABLE")


async def test_learner_serves_snapshots(tmp_path: Path) -> None:
    """Learner serves snapshots (spec/maintenance.md N6)."""
    served = Served(tmp_path)
    served.member.is_learner = True
    async with served.stub() as stub:
        messages = [message async for message in stub.Snapshot(rpc_pb2.SnapshotRequest())]
    assert len(messages[-1].blob) == 32
