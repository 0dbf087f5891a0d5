"""The monitor's requests at a member with authentication."""

from __future__ import annotations

import re
import urllib.request

import pytest

from kvserver.client import Client
from kvserver.client.monitor import IDENTIFY
from tests.support.members.clusters import running_cluster
from tests.support.members.servers import kinds, wait_until

pytestmark = pytest.mark.integration

SECONDS_MAX = 60.0
"""A timeout that only a hanging test reaches."""


def ranges(url: str, code_pattern: str) -> float:
    """Return how many Range calls the member has answered with these status codes."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"{url}/metrics", timeout=SECONDS_MAX) as response:
        text = response.read().decode()
    line = rf'grpc_server_handled_total{{grpc_code="{code_pattern}",grpc_method="Range".* (.+)'
    return sum(map(float, re.findall(line, text)))


def wait_for_probes(url: str) -> None:
    wanted = ranges(url, "OK") + 3
    wait_until(lambda: ranges(url, "OK") >= wanted, SECONDS_MAX, "three probes succeed")


@pytest.mark.parametrize("kind", kinds())
def test_probes_of_a_user_with_few_permissions_succeed(kind: str, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr("kvserver.client.watch_stream.IDLE_SECONDS", 0.1)
    # A late call would cause a probe before the client knows a key that the user may read.
    for name in ("LATE_SECONDS", "PROBE_LATE_SECONDS", "PROBE_SECONDS"):
        monkeypatch.setattr(f"kvserver.client.monitor.{name}", 3600)
    options = {"password": "secret", "timeout_seconds": SECONDS_MAX}
    with running_cluster(kind, tmp_path, flags=["--bcrypt-cost=4"]) as [server]:
        url = server.client_url
        with Client(url, timeout_seconds=SECONDS_MAX) as anonymous:
            for name in ("root", "ada"):
                anonymous.add_user(name, "secret")
                anonymous.add_role(name)
                anonymous.grant_role(name, name)
            anonymous.grant_permission("ada", "readwrite", "ada/", prefix=True)
            anonymous.enable_auth()
            assert anonymous.read(lambda stubs: stubs.kv.Txn, IDENTIFY).header.cluster_id

        with Client([url, url], user="ada", **options) as ada, ada.watch("ada/", prefix=True):
            failures = ranges(url, r"(?!OK)\w+")
            wait_for_probes(url)
            with Client(url, user="ada", **options) as writer:
                writer.put("ada/key", "")
            assert ranges(url, r"(?!OK)\w+") == failures

            with Client(url, user="root", **options) as root:
                root.change_password("ada", "secret")  # this invalidates the token
            wait_for_probes(url)
