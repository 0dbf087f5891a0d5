"""Slow and private object stores, a stalled member, a full TMPDIR, and interrupted restores."""

from __future__ import annotations

import io
import itertools
import os
import shutil
import signal
import ssl
import tempfile
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from datetime import timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from operator import methodcaller
from pathlib import Path
from types import SimpleNamespace

import grpc
import pytest

from kvserver.backup import Target, TargetError, bucket, format, open_target, source, target
from kvserver.client import Client
from kvserver.client.config import ClientConfig
from kvserver.errors import BackupError
from kvserver.proto import rpc_pb2
from kvserver.storage import temporary
from kvserver.storage.bbolt import importer, restore
from kvserver.tools.kvutl import owner
from kvserver.tools.kvutl.main import run as kvutl
from tests.backup.helpers import write_series
from tests.support.access.certificates import Authority
from tests.support.programs.s3 import WRITER
from tests.tools.cli.calling import call


class SlowStore(BaseHTTPRequestHandler):
    """Takes half a second to store a megabyte. Refuses three of four reads, and of four writes to
    `busy`. Ignores `start-after`."""

    statuses = itertools.cycle([503, 503, 503, 200])
    cuts: Iterator[int] = iter(())
    """The lengths at which the next responses break off."""

    def do_GET(self) -> None:
        rest = "<Size>1</Size><LastModified>2026-01-01T00:00:00Z</LastModified>"
        found = "".join(f"<Contents><Key>users/{n}</Key>{rest}</Contents>" for n in "123")
        listing = f"<ListBucketResult>{found}</ListBucketResult>".encode()
        body = listing if "list-type" in self.path else b"x"
        self.send_response(403 if "archived" in self.path else next(self.statuses))
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body[: next(self.cuts, None)])

    def do_PUT(self) -> None:
        size = int(self.headers["Content-Length"])
        threading.Event().wait(size / 2e6)
        self.rfile.read(size)
        self.send_response(next(self.statuses) if "busy" in self.path else 200)
        self.send_header("ETag", "x")
        self.end_headers()

    def do_DELETE(self) -> None:
        self.send_response(204)
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


@contextmanager
def slow_store(tls: ssl.SSLContext | None = None) -> Iterator[int]:
    with ThreadingHTTPServer(("127.0.0.1", 0), SlowStore) as server:
        server.socket = tls.wrap_socket(server.socket, server_side=True) if tls else server.socket
        threading.Thread(target=server.serve_forever, args=[0.05]).start()
        try:
            yield server.server_port
        finally:
            server.shutdown()


def upload(url: str, size: int = 1) -> None:
    open_target(url, WRITER).write("name", io.BytesIO(bytes(size)))


def test_upload_may_take_longer_than_a_download_may_stall(monkeypatch) -> None:
    monkeypatch.setitem(bucket.TIMEOUTS, "read_timeout", "100ms")
    with slow_store() as port:
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{port}")
        upload("s3://bucket", 1_000_000)


@pytest.fixture(autouse=True)
def quick_retries(monkeypatch) -> None:
    monkeypatch.setitem(bucket.RETRIES["backoff"], "init_backoff", timedelta(milliseconds=1))


@pytest.fixture
def store(monkeypatch) -> Iterator[Target]:
    monkeypatch.setattr(SlowStore, "statuses", itertools.cycle([503, 503, 503, 200]))
    with slow_store() as port:
        yield open_target(f"s3://bucket?endpoint=http://127.0.0.1:{port}", WRITER)


def test_download_outlasts_a_busy_store(store: Target) -> None:
    store.read("name", file := io.BytesIO())
    assert len(list(store.list("users"))) == 3
    assert file.getvalue() == b"x"


@pytest.mark.parametrize("size", [1, 140_000])
def test_upload_outlasts_a_busy_store(store: Target, size: int) -> None:
    store.write("busy", io.BytesIO(bytes(size)))


def test_listing_starts_after_a_name_if_the_store_ignores_it(store: Target, monkeypatch) -> None:
    monkeypatch.setattr(SlowStore, "statuses", itertools.repeat(200))
    assert list(store.list("users", after="users/2")) == [("users/3", 1)]


def test_listing_that_breaks_off_is_retried_six_times(store: Target, monkeypatch) -> None:
    monkeypatch.setattr(SlowStore, "statuses", itertools.repeat(200))
    monkeypatch.setattr(SlowStore, "cuts", itertools.repeat(20, 7 + 6))
    with pytest.raises(TargetError):
        list(store.list("users"))
    assert len(list(store.list("users"))) == 3


