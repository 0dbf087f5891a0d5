"""What the observer remembers between observations, and which responses it trusts."""

from __future__ import annotations

import os
import signal
from contextlib import closing
from pathlib import Path

import pytest

from kvserver.client.observer import Observer
from tests.support.clusters import running_cluster
from tests.support.servers import ETCD, wait_until

pytestmark = pytest.mark.processes

SECONDS_MAX = 120.0
FOREVER = 86_400.0


def test_observer_waits_only_once_for_a_paused_member_and_notices_its_return(
    tmp_path: Path,
) -> None:
    with running_cluster(ETCD, tmp_path) as [server], closing(server.client()) as client:
        observer = Observer(client)
        wait_until(lambda: observer.observe(SECONDS_MAX).has_quorum, SECONDS_MAX, "it responds")
        os.kill(server.pid, signal.SIGSTOP)
        wait_until(lambda: not observer.observe(0.2).members[0].status, SECONDS_MAX, "it is paused")

        [member] = observer.observe(FOREVER).members
        assert (member.name, member.failure) == (server.name, "timed out")

        os.kill(server.pid, signal.SIGCONT)
        wait_until(lambda: observer.observe(SECONDS_MAX).has_quorum, SECONDS_MAX, "it is back")


def test_other_cluster_at_an_advertised_url_does_not_confirm_the_quorum(tmp_path: Path) -> None:
    with running_cluster(ETCD, tmp_path / "other") as [other]:
        flags = [f"--advertise-client-urls={other.client_url}"]
        with (
            running_cluster(ETCD, tmp_path / "ours", flags=flags) as [server],
            closing(server.client()) as client,
        ):
            observer = Observer(client)
            wait_until(lambda: observer.observe(SECONDS_MAX).has_quorum, SECONDS_MAX, "it responds")
            server.kill()
            observation = observer.observe(SECONDS_MAX)
    assert (observation.has_quorum, observation.members[0].status) == (False, None)
