"""Recording, thinning and charting the console's samples."""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from functools import partial
from time import time

import pytest
from django.contrib.sessions.models import Session
from django.urls import reverse
from django.utils.timezone import now

from console.domain.charts.series import TimeSpan
from console.models import AuditRow, Cluster, LeaderChange, Sample
from console.monitoring import recorder
from console.monitoring.background import Lease
from console.monitoring.past_samples import sizes_in_use
from console.monitoring.recorder import leader_tenure, record, record_all
from console.monitoring.sampler import Poll
from console.monitoring.thinning import (
    COARSE_KEPT_SECONDS,
    COARSE_SECONDS,
    FINE_KEPT_SECONDS,
    FINE_SECONDS,
    thin,
)
from console.pages.charts.events import alert_events, change_events
from tests.console.support.health import clear_sampler_cache, health, member
from tests.console.support.pages import select, states, texts
from tests.support.members.servers import wait_until

NOW = 1_700_000_000 // COARSE_SECONDS * COARSE_SECONDS


@pytest.fixture(autouse=True)
def empty_sampler_cache() -> None:
    clear_sampler_cache()


@pytest.fixture
def offline_cluster(db) -> Cluster:
    return Cluster.objects.create(slug="none", name="none", endpoints="http://127.0.0.1:1")


class InlineExecutor(ThreadPoolExecutor):
    """An executor that runs work in the test's thread, and so in its database transaction."""

    def map(self, work, *iterables):  # type: ignore[override]
        return map(work, *iterables)


def test_recorder_stores_a_sample_for_every_member_including_unresponsive_ones(
    offline_cluster: Cluster,
) -> None:
    record(offline_cluster, health(member(1), member(2, up=False)), NOW)
    record(
        offline_cluster, health(member(1), member(2, up=False)), NOW
    )  # another console was faster
    rows = list(Sample.objects.order_by("member").values_list("member", "is_up", "is_leader"))
    assert rows == [("1", True, True), ("2", False, False)]


@pytest.mark.django_db(transaction=True)
def test_connection_that_is_removed_while_it_is_sampled_does_not_stop_the_others(
    monkeypatch,
) -> None:
    for name in ("gone", "kept"):
        Cluster.objects.create(slug=name, name=name, endpoints="http://127.0.0.1:1")

    def remove_and_respond(cluster: Cluster):
        Cluster.objects.filter(slug="gone").delete()
        return Poll(health(member(1)), {}, {})

    monkeypatch.setattr(recorder, "_poll", remove_and_respond)
    record_all(InlineExecutor())
    assert Sample.objects.get().cluster.slug == "kept"


def test_leader_change_is_recorded_once(offline_cluster: Cluster) -> None:
    record(offline_cluster, health(member(1), member(2)), NOW)
    record(offline_cluster, health(member(1, leader=0), member(2, leader=0)), NOW + 10)
    record(offline_cluster, health(member(1, leader=2), member(2, leader=2)), NOW + 20)
    record(offline_cluster, health(member(1, leader=2), member(2, leader=2)), NOW + 30)
    stored = LeaderChange.objects.order_by("second").values_list("second", "before", "after")
    assert list(stored) == [(NOW, "", "m1"), (NOW + 20, "m1", "m2")]


def test_tenure_begins_again_when_the_leader_is_re_elected(offline_cluster: Cluster) -> None:
    current = health(member(1))
    record(offline_cluster, current, NOW)
    LeaderChange.objects.update(term=current.term - 1)
    record(offline_cluster, current, NOW + 10)
    assert recorder.leader_tenure(offline_cluster, current, now=NOW + 20).startswith("since ")


def fine(cluster: Cluster, second: int, **fields) -> None:
    Sample.objects.create(
        cluster=cluster,
        second=second,
        grain_seconds=FINE_SECONDS,
        member="a",
        name="a",
        is_up=fields.pop("is_up", True),
        **fields,
    )


def test_old_samples_are_merged_and_keep_their_worst_values(offline_cluster: Cluster) -> None:
    old = NOW - FINE_KEPT_SECONDS - COARSE_SECONDS
    for i in range(5):
        fine(offline_cluster, old + 10 * i, db_size_bytes=i, applied_lag=9 - i, is_up=i > 2)
    fine(offline_cluster, NOW - 100)
    assert thin(NOW) == 5
    (coarse,) = Sample.objects.filter(grain_seconds=COARSE_SECONDS)
    assert (coarse.second, coarse.db_size_bytes, coarse.applied_lag) == (old, 4, 9)
    assert not coarse.is_up  # down in most samples
    assert Sample.objects.filter(grain_seconds=FINE_SECONDS).count() == 1
    assert thin(NOW) == 0
    thin(NOW + COARSE_KEPT_SECONDS)  # now the thinned sample expires too
    assert not Sample.objects.exists()