def test_unreadable_object_is_named() -> None:
    with slow_store() as port:
        store = open_target(f"s3://bucket?endpoint=http://127.0.0.1:{port}", WRITER)
        with pytest.raises(TargetError, match="can't read archived in s3://bucket"):
            store.read("archived", io.BytesIO())


@pytest.mark.integration
def test_tls_failures_are_named_and_a_private_ca_is_trusted(tmp_path: Path, monkeypatch) -> None:
    authority, tls = Authority(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(*authority.issue("s3", "127.0.0.1").write(tmp_path, "s3"))
    monkeypatch.delenv("AWS_CA_BUNDLE", raising=False)
    with slow_store(tls) as port, slow_store() as plain:
        with pytest.raises(
            TargetError, match="unknown issuer: name the CA's file in AWS_CA_BUNDLE"
        ):
            upload(f"s3://bucket?endpoint=https://127.0.0.1:{port}")
        with pytest.raises(TargetError, match="doesn't speak TLS"):
            upload(f"s3://bucket?endpoint=https://127.0.0.1:{plain}")
        monkeypatch.setenv("AWS_CA_BUNDLE", str(authority.identity.write(tmp_path, "ca")[0]))
        upload(f"s3://bucket?endpoint=https://127.0.0.1:{port}")
        with pytest.raises(TargetError, match=r"its certificate is invalid \(NotValidForName\)"):
            upload(f"s3://bucket?endpoint=https://localhost:{port}")


@pytest.mark.parametrize("chunks", [0, 1])
def test_stalled_snapshot_is_given_up_for_another_member(monkeypatch, request, chunks: int) -> None:
    monkeypatch.setattr("kvserver.client.monitor.PROBE_LATE_SECONDS", 3600)
    now = [0.0]

    def stall(*_: object) -> None:
        now[0] += 1

    class Stalling:
        def Status(self, *_):
            return rpc_pb2.StatusResponse()

        def Snapshot(self, _, context):
            context.add_callback((ended := threading.Event()).set)
            if chunks:
                yield rpc_pb2.SnapshotResponse(blob=b"x", remaining_bytes=1)
            else:
                stall()
            ended.wait()

    server = grpc.server(ThreadPoolExecutor())
    encode = methodcaller("SerializeToString")
    methods = {
        "Status": grpc.unary_unary_rpc_method_handler(Stalling().Status, None, encode),
        "Snapshot": grpc.unary_stream_rpc_method_handler(Stalling().Snapshot, None, encode),
    }
    handler = grpc.method_handlers_generic_handler("etcdserverpb.Maintenance", methods)
    server.add_generic_rpc_handlers([handler])
    addresses = [f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}" for _ in range(2)]
    server.start()
    request.addfinalizer(lambda: server.stop(None))
    clock = SimpleNamespace(monotonic=lambda: now[0], wall=float)
    with Client(
        replace(ClientConfig.of(addresses, timeout_seconds=60), connect_seconds=60)
    ) as client:
        cluster = source.Source(client, clock, stall_seconds=0.1)
        for address in addresses:
            with pytest.raises(BackupError, match=f"{address} has stalled"):
                cluster.download(io.BytesIO(), 0, stall)


@pytest.fixture
def url(tmp_path: Path, monkeypatch) -> str:
    monkeypatch.chdir(tmp_path)
    Path("tmp").mkdir()
    monkeypatch.setenv("TMPDIR", str(tmp_path / "tmp"))
    write_series(open_target("backup"), 1_700_000_000, range(2, 5), snapshots=[2])
    return "backup"


@pytest.mark.parametrize(
    "command", ["backup verify {}", "backup download {} f", "get k --backup={}"]
)
def test_full_temporary_directory_is_named(url: str, monkeypatch, command: str) -> None:
    monkeypatch.setattr(target, "_unnamed_descriptor", lambda: os.open("/dev/full", os.O_RDWR))
    assert "/tmp: free up space there, or set TMPDIR" in call(*command.format(url).split()).err


@pytest.mark.parametrize(
    ("command", "free_bytes", "missing"),
    [
        ("get k --backup={}", 100, "34 MB"),
        ("backup verify {}", 100, "162 MB"),
        ("backup verify {}", 100_000_000, "62 MB"),
    ],
)
def test_missing_room_is_estimated(url: str, monkeypatch, command, free_bytes, missing) -> None:
    usage = shutil.disk_usage(".")._replace(free=free_bytes)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: usage)
    assert f"/tmp: free up about {missing} there" in call(*command.format(url).split()).err


