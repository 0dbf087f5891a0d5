"""An image is refused if a member couldn't start with its rows."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvserver.proto import kv_pb2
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


@pytest.mark.parametrize("command", ["hashkv", "kubernetes analyze"])
@pytest.mark.parametrize("record", [b"\n", b"\xff"])
def test_kvutl_reports_an_unreadable_record(
    command: str, record: bytes, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "snapshot"
    file.write_bytes(store_image({"key": [(revision(2), record)]}))
    assert run([*command.split(), str(file)]) == 1
    assert "Error: " in capsys.readouterr().err