def test_sampling_task_deletes_expired_sessions(db) -> None:
    for key, hours in (("expired", -1), ("valid", 1), ("from a wrong clock", 70_000)):
        Session.objects.create(session_key=key, expire_date=now() + timedelta(hours=hours))
    recorder.SamplingTask()()
    assert [session.session_key for session in Session.objects.all()] == ["valid"]


@pytest.mark.integration
def test_unreachable_cluster_does_not_delay_the_sampling_of_other_clusters(
    cluster: Cluster, offline_cluster: Cluster, store, monkeypatch
) -> None:
    monkeypatch.setattr(recorder.connections, "close_all", lambda: None)
    Cluster.objects.create(slug="x", name="x", endpoints="http://127.0.0.1:1", asks_sign_in=True)
    record_all(InlineExecutor())
    stored = dict(Sample.objects.values_list("cluster__slug", "is_up"))
    assert stored == {"one": True, "none": False}


@pytest.mark.integration
def test_charts_show_samples_and_leader_changes(as_viewer, cluster: Cluster) -> None:
    second = int(time()) // 10 * 10
    for i in range(60):
        size = 100_000_000 + i * 1_000_000
        found = health(member(1, index=1000 + i), member(2))
        record(cluster, found, second - 10 * i)
        Sample.objects.filter(second=second - 10 * i).update(
            db_size_bytes=size, db_in_use_bytes=size // 2, db_quota_bytes=164_000_000
        )
    record(cluster, health(member(1, leader=2), member(2, leader=2)), second)
    AuditRow.objects.create(account_name="olga", cluster=cluster, action="compact", target="at 9")
    answer = as_viewer.get(reverse("over_time", args=["one"]), {"span": "1h"})
    chart = json.loads(select(answer, "#chart-largest-database")[0]["data-chart"])
    assert chart["limits"][1] == ["Quota", 164_000_000]
    assert chart["lines"][0][1][0] == 159_000_000, "ten minutes of samples start at the left edge"
    marks = " ".join(texts(answer, ".marks li"))
    assert "m1 → m2" in marks and "Compact at 9 olga" in marks
    zoom = {"first": second - 300, "until": second - 200}
    zoomed = as_viewer.get(reverse("over_time_live", args=["one"]), zoom)
    assert "Round trip" in zoomed.text and not select(zoomed, ".marks")


@pytest.mark.parametrize(
    ("action", "target", "label"),
    [
        ("add member as learner", "m4 http://10.0.0.4:2380 http://m4:2380", "Add learner m4"),
        ("add member as voter", "http://10.0.0.4:2380", "Add voter 10.0.0.4:2380"),
        ("promote member", "m4 c068da6aa3b6cd7a", "Promote m4"),
        ("update member", "m4 https://10.0.0.5:2380", "Update m4"),
        ("remove member", "c068da6aa3b6cd7a c068da6aa3b6cd7a", "Remove c068da6aa3b6cd7a"),
        ("defragment member", "m2", "Defragment m2"),
        ("compact", "revision 12", "Compact revision 12"),
    ],
)
def test_event_label_has_no_url_and_names_its_member_once(
    offline_cluster: Cluster, action: str, target: str, label: str
) -> None:
    AuditRow.objects.create(cluster=offline_cluster, action=action, target=target)
    [event] = change_events(offline_cluster, TimeSpan(0, int(time()) + 60, 60))
    assert event.name == label


def test_defragmentations_of_one_job_have_one_label(offline_cluster: Cluster) -> None:
    for name, job in ("m1", 7), ("m2", 7), ("m3", 7), ("m1", 17):
        detail = f"9 to 5 bytes, job {job}"
        AuditRow.objects.create(
            cluster=offline_cluster, action="defragment member", target=name, detail=detail
        )
    events = change_events(offline_cluster, TimeSpan(0, int(time()) + 60, 60))
    assert sorted(event.name for event in events) == ["Defragment 3 members", "Defragment m1"]


@pytest.mark.parametrize(
    ("title", "members", "label"),
    [
        ("m1 is down", ["m1"], "m1 is down"),
        ("m2 is down", ["m1", "m2"], "m2 is down"),  # m1 has returned
        ("No response from m1, m2", ["m1", "m2"], "No response from m1, m2"),
        ("m1: errors", ["m1"], "m1: errors"),
        ("Certificate rejected", ["a", "b"], "Certificate rejected: a, b"),
        ("No quorum", [], "No quorum"),
        ("Certificate rejected", ["https://a:2379", "https://b:2379"], "Certificate rejected"),
        ("No response from http://a:2379", ["http://a:2379"], "No response from a:2379"),
    ],
)
def test_alert_label_names_its_members_once(
    offline_cluster: Cluster, title: str, members: list[str], label: str
) -> None:
    fields = {"key": "k", "severity": 1, "fired_at": now(), "first_members": members}
    offline_cluster.alerts.create(title=title, **fields)
    [event] = alert_events(offline_cluster, 0, int(time()) + 60)
    assert event.name == label


