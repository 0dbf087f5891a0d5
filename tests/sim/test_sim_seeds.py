"""Clusters of the real code on simulated network, disks and clocks, with random faults.

`make sim PROFILE=basic SEED=n SECONDS=s` replays a seed. Seeds that once found a bug stay
here; `make sim HOURS=1` runs many new ones.
"""

from __future__ import annotations

import os
import subprocess
import sys
from itertools import count
from typing import Any

import pytest

from kvserver.proto.election_pb2 import ResignResponse
from kvserver.proto.lock_pb2 import LockResponse, UnlockResponse
from kvserver.rpc.concurrency.lock_queue import LockQueue
from kvserver.watch.deletion_sender import ResponseQueue
from kvserver.watch.hub import WatchHub
from tests.support.sim.cluster import Cluster
from tests.support.sim.faults import profile_of
from tests.support.sim.runner import explain, run_seed

pytestmark = pytest.mark.integration

SECONDS = 30.0
SEEDS = range(1, 25)
FOUND = {
    # A put was forwarded by a member that then received a database. It was applied by a fast path
    # that skipped the authentication enabled meanwhile.
    400101: "basic",
    # The simulator expected progress although only a damaged member knew of the third voter.
    1798680943000: "full",
    # The simulator judged a read that had waited for a member whose repair hadn't ended.
    1798986474319: "full",
    # The simulator took an entry for written that was proposed while a `Ready` was held back.
    1798986475087: "full",
}
"""Seeds that once found a bug, with their profiles."""

REPLAYED = (13, 18, 54, 56)
"""Seeds without and with authentication, and with transfers of whole databases."""


def test_simulation_notices_a_wrong_range_stream(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvserver.storage.mvcc.range_stream.range_kvs_parts", lambda _: [])
    failure = run_seed(1, SECONDS, profile_of(1, "full")).failure
    assert "a wrong answer" in failure


def test_simulation_with_range_streams_violates_no_invariant() -> None:
    seed = next(s for s in count(1) if profile_of(s).keys > 10)  # two chunks
    outcome = run_seed(seed, SECONDS, profile_of(seed, "full"))
    assert not outcome.failure, explain(seed, SECONDS, outcome.failure, "full")


@pytest.mark.parametrize("seed", SEEDS)
def test_simulation_with_random_faults_violates_no_invariant(seed: int) -> None:
    outcome = run_seed(seed, SECONDS)
    assert not outcome.failure, explain(seed, SECONDS, outcome.failure)


def test_fixed_simulation_seeds_exercise_every_feature(monkeypatch: pytest.MonkeyPatch) -> None:
    """A run without violations says nothing about a feature that it never reaches."""
    places = {
        "long deletion": (WatchHub, "notify_deletion"),
        "output held behind a long deletion": (ResponseQueue, "send"),
        "waiting in a queue": (LockQueue, "_wait_for_deletion"),
    }
    missing = {*places, "repeated call", "lock", "election", "watch at a bumped compact revision"}

    def observe(feature: str, owner: type, name: str) -> None:
        method = getattr(owner, name)

        def observed(*arguments: Any) -> Any:
            missing.discard(feature)
            return method(*arguments)

        monkeypatch.setattr(owner, name, observed)

    for feature, place in places.items():
        observe(feature, *place)
    for seed in SEEDS:
        cluster = Cluster(seed, seconds=SECONDS)
        cluster.run()
        missing -= features_of(cluster)
        if not missing:
            break
    assert missing == set()


def features_of(cluster: Cluster) -> set[str]:
    responses = {type(operation.response) for operation in cluster.history.operations}
    resumed_at = {
        log.interest.first_revision
        for watch in cluster.watches
        for session in watch.sessions
        for log in session.watchers
        if log.events
    }
    reached = {
        "repeated call": cluster.history.repeated,
        "lock": {LockResponse, UnlockResponse} <= responses,
        "election": ResignResponse in responses and any(c.observed for c in cluster.contenders),
        "watch at a bumped compact revision": (
            cluster.profile.bump and cluster.start.revision in resumed_at
        ),
    }
    return {feature for feature, is_reached in reached.items() if is_reached}


@pytest.mark.parametrize("seed", sorted(FOUND))
def test_simulation_seed_that_once_found_a_bug_now_passes(seed: int) -> None:
    outcome = run_seed(seed, 60.0, profile_of(seed, FOUND[seed]))
    assert not outcome.failure, explain(seed, 60.0, outcome.failure, FOUND[seed])


def test_simulation_produces_enough_activity_to_be_meaningful() -> None:
    """A run without violations proves little if hardly anything happens in it."""
    cluster = Cluster(2, seconds=SECONDS)
    cluster.run()
    assert cluster.history.acknowledged > 100
    assert len(cluster.invariants.events) > 50
    assert len(cluster.invariants.raft.leaders) > 1
    assert sum(watch.events for watch in cluster.watches) > 50
    assert sum(lease_client.renewals for lease_client in cluster.lease_clients) > 5


def test_same_simulation_seed_gives_the_same_trace_in_every_process() -> None:
    """The order of sets, which depends on the hashes of strings, must not change a run."""
    assert {profile_of(seed).has_auth for seed in REPLAYED} == {True, False}
    code = (
        "from tests.support.sim.runner import replay\n"
        f"for seed in {REPLAYED}:\n"
        f"    failure, lines, digest = replay(seed, {SECONDS})\n"
        "    transfers = sum('database for' in line and 'ended' in line for line in lines)\n"
        "    print(seed, failure, len(lines), transfers, digest)\n"
    )
    runs = [
        subprocess.run(
            [sys.executable, "-c", code],
            env={**os.environ, "PYTHONHASHSEED": number},
            capture_output=True,
            text=True,
            check=True,
        ).stdout.splitlines()
        for number in ("1", "77")
    ]
    assert runs[0] == runs[1]
    assert len(runs[0]) == len(REPLAYED)
    assert sum(int(line.split()[-2]) for line in runs[0]) >= 3, "too few database transfers"
