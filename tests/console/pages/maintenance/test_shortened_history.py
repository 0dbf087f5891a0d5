"""Maintenance says when the quota has shortened the history."""

import time
from dataclasses import replace

import pytest
from django.urls import reverse

from console.cluster_api.member_metrics import member_metrics
from console.monitoring.sampler import sampler
from tests.console.support.pages import states

pytestmark = pytest.mark.integration


def test_early_compaction_is_shown_for_a_day(cluster, as_admin, monkeypatch) -> None:
    def is_shown(age_hours: int) -> bool:
        def with_compaction(members, config):
            compacted_at = time.time() - age_hours * 3600
            return tuple(replace(member, early_compaction_time=compacted_at) for member in members)

        monkeypatch.setattr(member_metrics, "added_to", with_compaction)
        sampler.forget(cluster)
        page = as_admin.get(reverse("maintenance", args=[cluster.slug]))
        return "history-shortened" in states(page)

    assert is_shown(age_hours=23)
    assert not is_shown(age_hours=25)
