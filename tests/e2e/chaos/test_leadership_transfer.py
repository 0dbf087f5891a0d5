"""A leader that receives SIGTERM transfers its leadership before it ends (spec/cluster.md §4).

The longest time without an acknowledged write is printed, also by `make chaos` as "write gap".
"""

from __future__ import annotations

import itertools
import json
import signal
import threading
from pathlib import Path
from typing import Any

from tests.support.chaos.cluster import ChaosCluster, ChaosMember, chaos_cluster
from tests.support.chaos.load import CallHistory, start_clients
from tests.support.members.clusters import CALM
from tests.support.members.servers import wait_until
from tests.support.models.linearizability import Operation

WRITES = 100
EXIT_SECONDS_MAX = 120.0


def log_lines(member: ChaosMember, message: str) -> list[dict[str, Any]]:
    lines = map(json.loads, member.process.log_path.read_text().splitlines())
    return [line for line in lines if line["msg"] == message]


def leader_of(cluster: ChaosCluster) -> ChaosMember:
    wait_until(lambda: cluster.leader() is not None, EXIT_SECONDS_MAX, "a leader")
    leader = cluster.leader()
    assert leader is not None
    return leader


def longest_silence(operations: list[Operation]) -> float:
    moments = sorted(
        operation.completed or 0.0 for operation in operations if operation.has_changed
    )
    return max(later - earlier for earlier, later in itertools.pairwise(moments))


def test_leader_transfers_leadership_before_it_stops(tmp_path: Path) -> None:
    with chaos_cluster(tmp_path, 3, flags=CALM) as cluster:
        leader, history, stopping = leader_of(cluster), CallHistory(), threading.Event()
        clients = start_clients(cluster, history, 1, stopping, short_share=0)
        try:
            wait_until(lambda: history.acknowledged > WRITES, EXIT_SECONDS_MAX, "some writes")
            leader.signal(signal.SIGTERM)
            assert leader.process.wait_exit(EXIT_SECONDS_MAX) == -signal.SIGTERM
            ended = history.now()
            goal = history.acknowledged + WRITES
            wait_until(
                lambda: history.acknowledged > goal, EXIT_SECONDS_MAX, "writes under the new leader"
            )
        finally:
            stopping.set()
            for client in clients:
                client.join(EXIT_SECONDS_MAX)
        (finished,) = log_lines(leader, "leadership transfer finished")
        survivors = [member for member in cluster.members if member is not leader]
        leaders = {f"{member.status().leader:x}" for member in survivors}
        assert leaders == {finished["target-member-id"]}, "there was a second leader change"
        operations = history.take()
        late = [
            operation
            for operation in operations
            if operation.invoked > ended
            and not operation.response
            and not operation.member.startswith(leader.name)
        ]
        assert not late, "calls to other members failed"
        print(f"no write for {longest_silence(operations):.3f} s at most")
