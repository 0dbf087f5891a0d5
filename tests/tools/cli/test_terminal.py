"""Untrusted text can't control the terminal on which `kvctl` or `kvutl` runs."""

from __future__ import annotations

import os
import pty
import re
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path

import grpc
import pytest

from kvserver.proto import rpc_pb2
from tests.storage.bbolt.images import revision, store_image
from tests.support import grpc_stubs
from tests.support.members.servers import ServerProcess
from tests.support.storage.bbolt_image import write_image
from tests.support.storage.snapshots import key_value

pytestmark = pytest.mark.integration

HOSTILE = "\x1b]0;T\x07\x9b2J"
ESCAPED = rb"\x1b]0;T\a\u009b2J"
KEY = f"t/{HOSTILE}\nfake"


def on_terminal(program: str, *arguments: str, until: bytes = b"", lines: int = 100) -> bytes:
    """Run a program on a pseudo-terminal and return its output. Interrupt it after `until`, if
    given. Asserts that the output doesn't contain `HOSTILE`."""
    primary, secondary = pty.openpty()
    command = [sys.executable, "-m", f"kvserver.tools.{program}", *arguments]
    environment = os.environ | {"TERM": "xterm", "COLUMNS": "200", "LINES": str(lines)}
    shown = b""
    with subprocess.Popen(command, stdout=secondary, stderr=secondary, env=environment) as process:
        os.close(secondary)
        with suppress(OSError):  # the end of a terminal's output
            while more := os.read(primary, 65536):
                shown += more
                if until and until in shown:
                    until = b""
                    process.send_signal(signal.SIGINT)
        process.kill()
    os.close(primary)
    assert b"\x1b]0" not in shown
    assert "\x9b".encode() not in shown
    return shown


@pytest.fixture
def endpoint(server: ServerProcess, done: Callable[..., str]) -> Iterator[str]:
    """The `--endpoints` flag of a member with control characters in a key, value and client
    name."""
    done("put", KEY, HOSTILE)
    options = [("grpc.primary_user_agent", HOSTILE)]
    with closing(grpc.insecure_channel(server.client_url.partition("//")[2], options)) as channel:
        grpc_stubs.AuthStub(channel).AuthStatus(rpc_pb2.AuthStatusRequest(), 60)
        yield f"--endpoints={server.client_url}"


@pytest.mark.parametrize(
    "command",
    ["clients list", "tree t/", "log", "history --prefix t/", "diff --from-rev=1 t/"],
)
def test_kvctl_escapes_control_characters_on_a_terminal(endpoint: str, command: str) -> None:
    shown = on_terminal("kvctl", endpoint, "--command-timeout=60s", *command.split())
    assert ESCAPED[:10] in shown
    assert b"\nfake" not in shown


def test_top_escapes_control_characters_and_restores_the_screen(endpoint: str) -> None:
    shown = on_terminal("kvctl", endpoint, "top", "--interval=1", until=b"Most written")
    assert ESCAPED[:10] in shown
    assert b"\x1b[?1049h" in shown
    assert b"\x1b[?1049l" in shown


def test_top_fits_all_tables_on_a_small_terminal(endpoint: str) -> None:
    shown = on_terminal("kvctl", endpoint, "top", "--interval=1", until=b"Requests", lines=14)
    assert b"Most written" in shown


def test_output_format_variable_applies_on_a_terminal(endpoint: str, monkeypatch) -> None:
    monkeypatch.setenv("ETCDCTL_WRITE_OUT", "json")
    assert b'{"header"' in on_terminal("kvctl", endpoint, "member", "list")


def test_import_escapes_control_characters_in_preview_and_error(
    endpoint: str, done: Callable[..., str], tmp_path: Path
) -> None:
    path = str(tmp_path / "keys")
    done("export", "t/", "-o", path)
    done("del", KEY)
    assert b"+ t/" + ESCAPED + rb"\nfake" in on_terminal(
        "kvctl", endpoint, "import", path, "--dry-run"
    )
    assert b"Error: " + ESCAPED in on_terminal("kvctl", endpoint, "import", HOSTILE)


def test_restore_shows_its_progress_on_a_terminal(tmp_path: Path) -> None:
    path = tmp_path / "db"
    records = [(revision(n), key_value(b"k", bytes(1_000_000), n)) for n in range(2, 22)]
    path.write_bytes(store_image({"key": records}))
    options = ("--skip-hash-check", f"--data-dir={tmp_path}/data")
    shown = on_terminal("kvutl", "snapshot", "restore", str(path), *options)
    assert re.search(rb"17\.\d/20\.\d MB", shown)


def test_kvutl_escapes_bucket_names_only_on_a_terminal(tmp_path: Path) -> None:
    path = tmp_path / "db"
    path.write_bytes(write_image([(HOSTILE.encode(), [])]))
    assert ESCAPED in on_terminal("kvutl", "stats", str(path))
    command = [sys.executable, "-m", "kvserver.tools.kvutl", "buckets", str(path)]
    assert subprocess.check_output(command) == f"{HOSTILE}\n".encode()


@pytest.mark.parametrize(
    ("program", "arguments", "guide"),
    [
        ("kvctl", "get a", b"recovery find-out-what-is-wrong"),
        ("kvctl", "doctor", b"alerts no-response"),
        ("kvutl", "snapshot status missing.db", b"backup"),
    ],
)
def test_failure_names_a_guide_on_a_terminal(program: str, arguments: str, guide: bytes) -> None:
    words = arguments.split()
    if program == "kvctl":
        words += ["--endpoints=127.0.0.1:1", "--command-timeout=100ms"]
    assert b"Guide: kvctl guide " + guide in on_terminal(program, *words)
