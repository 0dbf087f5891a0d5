"""Runs programs in restricted containers, which are built from Linux namespaces. Needs root.

Each program has its own network, so all of them can use the default ports.
"""

from __future__ import annotations

import shlex
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.support.members.servers import wait_until
from tests.support.programs.etcd_binaries import REPOSITORY
from tests.support.programs.tools import system_program
from tests.support.tiers import missing, require_root

SECONDS_MAX = 120.0
TOOLS = ("unshare", "nsenter", "setpriv", "mount", "ip")
VISIBLE = (REPOSITORY, Path(sys.base_prefix))
"""Directories that every program must be able to read."""
ASK = """
import re, sys, urllib.error, urllib.parse, urllib.request
from http.cookiejar import CookieJar
url, size, password = sys.argv[1], int(sys.argv[2]), sys.argv[3]
browser = urllib.request.build_opener(urllib.request.HTTPCookieProcessor(CookieJar()))
if password:
    login = urllib.parse.urljoin(url, "/login")
    page = browser.open(login).read().decode()
    token = re.search('name="csrfmiddlewaretoken" value="(.+?)"', page)
    form = {"csrfmiddlewaretoken": token[1], "username": "admin", "password": password}
    browser.open(login, urllib.parse.urlencode(form).encode())
try:
    answer = browser.open(url, b"x" * size if size else None, timeout=60)
except urllib.error.HTTPError as error:
    answer = error
print(answer.status, answer.read().decode())
"""


def check_requirements() -> None:
    require_root("namespaces")
    for tool in TOOLS:
        system_program(tool)
    if subprocess.run(["unshare", "--mount", "--net", "true"], capture_output=True).returncode:
        missing("namespaces", "run the tests outside of a container, or in a privileged one")


@dataclass(frozen=True, slots=True)
class Restriction:
    """The restrictions of a container. `set_up` holds shell commands that run inside the
    namespaces, where `$BASE` is a scratch directory and `$VOLUME` is the data directory. `user` is
    the command that changes the user."""

    set_up: str = ""
    volume: str = "mode=755"
    """Mount options of the volume, a tmpfs."""
    user: Sequence[str] = ()


class Program:
    """A running program and its output."""

    def __init__(self, process: subprocess.Popen[bytes], log: Path) -> None:
        self._process = process
        self._log = log

    def output(self) -> str:
        return self._log.read_text(errors="replace")

    def wait_for(self, text: str) -> None:
        def is_logged() -> bool:
            has_ended = self._process.poll() is not None
            found = text in self.output()
            assert found or not has_ended, self.output()[-4000:]
            return found

        wait_until(is_logged, SECONDS_MAX, f"{text!r} in the output")

    def ask(self, url: str, body_bytes: int = 0, password: str = "") -> tuple[int, str]:
        """Send a GET request, or a POST request with a body of `body_bytes`, and return the status
        and body. If `password` is given, first log in to the console as admin."""
        command = ["nsenter", f"--target={self._process.pid}", "--net"]
        command += [sys.executable, "-c", ASK, url, str(body_bytes), password]
        done = subprocess.run(command, capture_output=True, text=True, timeout=SECONDS_MAX)
        assert done.returncode == 0, done.stderr
        status, _, body = done.stdout.partition(" ")
        return int(status), body

    def stop(self) -> int:
        """Send SIGTERM; returns the exit status."""
        self._process.send_signal(signal.SIGTERM)
        return self._process.wait(SECONDS_MAX)

    def kill(self) -> None:
        if self._process.poll() is None:
            self._process.kill()
            self._process.wait()


@contextmanager
def restricted(restriction: Restriction, arguments: Sequence[str]) -> Iterator[Program]:
    """Run Python with these arguments until the block ends; replaces `$VOLUME` in them."""
    check_requirements()
    with tempfile.TemporaryDirectory(prefix="keydeck-restricted-") as name:
        base = Path(name)
        base.chmod(0o755)
        volume = base / "volume"
        volume.mkdir()
        python = [*restriction.user, sys.executable]
        expanded = [argument.replace("$VOLUME", str(volume)) for argument in arguments]
        script = f"""set -e
            BASE={shlex.quote(name)} VOLUME={shlex.quote(str(volume))}
            ip link set lo up
            {_make_visible(base)}
            mount -t tmpfs -o {restriction.volume} tmpfs $VOLUME
            {restriction.set_up}
            exec {shlex.join([*python, *expanded])}"""
        log = base / "log"
        with log.open("wb") as output:
            process = subprocess.Popen(
                ["unshare", "--mount", "--net", "sh", "-c", script],
                cwd=REPOSITORY,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )
        program = Program(process, log)
        try:
            yield program
        finally:
            program.kill()


def _make_visible(base: Path) -> str:
    """Return shell commands that let all users read the directories in `VISIBLE`, even below a
    directory such as /root that only its owner can enter."""
    closed = {
        path: next((p for p in reversed(path.parents) if not p.stat().st_mode & 0o001), None)
        for path in VISIBLE
    }
    keep, cover, restore = [], [], []
    for number, (path, top) in enumerate(closed.items()):
        if top is None:
            continue
        held = base / f"held-{number}"
        held.mkdir()
        keep.append(f"mount --bind {path} {held}")
        cover.append(f"mount -t tmpfs -o mode=755 tmpfs {top}")
        restore.append(f"mkdir -p {path}; mount --move {held} {path}")
    return "\n".join([*keep, *dict.fromkeys(cover), *restore])
