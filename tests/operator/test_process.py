"""How the operator's process ends, with an API server that knows only the Lease."""

from __future__ import annotations

import json
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from tests.support.members.servers import wait_until

pytestmark = pytest.mark.integration

SECONDS_MAX = 60


class LeaseApi(ThreadingHTTPServer):
    """Accepts each Lease as a new one. All other requests hang."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.holders: list[str] = []
        self.is_silent = False
        self.stalls_next_request = False
        self.is_watched = threading.Event()
        self.closing = threading.Event()


class Handler(BaseHTTPRequestHandler):
    server: LeaseApi

    def do_GET(self) -> None:
        if "/leases" in self.path and self.server.stalls_next_request:
            self.server.stalls_next_request = False
            self.server.closing.wait()
        elif "/leases" in self.path and not self.server.is_silent:
            self._respond(404, {"code": 404, "message": "not found"})
        else:
            self.server.is_watched.set()
            self.server.closing.wait()

    def do_POST(self) -> None:
        lease = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.server.holders.append(lease["spec"]["holderIdentity"])
        self._respond(200, lease)

    do_PATCH = do_POST

    def _respond(self, status: int, body: object) -> None:
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())


@pytest.fixture
def api() -> Iterator[LeaseApi]:
    with LeaseApi() as server:
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        yield server
        server.closing.set()
        server.shutdown()


@contextmanager
def running_operator(api: LeaseApi, directory: Path, seconds: int) -> Iterator[subprocess.Popen]:
    config = {
        "clusters": [{"name": "c", "cluster": {"server": f"http://127.0.0.1:{api.server_port}"}}],
        "users": [{"name": "u", "user": {"token": "fake"}}],
        "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u"}}],
        "current-context": "c",
    }
    (directory / "config").write_text(json.dumps(config))
    command = [sys.executable, "-m", "kvserver.operator", f"--kubeconfig={directory}/config"]
    command += ["--image=i", "--listen=127.0.0.1", "--metrics-port=0", f"--lease-seconds={seconds}"]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def test_operator_exits_if_its_renewal_gets_no_response(api: LeaseApi, tmp_path: Path) -> None:
    with running_operator(api, tmp_path, seconds=5) as operator:
        assert api.is_watched.wait(SECONDS_MAX)
        api.is_silent = True
        _, log = operator.communicate(timeout=SECONDS_MAX)
    assert operator.returncode == 1 and "lost the leader election Lease" in log
    assert "" not in api.holders  # another replica may hold the Lease by now


def test_operator_keeps_the_lease_if_one_request_stalls(api: LeaseApi, tmp_path: Path) -> None:
    with running_operator(api, tmp_path, seconds=10) as operator:
        assert api.is_watched.wait(SECONDS_MAX)
        api.stalls_next_request = True
        wait_until(lambda: not api.stalls_next_request, SECONDS_MAX, "the stalled request")
        before = len(api.holders)
        wait_until(
            lambda: len(api.holders) > before + 1 or operator.poll(), SECONDS_MAX, "renewals"
        )
        assert operator.poll() is None


def test_terminated_operator_releases_the_lease(api: LeaseApi, tmp_path: Path) -> None:
    with running_operator(api, tmp_path, seconds=600) as operator:
        assert api.is_watched.wait(SECONDS_MAX)
        operator.terminate()
        _, log = operator.communicate(timeout=SECONDS_MAX)
    assert operator.returncode == 0, log
    assert api.holders[0] and api.holders[-1] == ""
