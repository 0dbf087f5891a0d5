"""Which member's data is used after the quorum is lost."""

from __future__ import annotations

import pytest
from django.urls import reverse

from console.jobs.backups.snapshot_job import source
from console.monitoring.sampler import Poll, sampler
from kvserver.admin.observation import Cause
from tests.console.support.pages import states, text_of
from tests.support.observations import health_of, responding, silent

OLD, NEW = responding(1, leader_id=0), responding(2, leader_id=0, raft_index=101)
LOST = [silent(number) for number in (3, 4, 5)]


@pytest.mark.parametrize(
    ("survivors", "named"),
    [
        ([OLD, NEW], "m2"),
        ([silent(2, Cause.NO_LEADER)], "m2"),
        ([OLD, silent(2, Cause.NO_LEADER)], None),
        ([silent(1, Cause.NO_LEADER), silent(2, Cause.NO_LEADER)], None),
    ],
)
def test_survivor_is_named_only_if_none_can_be_newer(
    as_viewer, monkeypatch, survivors, named
) -> None:
    poll = Poll(health_of(survivors + LOST), {}, {})
    monkeypatch.setattr(sampler, "poll", lambda cluster: poll)
    page = as_viewer.get(reverse("recovery", args=["one"]))
    assert text_of(page, "#survivor").endswith(named or "one member")
    assert ("newest-unknown" in states(page)) == (named is None)


def test_snapshot_without_a_quorum_is_taken_from_the_newest_member() -> None:
    assert source(health_of([OLD, NEW, *LOST])) == NEW
