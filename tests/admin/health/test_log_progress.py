"""When a member's Raft log counts as stuck."""

from __future__ import annotations

import subprocess
from contextlib import ExitStack

import pytest

from kvserver.admin.health import log_progress
from kvserver.admin.health.doctor_checks import examine
from kvserver.admin.health.log_progress import STUCK_SECONDS, LogProgress
from tests.support.members.clusters import CALM, running_cluster
from tests.support.members.observations import responding
from tests.support.members.servers import wait_until
from tests.support.programs.tools import system_program
from tests.support.tiers import require_root


@pytest.mark.parametrize(
    ("before", "after", "leader", "stuck"),
    [(99, 99, 1, {2}), (98, 99, 1, set()), (100, 100, 1, set()), (99, 99, 0, set())],
    ids=["hung", "slow", "first write after a pause", "no quorum"],
)
def test_log_is_stuck_only_if_it_stays_behind_with_a_leader(before, after, leader, stuck) -> None:
    progress = LogProgress()
    first = [responding(1, raft_index=100), responding(2, raft_index=before, leader_id=leader)]
    second = [responding(1, raft_index=101), responding(2, raft_index=after, leader_id=leader)]
    assert not progress.stuck_ids(first, 0)
    assert progress.stuck_ids(second, STUCK_SECONDS) == stuck


@pytest.mark.system("on-call")
def test_doctor_finds_an_etcd_follower_whose_disk_hangs(tmp_path, monkeypatch) -> None:
    require_root("attaching strace")
    monkeypatch.setattr(log_progress, "STUCK_SECONDS", 2)
    with running_cluster("etcd", tmp_path, 3, CALM) as servers, ExitStack() as stack:
        clients = [stack.enter_context(server.client()) for server in servers]
        clients[0].put("key", "value")
        statuses = [client.status() for client in clients]
        leader = [status.header.member_id for status in statuses].index(statuses[0].leader)
        hung = (leader + 1) % 3
        logs = [f"--trace-path={path}" for path in tmp_path.rglob("*.wal")]
        attach = ["--follow-forks", f"--attach={servers[hung].pid}"]
        delay = ["--trace=fdatasync", "--inject=fdatasync:delay_enter=300s"]
        tracer = subprocess.Popen([system_program("strace"), *attach, *logs, *delay])
        stack.enter_context(tracer)
        stack.callback(tracer.kill)

        def is_found_after_a_write() -> bool:
            clients[leader].put("key", "value")
            health = examine(clients[leader], 60)
            stuck = [row.member.name for row in health.rows if row.is_stuck]
            return stuck == [servers[hung].name] and health.survives == 0

        wait_until(is_found_after_a_write, 60, "doctor finds the member")
