"""Tests that `kvutl snapshot` behaves like etcdutl (spec/tools.md §3; spec/bbolt.md §3)."""

from __future__ import annotations

import hashlib
import itertools
import os
import socket
import subprocess
import sys
from collections.abc import Mapping
from contextlib import closing
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path

import pytest

from kvserver.membership import cluster_id, member_id
from kvserver.platform import compiled
from kvserver.raft.types import HardState
from kvserver.storage.backend.api import Pair as Row
from kvserver.storage.backend.lmdb import LmdbBackend
from kvserver.storage.backend.tables import TABLES
from kvserver.storage.bbolt import restore as restore_module
from kvserver.storage.bbolt.reader import Pair
from kvserver.storage.datadir import STAGING_NAME, DataDir, DataDirError, prepare
from kvserver.storage.filesystem import RealFileSystem
from kvserver.storage.snap.snapshotter import Snapshotter
from kvserver.storage.wal.payload import decode_metadata
from kvserver.storage.wal.wal import Wal
from kvserver.tools.cli.printing import human_size, table
from kvserver.tools.kvutl.main import run
from tests.storage.bbolt.images import revision, store_image
from tests.support.programs.advice import without_advice
from tests.support.storage.bbolt_image import write_image
from tests.support.storage.snapshots import key_value

URL = "http://localhost:2380"
KEEP = "--keep-revisions"
LOCAL = member_id((URL,), "etcd-cluster")
RECORDS: list[Pair] = [
    (revision(2), key_value(b"a", b"1", 2)),
    (revision(3, 1), key_value(b"b", b"2", 3)),
    (revision(4) + b"t", key_value(b"a", b"", 0, 0)),
]
LEASES: list[Pair] = [((-1).to_bytes(8, signed=True), b"\x08\x01"), ((1).to_bytes(8), b"\x08\x02")]


@pytest.fixture
def workdir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    return tmp_path


def saved(workdir: Path, tables: Mapping[str, list[Pair]] | None = None) -> str:
    """A snapshot file, as a client saves it."""
    image = store_image(tables or {})
    return saved_image(workdir, image)


def saved_image(workdir: Path, image: bytes) -> str:
    (workdir / "s.db").write_bytes(image + hashlib.sha256(image).digest())
    return "s.db"


def refused(capsys: pytest.CaptureFixture[str], *words: str, code: int = 1) -> str:
    assert run(words) == code
    output = capsys.readouterr()
    assert output.out == ""
    return without_advice(output.err).removeprefix("Error: ").removesuffix("\n")


def restored_tables(root: str) -> dict[str, list[Row]]:
    backend = LmdbBackend(os.path.join(root, "member", "snap", "db"), 1 << 30)
    try:
        view = backend.open_snapshot()
        rows = {table: [row for rows in view.items(table) for row in rows] for table in TABLES}
        view.close()
        return rows
    finally:
        backend.close()


# -- status


