"""Incidents on real clusters, as the person on call sees them in a running console: the overview
and the alert must report the same problem."""

from __future__ import annotations

import json
import re
import signal
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from kvserver.testing.ports import free_port
from tests.console.support.admin_session import AdminSession
from tests.console.support.serving import SECONDS_MAX, ServeProcess, console_for
from tests.support.members.clusters import Cluster, cluster_of
from tests.support.members.peer_proxy import PeerProxy, apart
from tests.support.members.servers import ETCD, KEYDECK, PROGRAMS, program, wait_until

pytestmark = pytest.mark.parametrize("kind", [KEYDECK, ETCD])


class OnCall:
    def __init__(self, console: ServeProcess, admin: AdminSession) -> None:
        self._console = console
        self._admin = admin
        self.console_pid = console.console_pid()

    def count(self, query: str) -> int:
        with self._console.database() as database:
            return int(database.execute(f"select count(*) from {query}").fetchone()[0])

    def banner(self) -> str:
        """Return the title of the problem at the top of the overview, or "" if there is none."""
        found = re.search(r'id="verdict">\s*<div.*?<b>(.*?)\.</b>', self._overview(), re.DOTALL)
        return found[1] if found else ""

    def firing(self) -> list[str]:
        query = "select title from console_alert where fired_at not null and resolved_at is null"
        with self._console.database() as database:
            return [title for (title,) in database.execute(query)]

    def expect(self, title: str) -> None:
        wait_until(lambda: title in self.firing(), SECONDS_MAX, f"the alert {title!r}", 1)
        assert self.banner() == title

    def _overview(self) -> str:
        return self._admin.page("/overview/live")


@contextmanager
def watching(cluster: Cluster, directory: Path) -> Iterator[OnCall]:
    """Start a console that has the address of only the first member."""
    with console_for([cluster[0].process], directory) as console, AdminSession(console) as admin:
        on_call = OnCall(console, admin)
        wait_until(lambda: on_call.count("console_leaderchange"), SECONDS_MAX, "a sample", 1)
        yield on_call


def doctor_finding(cluster: Cluster, prefix: str) -> dict[str, object]:
    command = [
        PROGRAMS / "kvctl",
        f"--endpoints={cluster[0].process.client_url}",
        "doctor",
        "-wjson",
    ]
    findings = json.loads(subprocess.run(command, capture_output=True).stdout)
    [finding] = [each for each in findings if each["id"].startswith(prefix)]
    return dict(finding)


def test_repeated_elections_are_reported(kind: str, tmp_path: Path) -> None:
    with (
        cluster_of(tmp_path, *[program(kind)] * 3) as cluster,
        watching(cluster, tmp_path) as on_call,
    ):
        assert doctor_finding(cluster, "leader-")["ok"]
        for changes in range(1, 5):
            assert "Frequent leader changes" not in [on_call.banner(), *on_call.firing()]
            leader, followers = cluster.roles()
            leader_id = leader.status().header.member_id
            leader.process.send(signal.SIGSTOP)
            wait_until(
                lambda: followers[0].status().leader not in (0, leader_id),  # noqa: B023
                SECONDS_MAX,
                "an election",
            )
            leader.process.send(signal.SIGCONT)
            wait_until(
                lambda: on_call.count("console_leaderchange") > changes,  # noqa: B023
                SECONDS_MAX,
                "the console has seen the new leader",
                1,
            )
        on_call.expect("Frequent leader changes")
        assert doctor_finding(cluster, "leader-")["id"] == "leader-changes"


def test_member_that_hangs_is_reported_until_it_responds(kind: str, tmp_path: Path) -> None:
    """The member serves no clients, but its peers stay connected to it."""
    port = free_port()
    with cluster_of(tmp_path, *[program(kind)] * 3, starts=False) as cluster:
        hanging = cluster[2].process
        hanging.flags = [f"--advertise-client-urls=http://127.0.0.1:{port}"]
        cluster.start()
        with (
            watching(cluster, tmp_path) as on_call,
            closing(PeerProxy(lambda: {"console": on_call.console_pid})) as proxy,
        ):
            proxy.open("m2", port, hanging.client_port)
            seen = "console_sample where name = 'm2' and is_up"
            wait_until(lambda: on_call.count(seen), SECONDS_MAX, "m2 responds", 1)
            assert not on_call.firing()
            proxy.cut(apart(["console"], ["m2"]))
            on_call.expect("m2 stopped responding")
            proxy.heal()
            wait_until(lambda: not on_call.firing(), SECONDS_MAX, "the alert resolves", 1)
