"""Root's `kvutl` has no more rights in a data directory than that directory's owner."""

from __future__ import annotations

import fcntl
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from tests.support.members.servers import PROGRAMS, keydeck_server, running, wait_until
from tests.support.tiers import require_root

pytestmark = pytest.mark.system("host")

OWNER = 4242


@pytest.fixture(params=[0o755, 0o700], ids=["reachable", "unreachable"])
def home(request: pytest.FixtureRequest) -> Iterator[Path]:
    """Root's directory. It has the data directory `data`, and `private` with a snapshot."""
    require_root("files of another user")
    with tempfile.TemporaryDirectory() as name:
        home = Path(name)
        home.chmod(request.param)
        (home / "private").mkdir(mode=0o700)
        with running(keydeck_server(home / "data")) as server, server.client() as client:
            client.put("key", "value")
            with (home / "private/saved.db").open("wb") as file:
                client.snapshot(file)
        (home / "empty").mkdir()
        yield home


def kvutl(home: Path, line: str) -> subprocess.CompletedProcess[str]:
    subprocess.run(["chown", "-hR", f"{OWNER}:{OWNER}", "data", "empty"], cwd=home, check=True)
    command = [PROGRAMS / "kvutl", *line.split()]
    return subprocess.run(command, cwd=home, capture_output=True, text=True, umask=0o027)


def test_links_do_not_change_files_of_root(home: Path) -> None:
    (home / "etc").mkdir(mode=0o755)
    (home / "etc/sudoers").write_text("intact")
    shutil.rmtree(home / "data/member/authors")
    (home / "data/member/authors").symlink_to(home / "etc")
    kvutl(home, "defrag --data-dir data")
    assert (home / "etc").stat().st_mode & 0o777 == 0o755
    (home / "data/member/keydeck.lock").unlink()
    (home / "data/member/keydeck.lock").symlink_to(home / "etc/sudoers")
    for line in ("defrag --data-dir data", "migrate --to etcd --data-dir data"):
        assert kvutl(home, line).returncode == 1
        assert (home / "etc/sudoers").read_text() == "intact"


def test_links_do_not_reveal_files_of_root(home: Path) -> None:
    for name in ("snap", "wal"):
        link = home / "data/member" / name
        link.symlink_to(link.rename(home / "private" / name))
    for line in (
        "hashkv data",
        "check data",
        "dump-logs data",
        "salvage data -o empty",
        "snapshot restore data/member/snap/db --skip-hash-check --data-dir empty",
    ):
        error = kvutl(home, line).stderr
        assert f"the user {OWNER}" in error, line


def test_root_reads_its_snapshots_and_creates_its_outputs(home: Path) -> None:
    for line in (
        "defrag --data-dir data",
        "check data",
        "compact data -o private/copy.db",
        "salvage data -o private/salvaged",
        "migrate --to etcd --data-dir data",
        "snapshot restore private/saved.db --data-dir empty",
    ):
        done = kvutl(home, line)
        assert done.returncode == 0, done.stderr
    assert {path.stat().st_uid for path in (home / "empty").rglob("*")} == {OWNER}


@pytest.mark.parametrize("directory", ["data", "empty"])
def test_links_on_the_way_to_an_argument_give_no_rights(home: Path, directory: str) -> None:
    (home / directory / "link").symlink_to(home / "private")
    (home / "alias").symlink_to(f"{directory}/link")
    for line in (
        f"hashkv {directory}/link/saved.db",
        "snapshot status alias/saved.db",
        f"snapshot restore {directory}/link/saved.db --data-dir new",
        f"snapshot restore {directory}/link --data-dir new",
        f"snapshot restore private/saved.db --data-dir {directory}/link/new",
        f"snapshot restore private/saved.db --data-dir new --wal-dir {directory}/link/wal",
        f"snapshot restore {directory} --data-dir new",
        f"snapshot save {directory}/link/other.db",
        f"compact private/saved.db -o {directory}/link/copy.db",
    ):
        assert f"the user {OWNER}" in kvutl(home, line).stderr, line
    assert os.listdir(home / "private") == ["saved.db"]


def test_link_that_the_member_makes_while_it_stops_changes_nothing(home: Path) -> None:
    victim = home / "private/victim"
    victim.write_text("intact")
    kvutl(home, "version")
    with (home / "data/member/keydeck.lock").open("r+") as lock:
        fcntl.lockf(lock, fcntl.LOCK_EX)
        command = [PROGRAMS / "kvutl", "defrag", "--data-dir=data", "--timeout=60s"]
        with psutil.Popen(command, cwd=home) as defrag:

            def waits_as_owner() -> bool:
                is_waiting = defrag.status() == psutil.STATUS_SLEEPING
                return is_waiting and defrag.uids().effective == OWNER

            wait_until(waits_as_owner, 30, "the change of the user")
            (home / "link").symlink_to(victim)
            os.lchown(home / "link", OWNER, OWNER)
            (home / "link").rename(lock.name)
            assert defrag.wait() == 1
    assert victim.read_text() == "intact"


def test_link_to_the_owners_other_directory_is_followed_and_searched(home: Path) -> None:
    link = home / "data/member/wal"
    link.symlink_to(link.rename(home / "empty/wal"))
    for line in ("check data", "defrag --data-dir data"):
        done = kvutl(home, line)
        assert done.returncode == 0, done.stderr
    (link / "circle").symlink_to(".")
    (link / "missing").symlink_to(home / "private/missing")
    assert "root doesn't follow" in kvutl(home, "check data").stderr


def test_copy_in_a_directory_of_the_sudo_account_is_readable(home: Path, monkeypatch) -> None:
    monkeypatch.setenv("SUDO_UID", "1000")
    for copy in (home / "by-root", home / "preserved"):
        shutil.copytree(home / "data", copy)
        copy.chmod(0o750)
        os.chown(copy, 1000, 1000)
    subprocess.run(["chown", "-R", f"{OWNER}", "preserved/member"], cwd=home, check=True)
    for name in ("by-root", "preserved"):
        done = kvutl(home, f"salvage {name} -o {name}.new")
        assert done.returncode == 0, done.stderr


def test_root_creates_a_log_directory_for_the_owner(home: Path) -> None:
    done = kvutl(home, "snapshot restore private/saved.db --data-dir empty --wal-dir disk/wal")
    assert done.returncode == 0, done.stderr
    assert (home / "disk/wal").stat().st_uid == OWNER
    assert (home / "disk").stat().st_mode & 0o777 == 0o755
