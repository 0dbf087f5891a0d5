"""The programs and the fixtures work on macOS. On Linux, they run in an imitation of it."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from urllib.request import urlopen

import pytest

from tests.console.support.serving import ServeProcess

pytestmark = pytest.mark.real_starts

PROGRAMS = Path(sys.executable).parent
"""The checkout's programs, because compiled modules have only the code for their own platform."""
FIXTURES = """
from kvserver.client import Client
from kvserver.platform import system
from kvserver.testing.cluster import running_cluster

assert system.OPEN_FILES_DIRECTORY == "/dev/fd"
with running_cluster() as cluster:
    member = cluster.members[0]
    member.pause()
    member.resume()
    member.kill()
    member.start()
    with Client(cluster.endpoints) as client:
        assert client.get("missing") is None
"""


@pytest.fixture(autouse=True)
def like_macos(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[1] / "support/programs/like_macos"))
    monkeypatch.setenv("KEYDECK_COMPILED", "0")


def run(program: str, *arguments: object, status: int = 0) -> str:
    command = [PROGRAMS / program, *map(str, arguments)]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == status, done.stderr
    return done.stdout + done.stderr


def test_member_console_and_tools_work_without_linux(tmp_path: Path) -> None:
    serve = ServeProcess(tmp_path / "data", command=[str(PROGRAMS / "keydeck")])
    serve.start()
    try:
        with urlopen(serve.base) as page:
            assert b"Sign in" in page.read()
        with urlopen(f"{serve.client_url}/metrics") as metrics:
            assert b"\nprocess_resident_memory_bytes " in metrics.read()

        kvctl = ("kvctl", f"--endpoints={serve.client_url}", "--command-timeout=60s")
        run(*kvctl, "put", "greeting", "hello")
        run(*kvctl, "defrag")
        assert "hello" in run(*kvctl, "get", "greeting")
        run(*kvctl, "snapshot", "save", tmp_path / "backup.db")
        run("kvutl", "snapshot", "restore", tmp_path / "backup.db", "--data-dir", tmp_path / "new")

        assert "in use" in run("kvserver", "--data-dir", serve.data_dir / "member", status=1)
    finally:
        serve.stop()


def test_fixtures_work_without_linux() -> None:
    run("python", "-c", FIXTURES)
