"""Random schedules of whole clusters, checked event by event (spec/raft.md §14.3).

A failing seed replays exactly: `run(profile, seed)`.
"""

from __future__ import annotations

import pytest

from tests.support.raft.cluster import Cluster, Faults

pytestmark = pytest.mark.integration

PROFILES: dict[str, dict[str, object]] = {
    "three members": {"size": 3},
    "five members": {"size": 5},
    "no pre-vote, no check quorum": {"size": 3, "pre_vote": False, "check_quorum": False},
    "tiny limits": {
        "size": 3,
        "append_bytes_max": 1,
        "inflight_appends_max": 1,
        "apply_bytes_max": 1,
    },
    "membership": {"size": 5, "voters": 3, "faults": Faults(conf_change=1.0, crash=0.5)},
    "storms": {
        "size": 3,
        "faults": Faults(drop=0.1, duplicate=0.2, reorder=0.8, crash=1.0, read=8.0),
    },
    "early commits": {
        "size": 3,
        "broadcasts_commits": False,
        "faults": Faults(drop=0.005, crash=0.3, partition=0.3, read=6.0, early_commit_hint=10.0),
    },
    "early commits in storms": {
        "size": 3,
        "faults": Faults(
            drop=0.005,
            duplicate=0.2,
            reorder=0.5,
            crash=0.5,
            partition=0.3,
            read=8.0,
            early_commit_hint=10.0,
        ),
    },
    "early commits and membership": {
        "size": 5,
        "voters": 3,
        "faults": Faults(drop=0.01, crash=0.3, conf_change=0.3, read=6.0, early_commit_hint=10.0),
    },
    "snapshots": {"size": 3, "faults": Faults(snapshot=5.0, crash=2.0)},
}
SEEDS = 30
EVENTS = 800
EARLY_COMMITS = "early commits"
EARLY_COMMIT_EVENTS = 2400
"""Hints are only sent while appends flow, so these runs are longer and have fewer faults."""


def run(profile: str, seed: int) -> Cluster:
    events = EARLY_COMMIT_EVENTS if EARLY_COMMITS in profile else EVENTS
    cluster = Cluster(seed, **PROFILES[profile])  # type: ignore[arg-type]
    cluster.run(events)
    cluster.heal_and_check_progress()
    return cluster


@pytest.mark.parametrize("profile", PROFILES)
def test_raft_cluster_with_random_faults_stays_safe_and_makes_progress(profile: str) -> None:
    applied = served = elections = early_commit_hints = 0
    for seed in range(SEEDS):
        try:
            cluster = run(profile, seed)
        except Exception as error:
            raise AssertionError(f"profile {profile!r}, seed {seed}: {error}") from error
        applied += cluster.checker.applied_max
        served += cluster.checker.reads_served
        elections += len(cluster.checker.leaders)
        early_commit_hints += cluster.checker.early_commit_hints
    # Without enough activity, the absence of violations would prove nothing.
    assert applied > SEEDS * 5
    assert served > SEEDS // 3
    assert elections > SEEDS
    assert early_commit_hints > SEEDS * 2 or EARLY_COMMITS not in profile


def test_raft_simulation_with_the_same_seed_produces_the_same_run() -> None:
    first, second = run("storms", 7), run("storms", 7)
    assert first.checker.chain == second.checker.chain
    assert first.checker.leaders == second.checker.leaders