@pytest.mark.integration
@pytest.mark.parametrize("problem", ["", "old alert", "alert", "missed poll"])
def test_charts_find_no_problems_only_in_a_period_without_any(
    as_viewer, cluster: Cluster, problem: str, monkeypatch
) -> None:
    monkeypatch.setattr(recorder.sampler, "latest", lambda cluster: None)
    second = int(time()) // 10 * 10
    for i in range(30):
        is_up = (problem, i) != ("missed poll", 9)
        record(cluster, health(member(1), member(2), member(3, up=is_up)), second - 10 * i)
    if "alert" in problem:
        at = now() - timedelta(minutes=30 if problem == "alert" else 90)
        times = {"started_at": at, "fired_at": at, "resolved_at": at + timedelta(minutes=1)}
        cluster.alerts.create(key="k", kind="quorum-lost", severity=2, title="No quorum", **times)
    page = as_viewer.get(reverse("over_time", args=["one"]))
    name = {"alert": "No quorum", "missed poll": "No response from m3"}.get(problem)
    assert states(page) == ["had-problems" if name else "no-problems"]
    assert not name or name in texts(page, ".marks li")[0]


def test_chart_page_opens_with_an_invalid_time_span_and_no_samples(
    as_viewer, cluster: Cluster
) -> None:
    answer = as_viewer.get(reverse("over_time", args=["one"]), {"span": "<script>"})
    assert answer.status_code == 200 and 'data-state="collecting"' in answer.text


@pytest.mark.integration
def test_chart_page_needs_a_fixed_number_of_queries(
    as_viewer, cluster: Cluster, django_assert_max_num_queries
) -> None:
    record(cluster, health(member(1)), int(time()) // 10 * 10)
    as_viewer.get(reverse("over_time", args=["one"]))  # the first visit also saves the session
    with django_assert_max_num_queries(20):
        as_viewer.get(reverse("over_time", args=["one"]), {"span": "90d"})


@pytest.mark.parametrize(
    ("before", "age", "expected"),
    [
        ("m2", 6 * 86400 + 5, "for 6 d"),
        ("", 6 * 86400 + 5, "for at least 6 d"),  # elected before the first sample
        ("m2", 3 * 3600, "for 3 h"),
        ("m2", 600, "since 22:03 UTC"),
        ("", 600, ""),
    ],
)
def test_console_reports_how_long_the_leader_has_been_leading(
    offline_cluster: Cluster, before: str, age: int, expected: str
) -> None:
    now = 1_700_000_000  # 22:13:20 in UTC
    current = health(member(1), member(2))
    LeaderChange.objects.create(
        cluster=offline_cluster, second=now - age, before=before, after="m1", term=current.term
    )
    assert leader_tenure(offline_cluster, current, now) == expected
    LeaderChange.objects.update(term=current.term - 1)  # the election wasn't observed
    assert leader_tenure(offline_cluster, current, now) == ""


def test_process_without_the_lease_polls_the_health_too(offline_cluster, monkeypatch) -> None:
    monkeypatch.setattr(recorder, "lease", Lease())
    recorder.health_polls()._task()
    wait_until(lambda: recorder.sampler.latest(offline_cluster), 120, "the poll")


@pytest.mark.parametrize(
    ("clock", "kept"),
    [
        ([0, 3600, 3610, 10, 3590, 3600], [0, 10, 3590, 3600]),
        ([0, 10, 20, 30, 10], [0, 10, 20, 30]),
        ([0, 10, 20, -NOW], [0, 10, 20, -NOW]),
    ],
    ids=["an hour ahead", "behind", "in 1970"],
)
def test_only_samples_of_a_clock_that_was_ahead_are_deleted_when_their_time_comes(
    offline_cluster: Cluster, monkeypatch, clock: list[int], kept: list[int]
) -> None:
    monkeypatch.setattr(recorder, "_poll", lambda cluster: Poll(health(member(1)), {}, {}))
    for second in clock:
        monkeypatch.setattr(recorder, "time", partial(int, NOW + second))
        record_all(InlineExecutor())
    assert [sample.second - NOW for sample in Sample.objects.order_by("pk")] == kept


def test_growth_forecast_ignores_samples_in_the_future(offline_cluster: Cluster) -> None:
    present = int(time())
    for second in (present - 100, present + 10**8, present - 10):
        record(offline_cluster, health(member(1)), second)
    times = [at.timestamp() for at, _ in sizes_in_use(offline_cluster)]
    assert times == [present - 100, present - 10]


def test_leader_change_in_the_future_does_not_hide_later_changes(offline_cluster: Cluster) -> None:
    offline_cluster.leader_changes.create(second=NOW + 10**8, after="other", term=1)
    record(offline_cluster, health(member(1)), NOW)
    assert leader_tenure(offline_cluster, health(member(1)), NOW + 7200) == "for 2 h"
