"""The warning about a cluster that has kept its ID but lost changes."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from console.models import Cluster
from console.monitoring.revision_drop import SHOWN_SECONDS, RevisionDrop
from console.monitoring.sampler import Sampler
from kvserver.admin.health.model import Health, Severity
from tests.support.members.observations import health_of, responding, silent


def at(revision: int) -> Health:
    return health_of([responding(1, revision=revision)])


def test_wiped_only_member_is_reported(db, monkeypatch: pytest.MonkeyPatch) -> None:
    polls = [at(50), health_of([silent(1)]), at(1), at(1)]
    reader = SimpleNamespace(health=lambda *events: polls.pop(0))
    monkeypatch.setattr("console.monitoring.sampler.Reader", lambda cluster: reader)
    sampler, cluster = Sampler(), Cluster(pk=1, endpoints="http://m1:2379")
    while polls:
        sampler.forget(cluster)
        worst = sampler.poll(cluster).health.findings[0]
    assert (worst.id, worst.severity) == ("revision-dropped", Severity.DANGER)
    assert "from 50 to 1" in worst.summary


def test_warning_outlasts_new_writes_and_then_expires() -> None:
    drop = RevisionDrop()
    for revision in (50, 1, 1):
        drop.check(at(revision), 0)
    assert drop.check(at(60), SHOWN_SECONDS - 1)
    assert not drop.check(at(60), SHOWN_SECONDS)


@pytest.mark.parametrize(
    "polls",
    [
        [at(40), at(50), at(40)],
        [at(40), health_of([silent(1)]), health_of([responding(1, revision=40, raft_term=5)])],
        [health_of([responding(1, revision=40, leader_id=0)])] * 2,
        [health_of([responding(1, revision=40, applied_index=90)])] * 2,
        [health_of([silent(1), responding(2, revision=40), responding(3, revision=40)])] * 2,
    ],
    ids=["restarts", "two-elections", "no-quorum", "replaying", "only-followers"],
)
def test_members_that_are_only_behind_cause_no_warning(polls: list[Health]) -> None:
    drop = RevisionDrop()
    assert not any(drop.check(health, 0) for health in [at(50), *polls])
