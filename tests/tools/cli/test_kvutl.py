"""What `kvutl` refuses to read or print. tests/compat compares its output with etcd's tools."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path

from kvserver.proto import internal_pb2
from kvserver.raft.types import ConfState, Entry, EntryType, HardState
from kvserver.storage.filesystem import RealFileSystem
from kvserver.storage.wal.wal import Wal
from kvserver.tools.kvutl.dump import _request_text, decoder
from kvserver.tools.kvutl.main import run
from tests.tools.cli.calling import call

kvutl = partial(call, program=run)


def test_snapshot_with_a_changed_value_is_refused(done: Callable[..., str], tmp_path: Path) -> None:
    file = tmp_path / "backup.db"
    done("put", "k", "intact")
    done("snapshot", "save", str(file))
    assert kvutl("check", str(file)).code == 0
    file.write_bytes(file.read_bytes().replace(b"intact", b"broken"))
    for words in ["check"], ["kubernetes", "extract", "--key=k", "--raw"]:
        result = kvutl(*words, str(file))
        assert result.code == 1
        assert "the snapshot is damaged" in result.out + result.err

    (tmp_path / "snap").mkdir()
    assert kvutl("check", str(file.rename(tmp_path / "snap/db"))).code == 0


def test_check_of_another_directory_reports_no_damage(tmp_path: Path) -> None:
    result = kvutl("check", str(tmp_path))
    assert (result.code, result.out) == (1, "")


def test_dumped_request_has_no_token() -> None:
    request = internal_pb2.InternalRaftRequest(authenticate={"name": "u", "simple_token": "secret"})
    assert "secret" not in _request_text(request)


def test_dump_of_a_purged_log_begins_with_its_oldest_entry(tmp_path: Path) -> None:
    directory = tmp_path / "wal"
    with closing(Wal.create(RealFileSystem(), str(directory), b"", segment_bytes=4096)) as wal:
        for index in (1, 2, 3):
            wal.save(HardState(1, 1, index), [Entry(index, 1, EntryType.NORMAL, b"x" * 5000)])
    min(directory.glob("*.wal")).unlink()
    dump = partial(kvutl, "dump-logs", str(tmp_path), f"--wal-dir={directory}")
    assert dump("--raw").out.count("Entry: ") == 2
    assert "every record" in dump("--raw", "--end-index=3").err
    assert "WAL entries: 2" in dump("--start-index=1").out


def test_dump_of_a_log_continues_after_a_received_snapshot(tmp_path: Path) -> None:
    directory = tmp_path / "wal"
    with closing(Wal.create(RealFileSystem(), str(directory), b"", segment_bytes=4096)) as wal:
        wal.save_snapshot(7, 1, ConfState((1,)))
        for index, term in (8, 1), (9, 1), (8, 2):
            wal.save(HardState(term, 1, 7), [Entry(index, term, EntryType.NORMAL, b"")])
    dump = partial(kvutl, "dump-logs", str(tmp_path), f"--wal-dir={directory}")
    assert dump("--raw").out.count("Entry: ") == 3
    assert "WAL entries: 1" in dump("--start-index=1").out


def test_decoder_may_answer_before_it_has_read_a_large_entry() -> None:
    data = b"x" * 1_000_000
    with decoder("cat") as columns:
        assert columns(Entry(1, 1, EntryType.NORMAL, data)).endswith(data.hex())
