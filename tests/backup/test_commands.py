"""The commands for continuous backups, with a real member and a real S3 server."""

from __future__ import annotations

import io
import json
import os
import shutil
import signal
import stat
import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from kvserver.backup import (
    Retention,
    apply_retention,
    open_target,
    read_catalog,
    save_snapshot,
    time_text,
)
from kvserver.client import Client
from kvserver.membership import member_id
from kvserver.storage.directory_file import DirectoryRecord, write_directories
from kvserver.storage.filesystem import RealFileSystem
from kvserver.testing.ports import free_port
from kvserver.tools.kvutl.main import run as run_kvutl
from tests.backup.helpers import SECONDS_MAX, backing_up, client_of, wait_restorable
from tests.support.members.clusters import cluster_of, running_cluster
from tests.support.members.servers import KEYDECK, PROGRAMS, ServerProcess, program, wait_until
from tests.support.programs.advice import without_advice
from tests.support.programs.s3 import READER, WRITER, S3Server, running_s3, variables
from tests.tools.cli.calling import Result, call

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServerProcess]:
    with running_cluster(KEYDECK, tmp_path_factory.mktemp("member")) as [one]:
        yield one


@pytest.fixture(scope="module")
def s3(tmp_path_factory: pytest.TempPathFactory) -> Iterator[S3Server]:
    with running_s3(tmp_path_factory.mktemp("s3")) as server:
        yield server


