"""The image's health check, on members that require client certificates."""

from __future__ import annotations

import subprocess
from pathlib import Path

import psutil
import pytest

from kvserver.testing.ports import free_ports
from kvserver.tools import container_health
from kvserver.tools.container_health import problem_of
from tests.support.access.certificates import Authority
from tests.support.members.servers import KEYDECK_COMMAND, wait_until

pytestmark = pytest.mark.integration

SECONDS_MAX = 120


@pytest.mark.parametrize("trusts_itself", [True, False])
def test_member_with_tls_is_healthy_until_it_hangs(
    trusts_itself: bool, tmp_path: Path, monkeypatch
) -> None:
    authority = Authority()
    certificate, key = authority.issue("member", "member.example").write(tmp_path, "member")
    (tmp_path / "ca.crt").write_bytes((authority if trusts_itself else Authority()).certificate)
    client_port, peer_port = free_ports(2)
    monkeypatch.setenv("ETCD_LISTEN_CLIENT_URLS", f"https://127.0.0.1:{client_port}")
    flags = [
        f"--data-dir={tmp_path}/data",
        f"--advertise-client-urls=https://member.example:{client_port}",
        f"--listen-peer-urls=http://127.0.0.1:{peer_port}",
        f"--cert-file={certificate}",
        f"--key-file={key}",
        f"--trusted-ca-file={tmp_path}/ca.crt",
        "--client-cert-auth",
    ]
    with subprocess.Popen([*KEYDECK_COMMAND, *flags]) as child:
        member = psutil.Process(child.pid)
        try:
            wait_until((tmp_path / "data").exists, SECONDS_MAX, "the member has started")
            wait_until(lambda: not problem_of(member), SECONDS_MAX, "the member is healthy")
            member.suspend()
            wait_until(lambda: member.status() == "stopped", SECONDS_MAX, "the member hangs")
            monkeypatch.setattr(container_health, "TIMEOUT_SECONDS", 0.1)
            assert "timed out" in problem_of(member)
        finally:
            child.kill()


def test_other_program_is_healthy() -> None:
    assert problem_of(psutil.Process()) == ""
