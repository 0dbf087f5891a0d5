"""`kvutl salvage` copies what is intact, lists the rest, and doesn't change its source.
`kvutl check` accepts the same directories as the server."""

from __future__ import annotations

import asyncio
import errno
import fcntl
import os
import random
import shutil
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path

import pytest

from kvserver.app.bootstrap import NewCluster, recover
from kvserver.apply.command import Kind, encode_command
from kvserver.errors import FatalError
from kvserver.membership import member_id
from kvserver.observability.logs import NULL_LOGGER
from kvserver.proto import rpc_pb2 as rpc
from kvserver.raft.codec import encode_conf_change
from kvserver.raft.types import ConfChange, ConfChangeType, Entry, EntryType
from kvserver.storage.backend.check import check_file
from kvserver.storage.backend.file_lock import write_lock
from kvserver.storage.datadir import DataDir, prepare
from kvserver.storage.filesystem import RealFileSystem
from kvserver.storage.member_record import MemberRecord, write_record
from kvserver.storage.wal.end_file import WalEnd, write_end
from kvserver.storage.wal.payload import WalMetadata, encode_metadata
from kvserver.storage.wal.wal import Wal
from kvserver.tools.kvutl.intact_log import read_intact_log
from kvserver.tools.kvutl.main import run as kvutl
from kvserver.wire.internal_request import RequestHeaderEncoder
from tests.support.members.in_process import Member, running
from tests.support.storage.damage import KINDS, damage_file
from tests.support.storage.database_files import (
    PAGE_BYTES,
    copy_directory,
    flip_bit,
    offsets_of,
    overwrite,
    zero_page,
)

pytestmark = pytest.mark.integration

DATABASE = "member/snap/db"
FLUSHED = {b"k%02d" % number: b"value %02d" % number + bytes(500) for number in range(30)}
LOGGED = {b"late": b"only in the log", b"last": b"the last write"}
UNCOMMITTED_PUT = Entry(
    4,
    1,
    EntryType.NORMAL,
    encode_command(Kind.PUT, rpc.PutRequest(key=b"uncommitted"), RequestHeaderEncoder().encode(1)),
)
Capture = pytest.CaptureFixture[str]


async def put(member: Member, pairs: dict[bytes, bytes]) -> None:
    for key, value in pairs.items():
        await member.kv.Put(rpc.PutRequest(key=key, value=value))


async def write_directories(base: Path) -> None:
    """Make two directories as a crash leaves them, with `LOGGED` only in the log. The log of
    `whole` has all writes. `restored` began as a backup, so its log has only the last ones."""
    async with running(base / "first", backend_batch_interval=3600.0) as member:
        await put(member, {b"deleted": b""})
        deleted = await member.kv.DeleteRange(rpc.DeleteRangeRequest(key=b"deleted"))
        await member.kv.Compact(rpc.CompactionRequest(revision=deleted.header.revision))
        await member.lease.LeaseGrant(rpc.LeaseGrantRequest(ID=7, TTL=10_000))
        await put(member, FLUSHED)
        await member.maintenance.Defragment(rpc.DefragmentRequest())  # flushes everything
        shutil.copy(base / "first" / DATABASE, base / "backup")
        await put(member, LOGGED)
        copy_directory(base / "first", base / "whole")
    restore = ["snapshot", "restore", str(base / "backup"), "--skip-hash-check", "--keep-revisions"]
    assert kvutl([*restore, f"--data-dir={base / 'second'}"]) == 0
    async with running(base / "second", backend_batch_interval=3600.0) as member:
        await put(member, LOGGED)
        copy_directory(base / "second", base / "restored")


@pytest.fixture(scope="module")
def originals(tmp_path_factory: pytest.TempPathFactory) -> Path:
    base = tmp_path_factory.mktemp("originals")
    asyncio.run(write_directories(base))
    return base


