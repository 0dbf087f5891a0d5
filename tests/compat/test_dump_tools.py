"""`kvutl` reads the files of etcd as etcd's own tools do, and those of Keydeck in the same way
(spec/tools.md §3, §4)."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner

from kvserver.proto import rpc_pb2 as rpc
from kvserver.tools.kvutl.main import run
from tests.compat.driver import MAINTENANCE, Driver
from tests.compat.members import StartMember
from tests.support.members.servers import ServerProcess, etcd_server, running
from tests.support.programs.etcd_binaries import etcd_release, source_tool
from tests.support.storage.snapshots import fill

pytestmark = pytest.mark.system("old-etcd")


SECONDS_MAX = 120
"""Timeout that only a hanging program reaches."""

BUCKETS = (
    *("alarm", "auth", "authRoles", "authUsers", "cluster"),
    *("key", "lease", "members", "members_removed", "meta"),
)


def kvutl(*arguments: object) -> tuple[int, str, str]:
    with CliRunner().isolation() as (out, err, _):
        code = run([str(argument) for argument in arguments])
        sys.stdout.flush()
        sys.stderr.flush()
    return code, out.getvalue().decode(errors="replace"), err.getvalue().decode()


def printed(*arguments: object) -> str:
    code, out, err = kvutl(*arguments)
    assert code == 0, out + err
    return with_single_spaces(out)


def with_single_spaces(text: str) -> str:
    """Collapse double spaces. Go's protobuf library writes one or two, depending on the build."""
    return re.sub(" {2,}", " ", text)


@pytest.fixture(scope="module")
def tool() -> Callable[..., str]:
    """A function that runs etcd-dump-db or etcd-dump-logs and returns its output."""

    def call(name: str, *arguments: object) -> str:
        program = source_tool(name)
        done = subprocess.run(
            [program, *map(str, arguments)], capture_output=True, check=True, timeout=SECONDS_MAX
        )
        return with_single_spaces(done.stdout.decode(errors="replace"))

    return call


