"""Chaos rounds with fixed faults, and proof that a round finds planted bugs.

The faults are chosen so that each kind occurs; the seeds decide the rest. `make chaos` prints how
long recovery took; no test asserts it.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import grpc
import pytest

from kvserver.proto import rpc_pb2 as rpc
from tests.e2e.chaos.scripts import at, play
from tests.support.chaos.cluster import ChaosMember, chaos_cluster
from tests.support.chaos.damage import Damage
from tests.support.chaos.disks import can_mount
from tests.support.chaos.faults import (
    Compact,
    FullDisk,
    Isolate,
    Kill,
    PanicAt,
    Pause,
    PowerLoss,
    Resets,
    SlowDisk,
)
from tests.support.chaos.load import CallHistory
from tests.support.chaos.planted import planted
from tests.support.chaos.replacement import Replace
from tests.support.chaos.rounds import Rounds
from tests.support.members.peer_proxy import apart
from tests.support.members.servers import wait_until
from tests.support.models.linearizability import Operation, check
from tests.support.storage.damage import BIT, ZEROED_END
from tests.support.tiers import missing

ROUNDS_MAX = 10


def test_three_members_survive_kills_partitions_and_full_disks(tmp_path: Path) -> None:
    plans = [
        [at(0.1, Compact("one"), 0.1), at(0.2, Kill("leader"), 1.0), at(0.7, Resets("one"), 0.7)],
        [
            at(0.1, SlowDisk("follower"), 1.2),
            at(0.2, Isolate("leader"), 0.8),
            at(0.9, Pause("leader"), 1.7),
        ],
    ]
    has_disks = can_mount()
    if has_disks:
        plans.append([at(0.1, FullDisk("one"), 0.8), at(0.6, PowerLoss("all"), 0.7)])
    with chaos_cluster(tmp_path, 3, has_disks=has_disks) as cluster:
        rounds = Rounds(cluster, seed=1)
        for number, plan in enumerate(plans):
            result = play(rounds, tmp_path, *plan, number=number)
            assert not result.violations, "\n".join(result.violations)
            assert result.operations > 60


def test_five_members_survive_two_failures_and_a_member_replacement(tmp_path: Path) -> None:
    plans = [
        [at(0.1, Kill("minority"), 0.8), at(0.4, PanicAt("leader"), 1.0)],
        [at(0.1, Replace("follower"), 0.1)],
    ]
    with chaos_cluster(tmp_path, 5) as cluster:
        rounds = Rounds(cluster, seed=2)
        for number, plan in enumerate(plans):
            result = play(rounds, tmp_path, *plan, number=number)
            assert not result.violations, "\n".join(result.violations)
        names = {member.name for member in cluster.members[0].members()}
        assert "m5" in names and len(names) == 5


def test_damaged_minority_repairs_itself_under_load_and_other_faults(tmp_path: Path) -> None:
    plans = [
        [at(0.2, Damage("minority", "wal/*.wal", ZEROED_END), 0.3), at(0.5, Kill("leader"), 1.0)],
        [at(0.1, Isolate("follower"), 1.0), at(0.3, Damage("leader", "wal/*.wal", BIT), 0.3)],
    ]
    with chaos_cluster(tmp_path, 5) as cluster:
        rounds = Rounds(cluster, seed=5)
        for number, plan in enumerate(plans):
            result = play(rounds, tmp_path, *plan, number=number)
            assert not result.violations, "\n".join(result.violations)
        assert list(tmp_path.glob("*/data/member/snap/db.damaged"))


def test_chaos_test_detects_members_with_differing_data_and_lost_watch_events(
    tmp_path: Path,
) -> None:
    with chaos_cluster(tmp_path, 3, keydeck=planted("diverging_state", "lost_events")) as cluster:
        text = "\n".join(Rounds(cluster, seed=3).run([], 0).violations)
    assert "HashKV at revision" in text
    assert "the log of m1#1: Interest" in text
    assert "w0.3000: Interest" in text


def test_chaos_test_reports_the_cause_of_each_injected_bug(tmp_path: Path) -> None:
    """The tests above show that rounds without these bugs succeed."""
    causes = ["continued past the compaction", "which was revoked before"]
    members = planted("watch_past_compaction", "returning_lease")
    found = ""
    with chaos_cluster(tmp_path, 3, keydeck=members) as cluster:
        rounds = Rounds(cluster, seed=4)  # this seed begins with slow watches
        for number in range(ROUNDS_MAX):  # a lease has to end before a member is killed
            result = rounds.run([at(0.1, Kill("follower"), 0.2)], number)
            found += "\n".join(result.violations)
            if all(cause in found for cause in causes):
                return
    raise AssertionError(f"not all of {causes} in: {found}")


def test_simulated_power_loss_exposes_acknowledged_writes_that_were_not_synced(
    tmp_path: Path,
) -> None:
    if not can_mount():
        missing("loop devices and ext4", "run `make test-system` as root")
    members, flags = planted("early_durability"), ("--self-repair=false",)
    with chaos_cluster(tmp_path, 3, keydeck=members, flags=flags, has_disks=True) as cluster:
        rounds = Rounds(cluster, seed=1)
        for number in range(ROUNDS_MAX):  # the power has to fail while a write isn't synced
            result = rounds.run([at(0.2, PowerLoss("all"), 0.3)], number)
            if result.violations:
                break
    found = "\n".join(result.violations)
    # Whether the members start depends on how far the database was ahead of the log.
    losses = "acknowledged puts were lost", "write is not in the log", "but the log ends at"
    assert any(loss in found for loss in losses), found


def recorded_call(
    history: CallHistory, member: ChaosMember, request: Any, seconds: float = 60
) -> None:
    """Make one call through one member and record the response."""
    method = member.kv.Range if isinstance(request, rpc.RangeRequest) else member.kv.Put
    invoked = history.now()
    answer = method(request, timeout=seconds, wait_for_ready=True)
    history.add(Operation("c", member.label, request, invoked, history.now(), answer))


@pytest.mark.parametrize("bugs", [(), ("stale_reads",)])
def test_linearizable_read_at_isolated_leader_is_not_stale(
    tmp_path: Path, bugs: Sequence[str]
) -> None:
    """The leader must not return old state (spec/kv.md E2). With the injected bug, the checker
    reports it."""
    with chaos_cluster(tmp_path, 3, keydeck=planted(*bugs) if bugs else ()) as cluster:
        wait_until(lambda: cluster.leader() is not None, 120, "a leader")
        old, history = cluster.leader(), CallHistory()
        assert old is not None
        others = [member for member in cluster.members if member is not old]
        recorded_call(history, old, rpc.PutRequest(key=b"a", value=b"1"))
        cluster.network.cut(apart([old.name], [member.name for member in others]))
        lost = old.status().header.member_id
        wait_until(lambda: others[0].status().leader not in (0, lost), 120, "a new leader")
        recorded_call(history, others[0], rpc.PutRequest(key=b"a", value=b"2"))
        if bugs:
            recorded_call(history, old, rpc.RangeRequest(key=b"a"))
        else:
            with pytest.raises(grpc.RpcError):
                recorded_call(history, old, rpc.RangeRequest(key=b"a"), seconds=2)
        report = check(history.take())
    assert [violation.kind for violation in report.violations] == ["order"] * len(bugs)
