"""An image is refused if a member couldn't start with its rows."""

from __future__ import annotations

from contextlib import closing
from itertools import chain
from pathlib import Path

import pytest

from kvserver.errors import FatalError
from kvserver.proto import kv_pb2
from kvserver.storage.backend.check import check_file
from kvserver.storage.backend.lmdb import LmdbBackend
from kvserver.storage.backend.tables import MEMBERS, MEMBERS_REMOVED
from kvserver.storage.bbolt.format import ImageError
from kvserver.storage.bbolt.importer import Importer
from kvserver.tools.kvutl.main import run
from tests.storage.bbolt.images import opened, revision, store_image
from tests.support.storage.memory_backend import MemoryBackend


@pytest.mark.parametrize(
    ("table", "key", "value"),
    [
        ("alarm", b"\xff", b""),
        ("auth", b"authRevision", b"\1" * 9),
        ("meta", b"consistent_index", b"\1" * 9),
        ("meta", b"term", b"\1" * 9),
        ("authRoles", b"role", b"\xff"),
        ("authUsers", b"user", b"\xff"),
        ("cluster", b"downgrade", b"[]"),
        ("lease", bytes(8), b"\xff"),
        ("members", b"1", b'{"id":1,"peerURLs":[1]}'),
        ("members_removed", b"no ID", b"removed"),
        ("meta", b"confState", b'{"voters":1}'),
    ],
)
def test_import_rejects_a_database_with_an_unreadable_row(
    table: str, key: bytes, value: bytes
) -> None:
    importer = Importer(MemoryBackend(), extra_tables=(MEMBERS, MEMBERS_REMOVED))
    with (
        opened(store_image({table: [(key, value)]})) as image,
        pytest.raises(ImageError, match=f"{table} holds an unreadable record"),
    ):
        importer.run(image.tables(), None)


@pytest.mark.parametrize("numbers", [{"create_revision": -1}, {"version": 2**63 - 1}])
def test_record_that_overflows_the_key_index_is_refused(numbers: dict[str, int]) -> None:
    record = kv_pb2.KeyValue(key=b"k", **numbers).SerializeToString()
    with (
        opened(store_image({"key": [(revision(2), record)]})) as image,
        pytest.raises(ImageError, match="out of range"),
    ):
        Importer(MemoryBackend()).run(image.tables(), None)


@pytest.mark.parametrize("record", [b"\n", b"\xff", b"\n\5key", b"\n\1k\x10\x80"])
def test_record_that_is_no_key_value_is_refused(record: bytes) -> None:
    with (
        opened(store_image({"key": [(revision(2), record)]})) as image,
        pytest.raises(ImageError, match="revision 2 is not a valid KeyValue"),
    ):
        Importer(MemoryBackend()).run(image.tables(), None)


def records(count: int, value_bytes: int) -> list[tuple[bytes, bytes]]:
    return [
        (
            revision(2 + n),
            kv_pb2.KeyValue(key=b"%d" % n, value=bytes(value_bytes)).SerializeToString(),
        )
        for n in range(count)
    ]


@pytest.mark.parametrize(("limit", "value"), [("FLUSH_ROWS", 20), ("FLUSH_BYTES_MAX", 20_000)])
def test_import_with_many_flushes_stores_every_row_and_buffers_few(
    tmp_path: Path, monkeypatch, limit: str, value: int
) -> None:
    monkeypatch.setattr(f"kvserver.storage.bbolt.importer.{limit}", value)
    rows, path, buffered = records(400, 1000), str(tmp_path / "db"), []
    with closing(LmdbBackend(path, 1 << 24)) as backend:
        importer = Importer(backend, on_records=lambda _: buffered.append(backend.pending_bytes))
        flushes = []
        importer.run([(b"key", ([row] for row in rows))], None, lambda: flushes.append(1))
        importer.flush()
    assert len(flushes) == 20 and max(buffered) < 42_000
    check_file(path)
    with closing(LmdbBackend(path, 1 << 24)) as backend:
        assert list(chain(*backend.scan_all())) == rows


@pytest.mark.parametrize("count", [1, 3], ids=["the last flush", "an earlier flush"])
def test_failed_flush_ends_the_import(tmp_path: Path, monkeypatch, count: int) -> None:
    monkeypatch.setattr("kvserver.storage.bbolt.importer.FLUSH_ROWS", 1)
    slices = ([row] for row in records(count, 2 << 20))
    with (
        closing(LmdbBackend(str(tmp_path / "db"), 1 << 20)) as backend,
        pytest.raises(FatalError, match="flush"),
    ):
        Importer(backend).run([(b"key", slices)], None)


@pytest.mark.parametrize("command", ["hashkv", "kubernetes analyze"])
@pytest.mark.parametrize("record", [b"\n", b"\xff"])
def test_kvutl_reports_an_unreadable_record(
    command: str, record: bytes, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "snapshot"
    file.write_bytes(store_image({"key": [(revision(2), record)]}))
    assert run([*command.split(), str(file)]) == 1
    assert "Error: " in capsys.readouterr().err