@pytest.fixture(scope="module")
def etcd_directory(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """The data directory of a stopped etcd 3.7, with all kinds of data."""
    directory = tmp_path_factory.mktemp("etcd") / "data"
    server = etcd_server(etcd_release(), directory)
    with running(server):
        fill(server)
    yield directory


def test_kvutl_prints_the_same_buckets_as_etcd_dump_db(
    tool: Callable[..., str], etcd_directory: Path
) -> None:
    listed = printed("dump-db", "list-bucket", etcd_directory)
    assert listed == tool("etcd-dump-db", "list-bucket", etcd_directory)
    assert listed.split() == list(BUCKETS)
    for bucket in BUCKETS:
        for options in ([], ["--decode"], ["--limit=3"]):
            arguments = ["iterate-bucket", etcd_directory, bucket, *options]
            assert printed("dump-db", *arguments) == tool("etcd-dump-db", *arguments), arguments
    hashed = printed("dump-db", "hash", etcd_directory)
    assert hashed == tool("etcd-dump-db", "hash", etcd_directory)


def test_kvutl_prints_the_same_log_as_etcd_dump_logs(
    tool: Callable[..., str], etcd_directory: Path
) -> None:
    """The only difference is that `kvutl` omits passwords."""
    for options in (
        [],
        ["--entry-type=IRRTxn,IRRLeaseGrant"],
        ["--entry-type=InternalRaftRequest"],
    ):
        expected = tool("etcd-dump-logs", *options, etcd_directory)
        expected = re.sub(r'(hashedPassword|password):"[^"]*" ', "", expected)
        found = printed("dump-logs", *options, etcd_directory)
        assert found.splitlines() == expected.splitlines(), options
    lines = printed("dump-logs", "--start-index=10", "--end-index=13", etcd_directory).splitlines()
    assert [line.split()[1] for line in lines if "norm" in line] == ["10", "11", "12"]


def test_dump_logs_prints_the_output_of_an_external_stream_decoder(
    etcd_directory: Path, tmp_path: Path
) -> None:
    program = tmp_path / "decoder"
    program.write_text('#!/bin/sh\nwhile read -r line; do echo "OK|${#line} digits"; done\n')
    program.chmod(0o755)
    arguments = ["--entry-type=IRRPut", "--end-index=8", f"--stream-decoder={program}"]
    lines = printed("dump-logs", *arguments, etcd_directory).splitlines()
    explained = [line.split("\t")[-2:] for line in lines if "norm" in line]
    assert explained
    assert all(re.fullmatch(r"\d+ digits", text) for status, text in explained if status == "OK")


def test_kvutl_hashkv_prints_the_same_hash_as_etcdutl(etcd_directory: Path) -> None:
    etcdutl = etcd_release().etcd.with_name("etcdutl")
    file = etcd_directory / "member" / "snap" / "db"
    for options in ([], ["--rev=150"], ["-w", "json"], ["-w", "table"], ["-w", "fields"]):
        done = subprocess.run(
            [etcdutl, "hashkv", file, *options], capture_output=True, text=True, check=True
        )
        assert printed("hashkv", file, *options) == with_single_spaces(done.stdout)
    _, _, error = kvutl("hashkv", file, "--rev=1000000")
    assert error == "Error: mvcc: required revision is a future revision\n"


def hash_kv(member: ServerProcess) -> int:
    driver = Driver(member.endpoint)
    response = driver.do_call(MAINTENANCE + "HashKV", b"")[2]
    driver.close()
    return int(rpc.HashKVResponse.FromString(response).hash)


def test_kvutl_reads_the_database_only_of_a_stopped_member(start_subject: StartMember) -> None:
    member = start_subject()
    fill(member)
    directory = member.data_dir
    code, out, error = kvutl("check", directory)
    assert code == 1 and "✗" not in out and "in use by a running member" in error
    assert "norm" in printed("dump-logs", directory)
    code, _, error = kvutl("defrag", f"--data-dir={directory}", "--timeout=100ms")
    assert (code, "is in use by another server" in error) == (1, True)
    expected = hash_kv(member)
    member.terminate()
    assert printed("buckets", directory).split() == list(BUCKETS)
    assert printed("hashkv", directory).startswith(f"{expected}, ")
    before = (directory / "member" / "snap" / "db").stat().st_size
    printed("defrag", f"--data-dir={directory}")
    assert (directory / "member" / "snap" / "db").stat().st_size < before
    assert printed("check", directory).endswith("OK\n")
    member.start()
    assert hash_kv(member) == expected


def test_database_copy_compacted_by_kvutl_keeps_the_key_history(
    etcd_directory: Path, tmp_path: Path
) -> None:
    copy = tmp_path / "copy"
    assert "gain=" in printed("compact", "-o", copy, etcd_directory)
    assert printed("hashkv", copy) == printed("hashkv", etcd_directory)
    code, _, error = kvutl("compact", "-o", copy, etcd_directory)
    assert (code, error) == (1, f"Error: {copy} exists already: choose another output path\n")


def test_kvutl_prints_the_keys_and_values_of_buckets(etcd_directory: Path) -> None:
    assert "clusterVersion\n" in printed("keys", etcd_directory, "cluster")
    assert printed("get", etcd_directory, "cluster", "clusterVersion") == "3.7.0\n"
    assert printed("get", etcd_directory, "cluster", "clusterVersion", "--format=hex") == (
        "332e372e30\n"
    )
    place = printed("keys", etcd_directory, "key", "--format=hex").split()[0]
    assert "<redacted len:" in printed(
        *("get", etcd_directory, "key", place, "--parse-format=hex", "--format=redacted")
    )
    assert re.search(r"^key +\d+ +2 ", printed("stats", etcd_directory), re.MULTILINE)


@pytest.mark.parametrize("content", [b"", b"no database", bytes(20000)])
def test_kvutl_rejects_a_file_that_is_not_a_database_without_a_traceback(
    tmp_path: Path, content: bytes
) -> None:
    file = tmp_path / "file"
    file.write_bytes(content)
    for command in (
        ["buckets", file],
        ["check", file],
        ["dump-db", "hash", file],
        ["hashkv", file],
        ["snapshot", "verify", file],
        ["stats", file],
    ):
        code, out, err = kvutl(*command)
        assert code == 1, command
        assert "Traceback" not in out + err
        assert (out + err).strip(), command
    assert file.read_bytes() == content
    assert list(tmp_path.iterdir()) == [file]


def test_kvutl_detects_a_damaged_database(etcd_directory: Path, tmp_path: Path) -> None:
    file = tmp_path / "db"
    data = bytearray((etcd_directory / "member" / "snap" / "db").read_bytes())
    place = data.index(b"after the compaction") - 5
    data[place] ^= 0xFF  # the version of a key
    file.write_bytes(data)
    code, out, _ = kvutl("check", file)
    assert code == 1
    assert "✗ " in out
    assert "→" not in out, "a file alone doesn't say which remedy fits"
