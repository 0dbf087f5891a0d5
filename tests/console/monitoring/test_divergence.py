"""Polls find members with different data, although there is no alarm."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from console.cluster_api import Reader
from console.models import Cluster
from console.monitoring.sampler import Sampler
from tests.support.members.observations import health_of, responding

GAP, LAG = {"revision": 48}, {"revision": 48, "applied_index": 98}


@pytest.mark.parametrize(
    "polls",
    [
        [(LAG, [], False)],
        [(GAP, [50, 50, 51], False)],
        [(GAP, [50, 48, 50], True), (GAP, [50, 51, 55], True), ({}, [], False)],
    ],
    ids=["lag needs no reads", "status during a write", "lost writes until the repair"],
)
def test_different_revisions_are_reported_only_after_reads_prove_them(
    db, monkeypatch, polls
) -> None:
    client = SimpleNamespace(with_options=lambda **_: client)
    monkeypatch.setattr(Reader, "_client", client)
    monkeypatch.setattr(Reader, "health", lambda *_: health)
    sampler, cluster = Sampler(), Cluster(pk=1, endpoints="http://m1:2379")
    for status, reads, is_corrupt in polls:
        health = health_of([responding(1), responding(2, **status)])
        client.revision = iter(reads).__next__
        sampler.forget(cluster)
        assert sampler.poll(cluster).health.has_finding("data-corrupt") == is_corrupt