def files(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


async def salvaged(source: Path, capsys: Capture) -> tuple[str, dict[bytes, bytes], int]:
    """Return the command's output, and the keys and the revision that a member then serves."""
    before, output = files(source), source.with_name("new")
    assert kvutl(["salvage", str(source), f"--output={output}"]) == 0
    assert files(source) == before
    async with running(output) as member:
        found = await member.kv.Range(rpc.RangeRequest(key=b"\0", range_end=b"\0"))
        assert (await member.lease.LeaseTimeToLive(rpc.LeaseTimeToLiveRequest(ID=7))).TTL > 0
    return capsys.readouterr().out, {kv.key: kv.value for kv in found.kvs}, found.header.revision


def zero_branch(path: Path) -> None:
    overwrite(path, check_file(str(path)).trees["key"].root * PAGE_BYTES, bytes(PAGE_BYTES))


@pytest.mark.parametrize(
    ("origin", "damage"),
    [
        ("whole", lambda path: flip_bit(path, b"value 07")),
        ("whole", os.unlink),
        ("restored", zero_branch),
    ],
)
async def test_nothing_is_lost_if_the_log_or_the_leaves_have_everything(
    originals: Path, tmp_path: Path, capsys: Capture, origin: str, damage: Callable[[Path], None]
) -> None:
    source = shutil.copytree(originals / origin, tmp_path / "old")
    damage(source / DATABASE)
    out, keys, revision = await salvaged(source, capsys)
    assert (keys, revision) == (FLUSHED | LOGGED, 35)
    assert "Nothing is lost" in out


async def test_damaged_records_are_listed_and_the_revision_is_raised(
    originals: Path, tmp_path: Path, capsys: Capture
) -> None:
    source = shutil.copytree(originals / "restored", tmp_path / "old")
    flip_bit(source / DATABASE, b"value 01")
    zero_page(source / DATABASE, b"value 17")
    left = (source / DATABASE).read_bytes()
    intact = {key: value for key, value in FLUSHED.items() if value in left}
    out, keys, revision = await salvaged(source, capsys)
    assert keys == intact | LOGGED and revision > 1_000_000_000
    assert f"The table key has lost {len(FLUSHED) - len(intact)} of" in out
    assert 'Damaged: revision 5 of the key "k01"' in out
    assert "lost between revision 4 and revision 6: 1" in out


@pytest.mark.parametrize("is_cut_off", [False, True])
async def test_entries_before_damage_in_the_log_are_applied(
    originals: Path, tmp_path: Path, capsys: Capture, is_cut_off: bool
) -> None:
    source = shutil.copytree(originals / "restored", tmp_path / "old")
    (segment,) = source.glob("member/wal/*.wal")
    if is_cut_off:
        os.truncate(segment, offsets_of(segment, LOGGED[b"last"])[0])
    else:
        flip_bit(segment, LOGGED[b"last"])
    out, keys, _ = await salvaged(source, capsys)
    assert keys == FLUSHED | {b"late": LOGGED[b"late"]}
    assert "Writes after revision 34 may be lost" in out


async def test_member_whose_repair_is_unfinished_is_reported_as_incomplete(
    originals: Path, tmp_path: Path, capsys: Capture
) -> None:
    source = shutil.copytree(originals / "whole", tmp_path / "old")
    write_end(RealFileSystem(), str(source / "member"), WalEnd(0, 0, 100, lost_term=99))
    out, _, revision = await salvaged(source, capsys)
    assert "hasn't finished its repair" in out and revision > 1_000_000_000


async def test_unusable_source_or_output_is_refused_and_nothing_is_created(
    originals: Path, tmp_path: Path, capsys: Capture
) -> None:
    source, new = shutil.copytree(originals / "restored", tmp_path / "old"), tmp_path / "new"
    os.truncate(source / DATABASE, 100)
    async with running(tmp_path / "live"):
        for directory, output, message in (
            (source, new, "restore a backup"),
            (source, source / "new", "must be outside"),
            (source, tmp_path / "live", "not empty"),
            (tmp_path / "live", new, "stop it first"),
            (tmp_path / "missing", new, "isn't the data directory"),
        ):
            assert kvutl(["salvage", str(directory), f"--output={output}"]) == 1
            assert message in capsys.readouterr().err
    assert not new.exists() and not (source / "new").exists()


def server_starts(directory: Path) -> bool:
    fs, layout = RealFileSystem(syncs=False), DataDir.at(str(directory))
    cluster = NewCluster("default", ("http://localhost:2380",), "")
    with suppress(FatalError):
        prepare(fs, layout).release()
        found = recover(fs, layout.snap, layout.wal, cluster, 0, NULL_LOGGER, segment_bytes=1 << 18)
        found.wal.close()
        found.backend.close()
        return True
    return False


@pytest.mark.parametrize("origin", ["whole", "restored"])
def test_check_accepts_exactly_the_directories_on_which_the_server_starts(
    originals: Path, tmp_path: Path, origin: str
) -> None:
    verdicts = set()
    for number, path in enumerate(sorted(files(originals / origin))):
        for kind in KINDS if path.parent.name != "authors" and "lock" not in path.name else ():
            source = shutil.copytree(originals / origin, tmp_path / f"{number} {kind}")
            damage_file(source / path.relative_to(originals / origin), kind, random.Random(1))
            is_accepted = kvutl(["check", str(source)]) == 0
            assert is_accepted == server_starts(source), (path.name, kind)
            verdicts.add(is_accepted)
    assert verdicts == {False, True}


def test_check_reports_a_damaged_log_and_a_damaged_database(
    originals: Path, tmp_path: Path, capsys: Capture
) -> None:
    source = shutil.copytree(originals / "whole", tmp_path / "old")
    for path in (source / DATABASE, *source.glob("member/wal/*.wal")):
        flip_bit(path, b"value 07")
    assert kvutl(["check", str(source)]) == 1
    out = capsys.readouterr().out
    assert "✗ The write-ahead log can't be read" in out and "✗ The database can't be read" in out


@pytest.mark.parametrize("call", ["stat", "lstat", "listdir"])
def test_directory_that_cannot_be_seen_is_not_reported_as_damaged(
    originals: Path, tmp_path: Path, capsys: Capture, monkeypatch: pytest.MonkeyPatch, call: str
) -> None:
    source, real = shutil.copytree(originals / "whole", tmp_path / "old"), getattr(os, call)

    def refuse(path: str, **options: object) -> object:
        if str(path).endswith("/snap/db" if call == "lstat" else "/member/wal"):
            raise PermissionError(errno.EACCES, "Permission denied", path)
        return real(path, **options)

    monkeypatch.setattr(os, call, refuse)
    assert kvutl(["check", str(source)]) == 1
    assert kvutl(["salvage", str(source), f"--output={tmp_path / 'new'}"]) == 1
    out, err = capsys.readouterr()
    assert "✗" not in out and err.lower().count("permission denied") == 2


@pytest.mark.parametrize("command", ["salvage --output=new", "migrate --to=etcd --data-dir"])
def test_log_of_another_member_is_refused(
    originals: Path, tmp_path: Path, capsys: Capture, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    monkeypatch.chdir(tmp_path)
    copy_directory(originals / "whole", Path("data"))
    write_record(RealFileSystem(), "data/member", MemberRecord(1, 1))
    assert kvutl([*command.split(), "data"]) == 1
    assert "the log belongs to member" in capsys.readouterr().err


def test_check_of_a_running_etcd_reports_no_damage(
    originals: Path, tmp_path: Path, capsys: Capture
) -> None:
    data = tmp_path / "data"
    copy_directory(originals / "whole", data)
    assert kvutl(["migrate", "--to=etcd", f"--data-dir={data}"]) == 0
    with open(data / DATABASE, "rb") as database:
        fcntl.flock(database, fcntl.LOCK_EX)
        assert kvutl(["check", str(data)]) == 1
    printed = capsys.readouterr()
    assert "✗" not in printed.out and "in use by a running member" in printed.err


def test_salvage_of_a_locked_database_is_refused(
    originals: Path, tmp_path: Path, capsys: Capture
) -> None:
    """On a read-only mount, only this lock shows that the member is running."""
    data, output = tmp_path / "data", tmp_path / "new"
    copy_directory(originals / "whole", data)
    with write_lock(str(data / DATABASE)):
        assert kvutl(["salvage", str(data), f"--output={output}"]) == 1
    assert "in use by a running member" in capsys.readouterr().err
    assert not output.exists()


async def test_salvage_needs_the_wal_directory_of_the_last_run(
    tmp_path: Path, capsys: Capture
) -> None:
    data, wal = tmp_path / "data", tmp_path / "wal"
    async with running(data, wal_dir=str(wal)) as member:
        await put(member, LOGGED)
    command = ["salvage", str(data), f"--output={tmp_path / 'new'}"]
    copy_directory(wal, data / "member/wal")  # left by a move of the log
    for flags in ([], [f"--wal-dir={tmp_path / 'typo'}"]):
        assert kvutl([*command, *flags]) == 1
        assert f"last ran with --wal-dir {wal}" in capsys.readouterr().err
    shutil.rmtree(wal)
    assert kvutl([*command, f"--wal-dir={wal}"]) == 0
    assert "may be lost" in capsys.readouterr().out


def one_of_three_voters(originals: Path, directory: Path, uncommitted: Entry) -> Path:
    """Make the directory of a member whose log has three committed entries, and one more."""
    members = "--initial-cluster=default=http://localhost:2380,b=http://b:1,c=http://c:1"
    restore = ["snapshot", "restore", str(originals / "backup"), "--skip-hash-check", members]
    assert kvutl([*restore, f"--data-dir={directory}"]) == 0
    with closing(Wal.open(RealFileSystem(), str(directory / "member/wal"))) as wal:
        wal.read_all()
        wal.save(None, [uncommitted])
    return directory


async def test_one_of_several_voters_keeps_its_whole_log_but_may_lack_writes(
    originals: Path, tmp_path: Path, capsys: Capture
) -> None:
    source = one_of_three_voters(originals, tmp_path / "old", UNCOMMITTED_PUT)
    out, keys, revision = await salvaged(source, capsys)
    assert keys == FLUSHED | {b"uncommitted": b""}
    assert "may be lost" in out and revision > 1_000_000_000


async def test_uncommitted_removal_of_a_voter_does_not_hide_that_writes_may_be_lost(
    originals: Path, tmp_path: Path, capsys: Capture
) -> None:
    removal = ConfChange(0, ConfChangeType.REMOVE_NODE, member_id(["http://c:1"], "etcd-cluster"))
    entry = Entry(4, 1, EntryType.CONF_CHANGE, encode_conf_change(removal))
    out, _, _ = await salvaged(one_of_three_voters(originals, tmp_path / "old", entry), capsys)
    assert "may be lost" in out


def test_entries_that_a_later_leaders_snapshot_has_replaced_are_not_read(
    originals: Path, tmp_path: Path
) -> None:
    source = one_of_three_voters(originals, tmp_path / "old", UNCOMMITTED_PUT)
    assert not read_intact_log(RealFileSystem(), DataDir.at(str(source)), after=3, term=2).entries


async def test_member_that_is_no_voter_may_lack_writes(
    originals: Path, tmp_path: Path, capsys: Capture
) -> None:
    copy_directory(originals / "whole", old := tmp_path / "old")
    shutil.rmtree(old / "member/wal")
    for path in old.glob("member/keydeck.*"):
        if "member" in path.name or "wal-end" in path.name:
            path.unlink()
    learner = encode_metadata(WalMetadata(5, 6))
    Wal.create(RealFileSystem(), str(old / "member/wal"), learner, segment_bytes=65536).close()
    out, _, revision = await salvaged(old, capsys)
    assert "without this one" in out and revision > 1_000_000_000


def test_salvaged_member_has_new_ids(originals: Path, tmp_path: Path, capsys: Capture) -> None:
    """With the old IDs, the old cluster's leader would append its log to the new member's."""
    old, new = str(originals / "restored"), str(tmp_path / "new")
    assert kvutl(["salvage", old, f"--output={new}"]) == 0
    for path in (old, new):
        assert kvutl(["dump-logs", path]) == 0
    words = capsys.readouterr().out.split()
    assert len({word for word in words if word.startswith(("nodeID=", "clusterID="))}) == 4


@pytest.mark.parametrize("command", ["check", "migrate --to etcd --data-dir"])
def test_diverged_member_is_refused(
    originals: Path, tmp_path: Path, capsys: Capture, command: str
) -> None:
    source = shutil.copytree(originals / "whole", tmp_path / "d")
    (source / "member/diverged").write_text("at entry 7")
    assert kvutl([*command.split(), str(source)]) == 1
    assert "logs have diverged" in capsys.readouterr().err


def test_interrupted_salvage_leaves_no_copy(originals: Path, tmp_path: Path) -> None:
    program = (
        "import os, signal; from kvserver.tools.kvutl.main import run\n"
        "os.rename = lambda *paths: signal.raise_signal(signal.SIGTERM)\n"
        f"exit(run(['salvage', '{originals}/whole', '--output={tmp_path}/new']))"
    )
    environment = {**os.environ, "TMPDIR": str(tmp_path)}
    code = subprocess.call([sys.executable, "-c", program], env=environment)
    assert (code, os.listdir(tmp_path)) == (143, [])


async def test_diverged_mark_stays_until_a_forced_start_succeeds(tmp_path: Path) -> None:
    async with running(tmp_path):
        (mark := tmp_path / "member/diverged").write_text("at entry 7")
    with pytest.raises(FatalError):
        async with running(tmp_path, force_new_cluster=True, wal_dir=str(tmp_path / "wrong")):
            pass
    assert mark.exists()
    async with running(tmp_path, force_new_cluster=True):
        assert not mark.exists()