def test_snapshot_status_is_printed_in_every_output_format(
    workdir: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The numbers are those that etcd's tools print for vector F (spec/bbolt.md S2)."""
    file = saved(workdir)
    shown = {}
    for name in ("simple", "json", "fields", "table"):
        assert run(["snapshot", "status", file, "-w", name]) == 0
        shown[name] = capsys.readouterr().out
    assert shown["simple"] == "e87befcf, 0, 0, 12 kB, 3.6.0\n"
    assert shown["json"] == (
        '{"hash":3900436431,"revision":0,"totalKey":0,"totalSize":12288,"version":"3.6.0"}\n'
    )
    assert shown["fields"] == (
        '"Hash" : 3900436431\n"Revision" : 0\n"Keys" : 0\n"Size" : 12288\n"Version" : 3.6.0\n'
    )
    assert shown["table"] == (
        "┌──────────┬──────────┬────────────┬────────────┬─────────┐\n"
        "│   HASH   │ REVISION │ TOTAL KEYS │ TOTAL SIZE │ VERSION │\n"
        "├──────────┼──────────┼────────────┼────────────┼─────────┤\n"
        "│ e87befcf │        0 │          0 │      12 kB │   3.6.0 │\n"
        "└──────────┴──────────┴────────────┴────────────┴─────────┘\n"
    )
    assert run(["-w", "json", "snapshot", "status", file]) == 0
    assert capsys.readouterr().out == shown["json"]


def test_snapshot_status_does_not_count_the_record_of_a_raised_revision(workdir, capsys):
    file = saved(workdir, {"key": [*RECORDS, (revision(1004), b"")]})
    assert run(["snapshot", "status", file]) == 0
    assert ", 1004, 1, " in capsys.readouterr().out


def test_snapshot_status_ignores_the_trailing_checksum_of_the_file(
    workdir: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """A missing or wrong digest is no error for this command (spec/bbolt.md F17)."""
    image = store_image({"key": RECORDS})
    for content in (image, image + bytes(32)):
        (workdir / "f").write_bytes(content)
        assert run(["snapshot", "status", "f"]) == 0
        assert ", 4, 1, 12 kB, 3.6.0\n" in capsys.readouterr().out


@pytest.mark.parametrize(
    "wal", ["r/member/wal/", "./r//member/wal", "{}/r/member/wal", "r/member/log", "r/log", "log/"]
)
def test_restore_accepts_equivalent_paths_for_the_wal_directory(workdir: Path, wal: str) -> None:
    wal = wal.format(workdir)
    assert run(["--data-dir", "r", "snapshot", "--wal-dir", wal, "restore", saved(workdir)]) == 0
    assert len(list(workdir.rglob("*.wal"))) == len(list((workdir / wal).glob("*.wal"))) == 1
    for path in (workdir / "r/member/snap/db", *workdir.rglob("*.wal")):
        assert path.stat().st_mode & 0o777 == 0o600


@pytest.mark.integration
@pytest.mark.parametrize(("value_bytes", "warns"), [(2100, True), (100, False)])
def test_restore_warns_if_the_database_is_larger_than_the_snapshot(
    workdir: Path, capsys: pytest.CaptureFixture[str], value_bytes: int, warns: bool
) -> None:
    records = [(revision(n), key_value(b"%d" % n, bytes(value_bytes), n)) for n in range(2, 4000)]
    assert run(["snapshot", "restore", saved(workdir, {"key": records}), "--data-dir=r"]) == 0
    assert ("--quota-backend-bytes" in capsys.readouterr().err) == warns


def test_compact_and_defrag_do_not_follow_symbolic_links(workdir: Path) -> None:
    file = saved(workdir)
    (workdir / "copy").symlink_to("target")
    assert run(["compact", file, "-o", "copy"]) == 1
    assert run(["snapshot", "restore", file, "--data-dir=r"]) == 0
    (workdir / "target").touch(exist_ok=False)
    (workdir / "r/member/snap/db.tmp.0").symlink_to(workdir / "target")
    assert run(["defrag", "--data-dir=r"]) == 0
    assert (workdir / "target").read_bytes() == b""


def test_invalid_arguments_give_the_errors_of_etcdutl(
    workdir: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Texts and exit codes of etcdutl (spec/tools.md §1)."""
    file = saved(workdir)
    message = "requires exactly one argument"
    assert refused(capsys, "snapshot", "status", code=128) == f"snapshot status {message}"
    assert refused(capsys, "snapshot", "status", "a", "b", code=128) == f"snapshot status {message}"
    assert refused(capsys, "snapshot", "restore", code=128) == f"snapshot restore {message}"
    status = ("snapshot", "status")
    assert refused(capsys, *status, file, "-w", "x", code=4) == "unsupported output format"
    words = (*status, file, "-w", "protobuf")
    assert refused(capsys, *words, code=4) == "protobuf not supported as output format"
    assert refused(capsys, *status, "none") == "stat none: no such file or directory"
    (workdir / "text").write_text("hello " * 1000)
    assert refused(capsys, *status, "text") == "invalid database"
    assert refused(capsys, *status, file, "--bogus").startswith("unknown flag: --bogus\n")
    assert refused(capsys, "snapshot", "restore", "none") == "open none: no such file or directory"


def test_help_and_version_are_printed(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["snapshot"]) == run([]) == run(["version"]) == 0
    assert "restore" in (output := capsys.readouterr().out) and "kvutl version: " in output


@pytest.mark.parametrize(
    ("size", "text"),
    [(0, "0 B"), (9, "9 B"), (10, "10 B"), (999, "999 B"), (1000, "1.0 kB"), (12288, "12 kB"),
     (20480, "20 kB"), (1_550_000, "1.6 MB"), (99_949, "100 kB"), (413_000_000, "413 MB")],
)  # fmt: skip
def test_sizes_are_formatted_with_decimal_units(size: int, text: str) -> None:
    assert human_size(size) == text


def test_table_columns_fit_their_widest_cell() -> None:
    assert table(("A", "BCD"), [("long", "1")]) == (
        "┌──────┬─────┐\n│  A   │ BCD │\n├──────┼─────┤\n│ long │   1 │\n└──────┴─────┘\n"
    )


# -- restore


@pytest.mark.integration
def test_restore_creates_a_new_cluster_with_the_data(workdir: Path) -> None:
    """Keys, leases, auth and alarms are copied unchanged. Membership, index, term and configuration
    are new: the WAL has one conf change and a snapshot at index 1 (spec/bbolt.md R2, R4;
    spec/storage.md §4.6)."""
    tables: dict[str, list[Pair]] = {
        "key": RECORDS,
        "lease": LEASES,
        "alarm": [(b"\x08\x05\x10\x01", b"")],
        "authUsers": [(b"u", b"\x0a\x01u")],
        "authRoles": [(b"r", b"\x0a\x01r")],
        "members": [(b"1", b'{"id":1,"peerURLs":["http://old"]}')],
        "members_removed": [(b"2", b"removed")],
        "meta": [
            (b"confState", b'{"voters":[7]}'),
            (b"consistent_index", (99).to_bytes(8)),
            (b"finishedCompactRev", revision(2)),
            (b"scheduledCompactRev", revision(3)),
            (b"storageVersion", b"3.6.0"),
            (b"term", (7).to_bytes(8)),
        ],
    }
    assert run(["snapshot", "restore", saved(workdir, tables), "--data-dir=d", KEEP]) == 0
    assert sorted(os.listdir("d")) == ["member"]
    found = restored_tables("d")
    for table_name in ("key", "alarm", "authUsers", "authRoles", "auth", "cluster"):
        assert found[table_name] == tables.get(table_name, found[table_name])
    assert found["lease"] == sorted(LEASES)
    assert found["auth"] == [(b"authRevision", (1).to_bytes(8))]
    assert found["cluster"] == [(b"clusterVersion", b"3.6.0")]
    member = b'{"id":%d,"peerURLs":["http://localhost:2380"],"name":"default"}' % LOCAL
    assert found["members"] == [(b"%x" % LOCAL, member)]
    assert found["members_removed"] == []
    assert dict(found["meta"]) == {
        b"confState": b'{"voters":[%d],"learners":[],"voters_outgoing":[],"learners_next":[],'
        b'"auto_leave":false}' % LOCAL,
        b"consistent_index": (1).to_bytes(8),
        b"finishedCompactRev": revision(2),
        b"scheduledCompactRev": revision(3),
        b"term": (1).to_bytes(8),
    }
    fs = RealFileSystem()
    wal = Wal.open(fs, "d/member/wal", (0, 0))
    contents = wal.read_all()
    wal.close()
    metadata = decode_metadata(contents.metadata)
    assert metadata.node_id == LOCAL
    assert contents.hard_state == HardState(1, LOCAL, 1)
    assert [(entry.index, entry.term) for entry in contents.entries] == [(1, 1)]
    (snapshot,) = Snapshotter(fs, "d/member/snap").newest_first()
    assert (snapshot.index, snapshot.term, snapshot.conf_state.voters) == (1, 1, (LOCAL,))


def test_restore_into_a_non_empty_data_directory_is_rejected(
    workdir: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """An empty directory is accepted, because it may be the mount point of a volume."""
    file = saved(workdir)
    (workdir / "d").mkdir()
    assert run(["snapshot", "restore", file, "--data-dir", "d"]) == 0
    capsys.readouterr()
    text = 'data-dir "d" not empty or could not be read'
    assert refused(capsys, "snapshot", "restore", file, "--data-dir", "d") == text
    (workdir / "w").mkdir()
    (workdir / "w" / "x").touch()
    words = ("snapshot", "restore", file, "--data-dir", "e", "--wal-dir", "w")
    assert refused(capsys, *words) == 'wal-dir "w" not empty or could not be read'
    assert not (workdir / "e").exists()
    assert run(["snapshot", "restore", file]) == 0
    assert (workdir / "default.etcd" / "member").is_dir()


def test_restore_can_use_a_separate_wal_directory(workdir: Path) -> None:
    file = saved(workdir)
    (workdir / "w").mkdir()
    for wal in ("w", "new/w"):
        data = f"data-{wal[0]}"
        words = ["snapshot", "restore", file, "--data-dir", data, "--wal-dir", wal]
        assert run(words) == 0
        assert any(name.endswith(".wal") for name in os.listdir(wal))
        assert not os.path.exists(f"{data}/member/wal")


@pytest.mark.parametrize("is_there", [False, True])
def test_restore_of_an_invalid_snapshot_leaves_no_directory(
    workdir: Path, capsys: pytest.CaptureFixture[str], is_there: bool
) -> None:
    """The files have a flipped byte (spec/storage.md §8 case 20), no digest, or an invalid
    record."""
    content = bytearray((workdir / saved(workdir, {"key": RECORDS})).read_bytes())
    content[9000] ^= 1
    (workdir / "flipped").write_bytes(content)
    (workdir / "raw").write_bytes(content[:-32])
    bad_record = [*RECORDS, (revision(9), b"\xff\xff")]
    os.rename(saved(workdir, {"key": bad_record}), "record")
    if is_there:
        (workdir / "d").mkdir()
        (workdir / "w").mkdir()
    words = ("--data-dir", "d", "--wal-dir", "w")
    restore = ("snapshot", "restore")
    assert refused(capsys, *restore, "flipped", *words).startswith("expected sha256 [")
    missing = "snapshot missing hash but --skip-hash-check=false"
    assert refused(capsys, *restore, "raw", *words) == missing
    output = refused(capsys, *restore, "record", *words)
    assert output == "the record of revision 9 is not a valid KeyValue"
    for name in ("d", "w"):
        assert os.path.exists(name) is is_there
        assert not is_there or os.listdir(name) == []


@pytest.mark.parametrize("part", [b"a value", revision(2)[8:]], ids=["readable", "unreadable"])
def test_restore_reports_a_wrong_digest_whether_or_not_the_records_are_readable(
    workdir: Path, capsys: pytest.CaptureFixture[str], part: bytes
) -> None:
    file = workdir / saved(workdir, {"key": [(revision(2), key_value(b"k", b"a value", 2))]})
    file.write_bytes(file.read_bytes().replace(part, bytes(len(part))))
    error = refused(capsys, "snapshot", "restore", str(file), "--data-dir", "d")
    assert error.startswith("expected sha256 [")
    assert not os.path.exists("d")


def test_restore_accepts_a_mount_point_as_its_target_directory(workdir: Path) -> None:
    for directory in ("d", "w"):
        os.makedirs(f"{directory}/lost+found")
    inode = os.stat("w").st_ino
    arguments = ["--data-dir", "d", "--wal-dir", "w"]
    broken = saved(workdir, {"key": [(b"no revision", b"")]})
    assert run(["snapshot", "restore", broken, *arguments]) == 1
    assert os.listdir("d") == os.listdir("w") == ["lost+found"]
    assert run(["snapshot", "restore", saved(workdir), *arguments]) == 0
    assert os.stat("w").st_ino == inode, "a mount point can't be replaced"
    assert len(os.listdir("w")) == 2


def test_skip_hash_check_restores_a_file_without_a_digest(workdir: Path) -> None:
    (workdir / "raw").write_bytes(store_image({"key": RECORDS}) + bytes(4096))
    for number, switch in enumerate(("--skip-hash-check", "--skip-hash-check=true")):
        assert run(["snapshot", "restore", switch, "raw", KEEP, "--data-dir", f"d{number}"]) == 0
    assert run(["snapshot", "restore", "raw", "--skip-hash-check=false"]) == 1
    assert restored_tables("d0")["key"] == RECORDS


@pytest.mark.parametrize(
    ("tables", "words"),
    [
        ({"key": [(b"short", b"")]}, "the key bucket holds 73686f7274, which is not a revision"),
        ({"key": [(bytes(8) + b"-" + bytes(8), b"")]}, "not a revision"),
        (
            {"meta": [(b"finishedCompactRev", b"x")]},
            "finishedCompactRev is 78, which is not a revision",
        ),
        ({"authUsers": [(b"A" * 512, b"")]}, "a key of 512 bytes, which is too long"),
        ({"lease": [(b"A" * 512, b"")]}, "a key of 512 bytes, which is too long"),
        ({"cluster": [(b"clusterVersion", b"99.0.0")]}, "a cluster of version 99.0.0"),
    ],
)
def test_restore_rejects_a_snapshot_whose_data_would_crash_the_server(
    workdir: Path, capsys: pytest.CaptureFixture[str], tables: dict[str, list[Pair]], words: str
) -> None:
    """etcd restores such snapshots and then crashes at startup (spec/bbolt.md §3.3)."""
    assert words in refused(capsys, "snapshot", "restore", saved(workdir, tables))


@pytest.mark.parametrize("missing", ["meta", "lease", "key", "members", "cluster", "auth"])
def test_restore_treats_a_missing_bucket_as_empty(workdir: Path, missing: str) -> None:
    """Unknown buckets and invalid members are ignored too (spec/bbolt.md §3.2, §3.3, §6.10)."""
    tables: dict[str, list[Pair]] = {
        "key": RECORDS,
        "lease": [],
        "auth": [],
        "cluster": [],
        "meta": [(b"odd", b"odd")],
        "members": [(b"not hex", b"not json")],
        "unknown": [(b"a", b"b")],
    }
    del tables[missing]
    image = write_image([(name.encode(), tables[name]) for name in sorted(tables)])
    assert run(["snapshot", "restore", saved_image(workdir, image), "--data-dir=d", KEEP]) == 0
    assert restored_tables("d")["key"] == tables.get("key", [])


def test_restore_accepts_unusual_but_harmless_contents(workdir: Path) -> None:
    """The snapshot has an empty record, a tombstone as first record and an invalid cluster version
    (spec/bbolt.md §3.2)."""
    records: list[Pair] = [(revision(5) + b"t", key_value(b"x", b"", 0, 0)), (revision(1006), b"")]
    tables = {"key": records, "cluster": [(b"clusterVersion", b"junk")]}
    assert run(["snapshot", "restore", saved(workdir, tables), "--data-dir=d", KEEP]) == 0
    found = restored_tables("d")
    assert (found["key"], found["cluster"]) == (records, [])


def test_restore_ends_a_downgrade(workdir: Path) -> None:
    file = saved(
        workdir, {"cluster": [(b"downgrade", b'{"target-version":"3.6.0","enabled":true}')]}
    )
    assert run(["snapshot", "restore", file, "--data-dir", "d"]) == 0
    assert dict(restored_tables("d")["cluster"])[b"downgrade"] == b'{"enabled":false}'


def test_restore_with_bump_revision_raises_the_revision_and_schedules_a_compaction(
    workdir: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """--bump-revision and --mark-compacted require each other (spec/bbolt.md R5)."""
    file = saved(workdir, {"key": RECORDS, "meta": [(b"finishedCompactRev", revision(2))]})
    restore = ("snapshot", "restore", file, "--data-dir", "d")
    assert "used together" in refused(capsys, *restore, "--bump-revision", "9")
    assert "used together" in refused(capsys, *restore, "--mark-compacted")
    assert "between" in refused(capsys, *restore, "--mark-compacted", "--bump-revision", "-9")
    assert run([*restore, "--bump-revision", "1000", "--mark-compacted"]) == 0
    found = restored_tables("d")
    assert found["key"] == [*RECORDS, (revision(1004), b"")]
    meta = dict(found["meta"])
    assert meta[b"scheduledCompactRev"] == revision(1004)
    assert meta[b"finishedCompactRev"] == revision(2)


def restored_cluster_id(root: str) -> int:
    with closing(Wal.open(RealFileSystem(), f"{root}/member/wal")) as wal:
        return decode_metadata(wal.read_all().metadata).cluster_id


@pytest.mark.integration
@pytest.mark.parametrize("flags", [[], ["--initial-cluster-token=same"]])
def test_restore_of_one_member_repeats_neither_revision_nor_cluster_id(
    workdir, capsys, flags
) -> None:
    file = saved(workdir, {"key": RECORDS})
    for directory in "first", "second":
        assert run(["snapshot", "restore", file, *flags, "--data-dir", directory]) == 0
    first = restored_tables("first")
    second = restored_tables("second")
    assert revision(10**12) < first["key"][-1][0] < second["key"][-1][0] < revision(10**14)
    assert dict(second["meta"])[b"scheduledCompactRev"] == second["key"][-1][0]
    assert restored_cluster_id("first") != restored_cluster_id("second")
    output = capsys.readouterr().err
    assert f"\nCluster ID: {restored_cluster_id('second'):x}\n" in output
    assert f"Raised the revision to {int.from_bytes(second['key'][-1][0][:8])} " in output
    assert "old versions of the keys are still in s.db" in output


def test_restore_with_keep_revisions_says_that_clients_must_restart(workdir, capsys) -> None:
    assert run(["snapshot", "restore", saved(workdir, {"key": RECORDS}), "--data-dir=d", KEEP]) == 0
    assert restored_tables("d")["key"] == RECORDS
    assert "Kept the revisions" in capsys.readouterr().err


@pytest.mark.integration
def test_three_restored_members_get_a_fixed_bump_that_their_leader_raises(workdir, capsys) -> None:
    file = saved(workdir, {"key": RECORDS})
    members = "--initial-cluster=" + ",".join(f"{name}=http://{name}:2380" for name in "abc")
    for attempt, name in itertools.product("12", "abc"):
        place = [f"--name={name}", f"--initial-advertise-peer-urls=http://{name}:2380"]
        assert (
            run(["snapshot", "restore", file, members, *place, "--data-dir", name + attempt]) == 0
        )
        assert restored_tables(name + attempt)["key"] == [*RECORDS, (revision(10**9 + 4), b"")]
        assert "The first leader raises the revision further" in capsys.readouterr().err


@pytest.mark.integration
def test_restored_members_share_a_cluster_id_only_if_they_have_the_same_data(workdir: Path) -> None:
    urls = {name: f"http://{name}:2380" for name in "abcdefg"}

    def restored_id(name: str, *arguments: str) -> int:
        words = ["snapshot", "restore", *arguments, f"--name={name}"]
        words.append("--initial-cluster=" + ",".join(map("=".join, urls.items())))
        assert run([*words, f"--initial-advertise-peer-urls={urls[name]}"]) == 0
        return restored_cluster_id(f"{name}.etcd")

    file = saved(workdir, {"key": RECORDS})
    expected = restored_id("a", file)
    assert restored_id("b", file) == expected
    assert restored_id("c", "a.etcd/member/snap/db", "--skip-hash-check", KEEP) == expected
    assert restored_id("d", file, "--bump-revision=9", "--mark-compacted") != expected
    assert restored_id("e", file, "--initial-cluster-token=other") != expected
    assert restored_id("f", saved(workdir, {"key": RECORDS[:-1]})) != expected
    assert restored_id("g", saved(workdir, {"key": RECORDS, "lease": LEASES})) != expected
    id_of_empty_member = cluster_id(member_id([url], "etcd-cluster") for url in urls.values())
    assert id_of_empty_member != expected


@pytest.mark.parametrize(
    ("words", "output"),
    [
        (("--name", "n1"), 'couldn\'t find local name "n1" in the initial cluster configuration'),
        ((KEEP, "--bump-revision=1", "--mark-compacted"), "can't be combined"),
        (("--initial-cluster", "default=foo"), "URL scheme must be"),
        (("--initial-advertise-peer-urls", "foo"), "URL scheme must be"),
        (("--initial-cluster", "default=http://a:1"), "missing from --initial-advertise-peer-urls"),
        (("--initial-cluster", f"default={URL},b={URL}"), "the same URL twice"),
    ],
)
def test_restore_with_invalid_cluster_flags_is_rejected(
    workdir: Path, capsys: pytest.CaptureFixture[str], words: tuple[str, ...], output: str
) -> None:
    assert output in refused(capsys, "snapshot", "restore", saved(workdir), *words)
    assert os.listdir(workdir) == ["s.db"]


def test_restore_accepts_a_host_name_for_the_advertised_address(
    workdir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    found = socket.getaddrinfo("10.0.0.1", None)
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: found)
    listed = "--initial-cluster=default=http://m1:2380"
    advertised = "--initial-advertise-peer-urls=http://10.0.0.1:2380"
    assert run(["snapshot", "restore", saved(workdir), listed, advertised]) == 0


def test_interrupted_restore_leaves_no_usable_directory(workdir: Path) -> None:
    """After a kill there is only the staging directory, and perhaps a log."""
    file = saved(workdir)
    assert run(["snapshot", "restore", file, "--data-dir", "d", "--wal-dir", "w"]) == 0
    os.mkdir("killed")
    os.mkdir(f"killed/{STAGING_NAME}")
    os.rename("d/member", f"killed/{STAGING_NAME}/member")
    for wal in ("w", ""):
        with pytest.raises(DataDirError, match="was interrupted"):
            prepare(RealFileSystem(), DataDir.at("killed", wal))
    assert run(["snapshot", "restore", file, "--data-dir", "killed"]) == 0


@pytest.mark.parametrize("path", ["data", "data/member/member"])
def test_directory_one_level_off_is_neither_new_nor_damaged(
    workdir: Path, capsys: pytest.CaptureFixture[str], path: str
) -> None:
    assert run(["snapshot", "restore", saved(workdir), "--data-dir", "data/member"]) == 0
    with pytest.raises(DataDirError, match="'data/member' is one"):
        prepare(RealFileSystem(), DataDir.at(path))
    assert "'data/member' is one" in refused(capsys, "check", path)


@pytest.mark.integration
def test_kvutl_prefers_compiled_modules(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.delenv(compiled.COMPILED_VARIABLE)
    empty = compiled.cache_directory() / f"kvserver/storage/bbolt/reader{EXTENSION_SUFFIXES[0]}"
    empty.parent.mkdir(parents=True)
    empty.touch()
    command = [sys.executable, "-m", "kvserver.tools.kvutl", "version"]
    result = subprocess.run(command, capture_output=True, text=True, cwd=compiled.PACKAGE.parent)
    assert f"ImportError: {empty}" in result.stderr


def test_compact_completes_short_writes(workdir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file, pwrite = saved(workdir), os.pwrite
    assert run(["compact", file, "-o", "whole"]) == 0
    monkeypatch.setattr(os, "pwrite", lambda handle, data, at: pwrite(handle, data[:100], at))
    assert run(["compact", file, "-o", "short"]) == 0
    assert (workdir / "short").read_bytes() == (workdir / "whole").read_bytes()


def test_failed_compact_leaves_no_output(workdir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = saved(workdir)
    monkeypatch.setattr(os, "fsync", lambda handle: os.close(-1))
    assert run(["compact", file, "-o", "failed"]) == 1
    assert not (workdir / "failed").exists()


@pytest.mark.integration
@pytest.mark.parametrize("step", ["open_backup", "prepare", "_create_wal"])
def test_one_of_two_concurrent_restores_succeeds(
    workdir: Path, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    command = ["snapshot", "restore", saved(workdir), "--data-dir", "d", "--wal-dir", "w"]
    original, codes = getattr(restore_module, step), []

    def after_another_restore(*arguments: object, **options: object) -> object:
        monkeypatch.setattr(restore_module, step, original)
        codes.append(run(command))
        return original(*arguments, **options)

    monkeypatch.setattr(restore_module, step, after_another_restore)
    codes.append(run(command))
    assert sorted(codes) == [0, 1]
    assert os.listdir("d") == ["member"]
    assert run(["check", "d", "--wal-dir", "w"]) == 0


@pytest.mark.integration
def test_restore_keeps_a_log_that_was_created_meanwhile(
    workdir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    command = ["snapshot", "restore", saved(workdir), "--wal-dir", "w", "--data-dir"]

    def after_another_restore(fs: RealFileSystem, layout: DataDir, _log: object) -> object:
        monkeypatch.setattr(restore_module, "prepare", prepare)
        assert run([*command, "other"]) == 0
        return prepare(fs, layout)

    monkeypatch.setattr(restore_module, "prepare", after_another_restore)
    assert run([*command, "d"]) == 1
    assert run(["check", "other", "--wal-dir", "w"]) == 0


@pytest.mark.integration
def test_restore_accepts_a_wal_directory_in_the_data_directory_if_empty(workdir: Path) -> None:
    command = ["snapshot", "restore", saved(workdir), "--data-dir", "d", "--wal-dir", "d/wal"]
    os.makedirs("d/wal/other")
    assert run(command) == 1
    os.rmdir("d/wal/other")
    assert run(command) == 0
    assert run(["check", "d", "--wal-dir", "d/wal"]) == 0
