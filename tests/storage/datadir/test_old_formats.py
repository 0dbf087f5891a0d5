"""A data directory of format 1 or 2 is refused with advice, and no program changes it."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from pathlib import Path

import pytest

from kvserver.tools.kvutl.main import run as kvutl
from tests.support.members.in_process import running

KVUTL_COMMANDS = (
    "buckets DIR",
    "check DIR",
    "compact DIR --output OUT",
    "defrag --data-dir DIR",
    "dump-db hash DIR",
    "dump-db iterate-bucket DIR key",
    "dump-db list-bucket DIR",
    "dump-db scan-keys DIR 1",
    "dump-logs DIR",
    "get DIR meta term",
    "hashkv DIR",
    "keys DIR key",
    "kubernetes analyze DIR",
    "kubernetes checksum DIR",
    "kubernetes extract DIR --key a",
    "kubernetes get DIR pods",
    "migrate --to etcd --data-dir DIR",
    "migrate --to keydeck --data-dir DIR",
    "salvage DIR --output OUT",
    "stats DIR",
    "check FILE",
    "hashkv FILE",
    "snapshot status FILE",
    "snapshot restore FILE --skip-hash-check --data-dir OUT",
)


async def start_and_stop(directory: Path) -> None:
    async with running(directory, unsafe_no_fsync=True):
        pass


@pytest.fixture(scope="module", params=[1, 2])
def old(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with an old format number, in which a start would create, remove and protect
    files."""
    directory = tmp_path_factory.mktemp("data")
    asyncio.run(start_and_stop(directory))
    (directory / "member/keydeck.format").write_text(f"{request.param}\n")
    (directory / "member/keydeck.lock").unlink()
    (directory / "member/snap/db.tmp.0").touch()
    directory.chmod(0o755)
    return directory


def state_of(directory: Path) -> dict[Path, tuple[int, int, bytes]]:
    """Return the mode, the modification time and the first megabyte of every path. The rest of a
    WAL segment is unused."""
    state = {}
    for path in (directory, *directory.rglob("*")):
        content = b""
        if path.is_file():
            with path.open("rb") as file:
                content = file.read(1 << 20)
        state[path] = (path.stat().st_mode, path.stat().st_mtime_ns, content)
    return state


def assert_advice(text: str) -> None:
    assert "which only unreleased versions of Keydeck wrote" in text
    assert "kvctl snapshot save" in text


def test_server_refuses_an_old_format_and_changes_nothing(old: Path) -> None:
    before = state_of(old)
    command = [sys.executable, "-m", "kvserver", f"--data-dir={old}"]
    command += [f"--listen-{port}-urls=http://127.0.0.1:0" for port in ("client", "peer")]
    command += ["--advertise-client-urls=http://127.0.0.1:0"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=30)
    assert done.returncode == 1
    assert_advice(done.stderr)
    assert state_of(old) == before


@pytest.mark.parametrize("command", KVUTL_COMMANDS)
def test_kvutl_refuses_an_old_format_and_changes_nothing(
    old: Path, command: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    before = state_of(old)
    paths = {"DIR": str(old), "FILE": f"{old}/member/snap/db", "OUT": str(tmp_path / "output")}
    assert kvutl([paths.get(word, word) for word in command.split()]) == 1
    output = capsys.readouterr()
    assert_advice(output.err)
    assert (output.out, state_of(old), list(tmp_path.iterdir())) == ("", before, [])
