"""The charts and the list of clusters don't exaggerate outages, or show old values as current."""

from __future__ import annotations

import json
from dataclasses import replace
from datetime import timedelta
from time import time

import pytest
from django.urls import reverse
from django.utils import timezone

from console.models import Cluster, Sample
from console.monitoring.recorder import record
from console.monitoring.sampler import Poll, sampler
from console.monitoring.summary import summaries
from console.pages.charts.views import SPANS
from kvserver.admin.health.facts import Member
from tests.console.support.accounts import browser_of, make_account
from tests.console.support.pages import select, texts
from tests.support.members.observations import health_of, responding, silent

pytestmark = pytest.mark.integration


@pytest.fixture
def far(db) -> Cluster:
    return Cluster.objects.create(slug="far", name="far", endpoints="http://m1:2379")


@pytest.fixture
def sample(far: Cluster, monkeypatch):
    """A function that records members as they were some seconds ago, with five requests a second.
    The last recorded members are the current ones."""
    now = int(time()) // 10 * 10

    def add(ages: range, *members: Member) -> None:
        health = health_of(members)
        for age in ages:
            record(far, health, now - age)
            Sample.objects.filter(second=now - age, is_up=True).update(
                requests_per_second=5, revision=10_000_000 - age
            )
        poll = Poll(health, {}, {})
        monkeypatch.setattr(sampler, "latest", lambda cluster: poll)
        monkeypatch.setattr(sampler, "all_within", lambda clusters, seconds: [poll])

    return add


def charts_page(span: str):
    return browser_of(make_account("root")).get(reverse("over_time", args=["far"]), {"span": span})


def legend(span: str, chart: str) -> dict[str, float | None]:
    data = json.loads(select(charts_page(span), f"#chart-{chart}")[0]["data-chart"])
    return dict(zip((name for name, _ in data["lines"]), data["newest"], strict=True))


@pytest.mark.parametrize("span", SPANS)
def test_short_restart_has_its_real_duration_in_every_time_range(sample, span: str) -> None:
    _, seconds = SPANS[span]
    sample(range(seconds - 60, 0, -seconds // 10), responding(1), responding(2))
    sample(range(90, 80, -10), responding(1), silent(2))
    sample(range(80, -10, -10), responding(1), responding(2))
    [outage] = [text for text in texts(charts_page(span), ".marks li") if "No response" in text]
    assert outage.split()[-5:] == ["m2", "for", "about", "10", "s"]


def test_outage_lasts_as_long_as_its_samples_and_its_alert_is_a_moment(sample, far) -> None:
    sample(range(600, 200, -10), responding(1), responding(2))
    sample(range(200, 150, -10), responding(1), silent(2))
    sample(range(150, -10, -10), responding(1), responding(2))
    at = timezone.now() - timedelta(seconds=195)
    times = {"started_at": at, "fired_at": at, "resolved_at": at + timedelta(seconds=71)}
    far.alerts.create(key="k", kind="member-down", severity=1, title="m2 is down", **times)
    marks = [text.split() for text in texts(charts_page("1h"), ".marks li > :last-child")]
    assert sorted(map(" ".join, marks)) == [
        "No response from m2 for about 50 s",
        "m2 is down alert",
    ]


@pytest.mark.parametrize("span", ["1h", "90d"])
def test_legend_has_no_value_for_members_that_are_down_or_removed(sample, span: str) -> None:
    sample(range(80 * 86400, 0, -20 * 86400), responding(1), responding(2), responding(3))
    sample(range(600, 20, -10), responding(1), responding(2), responding(3))
    replacement = responding(4)
    sample(range(20, -10, -10), responding(1), silent(2), replace(replacement, name="m3"))
    expected = {"m1": 5, "m2": None, "m3": 5, "m3 (removed)": None}
    assert legend(span, "requests-per-second") == expected


def test_legend_has_no_values_if_sampling_has_stopped(sample) -> None:
    sample(range(600, 120, -10), responding(1))
    assert legend("1h", "requests-per-second") == {"m1": None}


def test_list_of_clusters_has_a_write_rate_only_while_it_is_current(sample, far) -> None:
    sample(range(1200, 600, -10), responding(1))
    assert summaries([far])[0].writes.rate is None
    sample(range(600, 0, -10), responding(1))
    assert summaries([far])[0].writes.rate == pytest.approx(1, abs=0.1)
    sample(range(1), silent(1))
    assert summaries([far])[0].writes.rate is None
