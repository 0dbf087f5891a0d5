"""Root's `kvutl` has no more rights in a data directory than that directory's owner."""

from __future__ import annotations

import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.members.servers import PROGRAMS, keydeck_server, running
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
    return subprocess.run(command, cwd=home, capture_output=True, text=True)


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