class SmallDisk:
    """Stands for the disk of TMPDIR. The open files there use its space."""

    def __init__(self, size_bytes: int) -> None:
        self.size_bytes = size_bytes
        self.lowest_free_bytes = size_bytes

    def usage(self, directory: str) -> SimpleNamespace:
        files = [link for link in Path("/proc/self/fd").iterdir() if link.is_file()]
        used = [file for file in files if file.resolve().is_relative_to(directory)]
        free_bytes = self.size_bytes - sum(file.stat().st_blocks * 512 for file in used)
        self.lowest_free_bytes = min(self.lowest_free_bytes, free_bytes)
        return SimpleNamespace(free=free_bytes)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("revisions", "value_bytes"), [(1, 2_500_000), (40, 200_000)], ids=["snapshot", "changes"]
)
def test_temporary_copy_leaves_the_reserve_free(url, monkeypatch, revisions, value_bytes) -> None:
    write_series(open_target("large"), 1000, range(2, 2 + revisions), [2], "v" * value_bytes)
    disk = SmallDisk(8_000_000)
    monkeypatch.setattr(shutil, "disk_usage", disk.usage)
    assert "/tmp: free up about" in call("backup", "verify", "large").err
    assert disk.lowest_free_bytes >= 3_990_000  # half of so small a disk, less a partial block
    assert kvutl(["snapshot", "restore", url, "--data-dir=data"]) == 0


@pytest.mark.parametrize("command", ["get k --backup={}", "backup verify {} --all"])
def test_reading_stops_if_other_files_use_up_the_room(url, monkeypatch, command: str) -> None:
    disk = SmallDisk(10**9)
    download_changes = format.download_changes

    def fill_disk(*arguments):
        disk.size_bytes = 10**7
        return download_changes(*arguments)

    monkeypatch.setattr(shutil, "disk_usage", disk.usage)
    monkeypatch.setattr(format, "download_changes", fill_disk)
    assert "/tmp: free up space there" in call(*command.format(url).split()).err


@pytest.mark.integration
def test_check_stops_if_the_restored_database_outgrows_its_estimate(url, monkeypatch) -> None:
    disk = SmallDisk(10**9)
    monkeypatch.setattr(shutil, "disk_usage", disk.usage)
    monkeypatch.setattr(importer, "FLUSH_ROWS", 1)
    monkeypatch.setattr(
        importer.BackgroundFlusher, "begin", lambda _: setattr(disk, "size_bytes", 10**8)
    )
    assert "too little space" in call("backup", "verify", url).err
    assert not os.listdir("tmp")


def test_copies_go_to_var_tmp_if_it_is_writable(monkeypatch, tmp_path: Path) -> None:
    monkeypatch.delenv("TMPDIR", raising=False)
    monkeypatch.setattr(temporary, "DEFAULT_DIRECTORY", str(tmp_path / "var-tmp"))
    assert temporary.temporary_directory() == tempfile.gettempdir()
    (tmp_path / "var-tmp").mkdir()
    assert temporary.temporary_directory() == str(tmp_path / "var-tmp")


def test_interrupted_restore_leaves_nothing_and_can_be_repeated(url: str, monkeypatch) -> None:
    def terminate(*_: object) -> None:
        assert not os.listdir("tmp")
        assert kvutl(words) != 0, "another restore is running"
        signal.raise_signal(signal.SIGTERM)

    words = ["snapshot", "restore", url, "--data-dir=data"]
    with monkeypatch.context() as patch, pytest.raises(SystemExit):
        patch.setattr(restore, "_create_wal", terminate)
        kvutl(words)
    assert sorted(os.listdir()) == ["backup", "tmp"]
    Path("data/restoring/member/snap").mkdir(parents=True)  # as after SIGKILL
    Path("data/restoring/member/snap/db").write_text("half")
    assert kvutl(words) == 0 and os.listdir("data") == ["member"]


def test_root_restores_no_corrupt_snapshot_for_another_user(url: str, monkeypatch) -> None:
    [snapshot] = Path(url).glob("snapshots/*")
    Path("corrupt.db").write_bytes(snapshot.read_bytes()[:-32] + bytes(32))
    monkeypatch.setattr(owner, "_foreign_owner", lambda *paths: os.stat("."))
    monkeypatch.setattr(owner, "writing_as_owner", nullcontext)
    result = call("snapshot", "restore", "corrupt.db", "--data-dir=data", program=kvutl)
    assert "expected sha256" in result.err and not Path("data").exists()


def test_endpoint_that_a_variable_would_override_is_refused(monkeypatch) -> None:
    monkeypatch.setenv("AWS_ENDPOINT_URL_S3", "http://127.0.0.1:1")
    with pytest.raises(TargetError, match="AWS_ENDPOINT_URL_S3 differs from"):
        open_target("s3://bucket?endpoint=http://127.0.0.1:2")


def test_delete_works_in_a_store_without_bulk_deletion(store: Target) -> None:
    store.delete("name")