@pytest.fixture
def client(server: ServerProcess, monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    monkeypatch.setenv("ETCDCTL_ENDPOINTS", server.client_url)
    monkeypatch.setenv("ETCDCTL_COMMAND_TIMEOUT", "60s")
    with client_of(server) as client:
        yield client


def done(*arguments: str, **options) -> str:
    result = call(*arguments, **options)
    assert result.code == 0, result
    return result.out + result.err


def refusal(result: Result) -> str:
    [line] = without_advice(result.err).splitlines()
    assert result.code != 0 and not result.out
    return line.removeprefix("Error: ")


@contextmanager
def runner_process(*arguments: str, **environment: str) -> Iterator[subprocess.Popen[str]]:
    command = [PROGRAMS / "kvctl", "backup", "run", *arguments]
    options = {"stderr": subprocess.PIPE, "text": True, "env": os.environ | environment}
    with subprocess.Popen(command, **options) as process:
        try:
            yield process
        finally:
            process.kill()


def metric(address: str, name: str) -> float:
    with urllib.request.urlopen(f"http://{address}/metrics", timeout=SECONDS_MAX) as response:
        lines = response.read().decode().splitlines()
    return next(
        float(line.split()[1]) for line in lines if line.startswith(f"keydeck_backup_{name} ")
    )


def test_get_diff_and_export_read_compacted_revisions(client: Client, tmp_path: Path) -> None:
    backup = f"--backup={tmp_path}"
    with backing_up(client, open_target(str(tmp_path))) as runner:
        for key, value in ("a", "3"), ("c", "1"), ("b", "2"), ("a", "4"), ("d", "0"):
            old = client.put(f"app/{key}", value).header.revision
        later = int(wait_restorable(runner)) + 1
        at = f"--at={time_text(later)}"
        wait_until(
            lambda: runner.progress.restorable_until > later, SECONDS_MAX, "the second has passed"
        )
        client.delete("app/a")
        new = client.put("app/b", "5").header.revision
    commands = [
        f"get app/ --prefix --rev={old} {options}"
        for options in (
            "",
            "--keys-only --limit=2 --order=DESCEND",
            "--sort-by=VALUE --order=ASCEND --print-value-only",
            f"--min-mod-rev={old - 2} --max-create-rev={old - 1} --sort-by=MODIFY",
        )
    ]
    commands += [f"get app/b --rev={old}", f"get app/b app/d --rev={old}", f"get none --rev={old}"]
    commands += [f"export app/ --rev={old}", f"diff app/ --from-rev={old}"]
    commands += [f"diff app/ --from-rev={old - 2} --to-rev={old}"]
    expected = [done(*command.split()) for command in commands]
    client.compact(new)
    assert "compacted" in refusal(call(*commands[0].split()))
    assert [done(*command.split(), backup) for command in commands] == expected
    assert done("get", "app/a", at, backup, "--endpoints=127.0.0.1:1") == "app/a\n4\n"
    assert done("get", "app/b", "--at=now", backup) == done("get", "app/b", backup)
    assert done("diff", "app/", at, backup) == expected[-2]
    assert '"Count" : 3' in done("get", "app/", "--prefix", "--count-only", "-w=fields", backup)


def test_download_writes_a_private_snapshot_file(client: Client, tmp_path: Path) -> None:
    old = client.put("k", "1").header.revision
    client.put("k", "2")
    save_snapshot(client, open_target(url := str(tmp_path / "backup")))
    file = tmp_path / "old.db"
    done("backup", "download", url, str(file), f"--rev={old}")
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    assert f"up to revision {old}" in done("snapshot", "verify", str(file), program=run_kvutl)


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("backup list none", "there is no backup in none"),
        ("backup verify none", "there is no backup in none"),
        ("backup delete backup 1", "timeline 1: it is the only timeline"),
        ("backup run ftp://host", "a backup URL must be a directory or s3://"),
        ("backup run file", "can't read file: not a directory"),
        ("backup run new", "run `kvctl backup init` with the same URL first"),
        ("backup init backup", "backup is already initialized"),
        ("backup init file", "can't read file: not a directory"),
        ("backup init", "missing <url>"),
        ("backup run new --snapshot-every=0", "--snapshot-every must be at least 1s"),
        ("backup run new --listen-metrics=80", "--listen-metrics needs HOST:PORT"),
        (
            "backup download backup new --at=2001-01-01T00:00Z",
            "is not in the backup, which begins at",
        ),
        ("get k --backup=backup --at=soonish", "'soonish' is not a time"),
        ("get k --backup=backup --at=now --rev=2", "choose a time or a revision, not both"),
        ("snapshot restore backup --rev=99999", "is not in the backup, which ends at revision"),
        (
            "snapshot restore backup --initial-cluster=default=http://localhost:2380,b=http://b:1",
            "all members must restore the same file",
        ),
        ("snapshot restore file --rev=2", "--at and --rev need a continuous backup"),
        ("snapshot restore backup --data-dir=backup", 'data-dir "backup" not empty'),
    ],
)
def test_mistake_gets_one_sentence_and_changes_nothing(
    client: Client, tmp_path: Path, monkeypatch, command: str, message: str
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(signal, "signal", lambda *_: None)
    monkeypatch.setattr("logging.basicConfig", lambda **_: None)
    save_snapshot(client, open_target("backup"))
    Path("file").touch()
    before = set(tmp_path.rglob("*"))
    program = {"program": run_kvutl} if command.startswith("snapshot") else {}
    assert message in refusal(call(*command.split(), **program))
    assert set(tmp_path.rglob("*")) == before


def test_other_commands_do_not_load_the_backup_library() -> None:
    code = (
        "import sys; from kvserver.tools.kvctl.main import kvctl\n"
        "list(kvctl.commands.values()); print(*sys.modules)"
    )
    modules = subprocess.check_output([sys.executable, "-c", code], text=True).split()
    assert "kvserver.tools.kvctl.backup" in modules
    assert not {"kvserver.backup", "obstore"} & set(modules)


def test_runner_survives_a_kill_and_a_frozen_s3_server(client, s3: S3Server, tmp_path) -> None:
    url, address = s3.url("cluster/one"), f"127.0.0.1:{free_port()}"
    target, credentials = open_target(url, WRITER), variables(WRITER)

    def wait_for(count: int, revision: int) -> None:
        def has_it() -> bool:
            periods = read_catalog(target).periods
            series = periods[-1].series if periods else ()
            return len(series) >= count and series[-1].head.revision >= revision

        wait_until(has_it, SECONDS_MAX, f"series {count} has revision {revision}", 0.2)

    for number in range(6):  # the snapshot is uploaded in parts
        client.put(f"large/{number}", os.urandom(1_000_000))
    done("backup", "init", url, **credentials)
    with runner_process(url, **credentials):
        wait_for(1, 1)
        wait_for(1, client.put("k", "before the kill").header.revision)
    unseen = client.put("k", "unseen").header.revision
    with runner_process(url, f"--listen-metrics={address}", "--keep=30d", **credentials) as process:
        wait_for(2, unseen)
        s3.process.send_signal(signal.SIGSTOP)
        try:
            client.put("k", "while S3 is frozen")
            wait_until(lambda: metric(address, "lag_seconds") > 6, SECONDS_MAX, "a high lag", 0.2)
        finally:
            s3.process.send_signal(signal.SIGCONT)
        wait_until(lambda: metric(address, "lag_seconds") < 5, SECONDS_MAX, "a low lag", 0.2)
        assert (
            metric(address, "snapshot_timestamp_seconds") >= read_catalog(target).periods[0].start
        )
        last = client.put("k", "just before the stop").header.revision
        process.terminate()
        assert process.wait(SECONDS_MAX) == 0, process.stderr.read()

    reader = variables(READER)
    assert "gap" not in done("backup", "list", url, **reader)
    periods = json.loads(done("backup", "list", url, "-w=json", **reader))["periods"]
    assert periods[-1]["lastRevision"] == last
    verified = json.loads(done("backup", "verify", "--all", url, "-w=json", **reader))
    assert verified["revision"] == last
    data = str(tmp_path / "data")
    restore = ("snapshot", "restore", url, f"--data-dir={data}", "--keep-revisions")
    done(*restore, program=run_kvutl, **reader)
    assert done("hashkv", data, program=run_kvutl).startswith(
        f"{client.hash_kv(last).hash}, {last}"
    )
    save_snapshot(client, target)
    apply_retention(target, Retention(snapshots=1), time.time())
    assert len(read_catalog(target).series) == 1 and not any(target.list("changes"))


def test_runner_exits_with_advice_if_its_only_member_starts_empty(tmp_path: Path) -> None:
    done("backup", "init", url := str(tmp_path / "backup"))
    with (
        running_cluster(KEYDECK, tmp_path) as [member],
        runner_process(url, f"--endpoints={member.client_url}") as process,
    ):
        wait_until(lambda: read_catalog(open_target(url)).periods, SECONDS_MAX, "a snapshot")
        member.kill()
        shutil.rmtree(member.data_dir)
        member.start()
        assert process.wait(60) == 1
        assert "after a restore, add --restored-from" in process.stderr.read()


def test_s3_refusals_are_explained_without_credentials(client: Client, s3: S3Server) -> None:
    wrong = variables({**WRITER, "secret_access_key": "wrong"})
    closed = f"s3://backups/x?endpoint=http://127.0.0.1:{free_port()}"
    for url, credentials, message in (
        (
            s3.url("x"),
            wrong,
            "s3://backups/x: the server answers SignatureDoesNotMatch: The request signature we "
            "calculated does not match the signature you provided. Check your key and signing "
            "method.",
        ),
        (
            s3.url("x", "other"),
            variables(READER),
            "s3://other/x: the server answers NoSuchBucket: The specified bucket does not exist",
        ),
        (closed, wrong, "s3://backups/x: the connection is refused"),
    ):
        assert refusal(call("backup", "list", url, **credentials)) == f"can't read {message}"
    with runner_process(s3.url("x"), **variables(WRITER)) as process:
        assert process.wait(SECONDS_MAX) == 1
        assert "kvctl backup init" in process.stderr.read()
    done("backup", "init", s3.url("x"), **variables(WRITER))
    with runner_process(s3.url("x"), **variables(READER)) as process:
        assert process.wait(SECONDS_MAX) == 1
        last_line = process.stderr.read().splitlines()[-1]
    assert last_line == (
        "Error: can't write to s3://backups/x: the server answers AccessDenied: Access Denied."
    )


@pytest.mark.parametrize("size", [5, 11_000_000])
def test_real_s3_server_accepts_uploads_with_checksums(s3: S3Server, size: int) -> None:
    target = open_target(s3.url("checksums"), WRITER | {"checksum_algorithm": "sha256"})
    content = os.urandom(size)
    target.write("name", io.BytesIO(content))
    assert b"".join(target.chunks("name")) == content


@pytest.mark.parametrize("files", [("old", "new"), ("new", "new")])
def test_doctor_finds_members_restored_from_different_files(
    server, tmp_path, files, monkeypatch
) -> None:
    if "old" in files:  # like etcdutl, give the members one cluster ID although their data differs
        monkeypatch.setattr("kvserver.storage.bbolt.restore._restored_cluster_id", lambda *_: 1)
    for name in ("old", "new"):
        call("--endpoints", server.client_url, "put", "k", name)
        call("--endpoints", server.client_url, "snapshot", "save", str(tmp_path / name))
    with cluster_of(tmp_path, *[program(KEYDECK)] * 2, starts=False) as cluster:
        members = [member.process for member in cluster.members]
        for member, name in zip(members, files, strict=True):
            flags = [
                f"--name={member.name}",
                f"--data-dir={member.data_dir}",
                f"--initial-cluster={member.initial_cluster}",
                f"--initial-advertise-peer-urls={member.peer_url}",
            ]
            assert run_kvutl(["snapshot", "restore", str(tmp_path / name), *flags]) == 0
            # As if release 0.2.0 had first started it, so that the members compare no digests.
            ids = {member_id([member.peer_url], "etcd-cluster"): 1}
            write_directories(
                RealFileSystem(), str(member.data_dir / "member"), DirectoryRecord(ids)
            )
        cluster.start()
        result = call("--endpoints", members[0].client_url, "doctor")
    assert ("hold different data" in result.out) == ("old" in files)


def test_runner_has_a_name_in_the_list_of_clients(client: Client, tmp_path: Path) -> None:
    agents = set()

    def sees_a_watch() -> bool:
        listed = json.loads(call("clients", "list", "-w=json").out)
        agents.update(found["agent"].split()[0] for found in listed if found.get("watch_count"))
        return bool(agents)

    done("backup", "init", url := str(tmp_path / "backup"))
    with runner_process(url):
        wait_until(sees_a_watch, SECONDS_MAX, "the runner watches")
        assert agents == {"keydeck-backup"}
