"""Conversion between times and revisions, with the precision of the samples."""

from __future__ import annotations

import random
from datetime import UTC, datetime
from functools import partial
from time import time
from zoneinfo import ZoneInfo

import pytest
from django.urls import reverse

from console.models import Cluster, Sample
from console.monitoring.thinning import thin
from console.monitoring.time_lookup import (
    NoRevisionAtTime,
    SampledRevisions,
    revision_at_time,
    sampled_revisions,
)
from tests.console.support.pages import fact, numbers, select, toast
from tests.console.support.store import Store
from tests.support.members.observations import health_of, silent

START = int(datetime(2026, 11, 29, 12, tzinfo=UTC).timestamp())


@pytest.fixture
def sampled(db: None) -> Cluster:
    """A cluster of which only the samples are known."""
    return Cluster.objects.create(slug="one", name="one", endpoints="http://127.0.0.1:1")


def sample(
    cluster: Cluster, second: int, revision: int, *, grain: int = 10, member: str = "a", index=0
):
    return Sample.objects.create(
        cluster=cluster,
        second=START + second,
        grain_seconds=grain,
        member=member,
        name=member,
        is_up=revision > 0,
        is_leader=True,
        revision=revision,
        applied_index=index or revision,
    )


def at(second: float) -> datetime:
    return datetime.fromtimestamp(START + second, UTC)


def moment(cluster: Cluster, second: float, *, newest: int = 900, compacted: int = 0):
    health = health_of([silent(1)])
    return revision_at_time(
        cluster, health, at(second), at(100_000), newest=newest, compacted=compacted
    )


def test_time_between_two_samples_maps_to_a_range_of_revisions(sampled: Cluster) -> None:
    for second, revision in ((0, 5), (10, 8), (20, 8), (30, 20)):
        sample(sampled, second, revision)
        sample(sampled, second, revision - 1, member="b")  # a lagging member
    found = moment(sampled, 20)
    assert (found.revision, found.latest) == (8, 20)  # the next sample gives the upper bound
    assert not found.is_exact
    earlier = moment(sampled, 10.5)
    assert (earlier.revision, earlier.latest) == (5, 8)
    sample(sampled, 40, 20)
    sample(sampled, 50, 20)
    assert moment(sampled, 45).is_exact
    assert moment(sampled, 65).latest == 900


@pytest.mark.parametrize("newest", [0, 900], ids=["newest unknown", "newest known"])
def test_time_long_after_the_last_sample_is_refused(sampled: Cluster, newest: int) -> None:
    sample(sampled, 0, 5)
    with pytest.raises(NoRevisionAtTime, match="at least 5"):
        moment(sampled, 50, newest=newest)


def test_time_in_a_gap_between_samples_is_known_only_if_nothing_was_written(sampled) -> None:
    for second, revision in ((0, 5), (1000, 5), (2000, 8)):
        sample(sampled, second, revision)
    assert moment(sampled, 500).is_exact
    with pytest.raises(NoRevisionAtTime, match="at least 5 and at most 8"):
        moment(sampled, 1500)


@pytest.mark.integration
def test_cached_samples_give_the_same_bounds_as_reading_all_samples_again(sampled: Cluster) -> None:
    """The cluster is sometimes down, restored to a lower revision, or replaced by another."""
    rng, revision, member = random.Random(1), 5, "a"
    for second in range(0, 600, 10):
        revision = max(revision + rng.choice([0, 0, 1, 7, 7, -10]), 1)
        if rng.random() < 0.05:
            member += "a"
        sample(sampled, second, 0 if rng.random() < 0.1 else revision, member=member)
        if rng.random() < 0.5:
            cached, fresh = sampled_revisions(sampled), SampledRevisions()
            fresh.update(sampled)
            for past in range(0, second + 20, 5):
                assert cached.bounds(at(past)) == fresh.bounds(at(past))
            for written in range(1, revision + 2):
                assert cached.interval(written) == fresh.interval(written)


@pytest.mark.parametrize("is_restarted", [False, True])
def test_times_are_found_after_the_clock_was_ahead(sampled, monkeypatch, is_restarted) -> None:
    for second, revision in ((0, 5), (10**8, 8), (20, 10), (30, 20), (40, 30)):
        monkeypatch.setattr("console.monitoring.time_lookup.time", partial(int, START + second))
        sample(sampled, second, revision)
        sampled_revisions(sampled)
    if is_restarted:
        sampled.save()  # discards the cache
    assert [moment(sampled, second).revision for second in (15, 35, 45)] == [5, 10, 20]


def test_revision_of_a_thinned_sample_applies_only_from_its_end(sampled: Cluster) -> None:
    sample(sampled, 0, 5, grain=300)
    sample(sampled, 300, 60, grain=300)
    assert moment(sampled, 400).revision == 5
    assert moment(sampled, 600).revision == 60


def test_time_without_samples_is_rejected_with_a_reason(sampled: Cluster) -> None:
    with pytest.raises(NoRevisionAtTime):
        moment(sampled, 50)
    sample(sampled, 0, 0)  # the sample of a member that was down is ignored
    sample(sampled, 10, 5)
    sample(sampled, 100, 50)
    with pytest.raises(NoRevisionAtTime):
        moment(sampled, 15)
    with pytest.raises(NoRevisionAtTime):
        moment(sampled, 200_000)
    with pytest.raises(NoRevisionAtTime, match=r"\b40\b"):
        moment(sampled, 60, compacted=40)
    assert moment(sampled, 110, compacted=50).revision == 50  # the compact revision is readable


def test_time_before_a_restore_is_not_mapped_to_a_reused_revision(sampled: Cluster) -> None:
    for second, revision in ((0, 5), (10, 100), (100, 20), (110, 200)):
        sample(sampled, second, revision)
    with pytest.raises(NoRevisionAtTime):
        moment(sampled, 50)
    assert moment(sampled, 115).revision == 20


@pytest.mark.parametrize("is_thinned", [False, True])
def test_restore_is_noticed_although_the_revision_has_caught_up(sampled, is_thinned: bool) -> None:
    """The snapshot had revision 50, and the new log is longer than the old one by now."""
    for second, revision, index in (
        (0, 100, 105),
        (300, 100, 105),
        (600, 900, 855),
        (900, 900, 855),
    ):
        sample(sampled, second, revision, index=index)
    if is_thinned:
        thin(START + 200_000)
    with pytest.raises(NoRevisionAtTime):
        moment(sampled, 450)
    assert moment(sampled, 950).is_exact


@pytest.mark.only_on_etcd
def test_restore_since_the_last_sample_is_noticed(as_viewer, cluster, store: Store, prefix) -> None:
    revision = store.put(prefix, b"v")
    sample(cluster, int(time()) - START - 60, revision, index=10**9)
    answer = as_viewer.get("/c/one/keys", {"rev": "30 s ago"})
    assert answer.status_code == 400 and "Enter a revision" in answer.text


def test_member_that_is_cut_off_does_not_prove_that_nothing_was_written(sampled: Cluster) -> None:
    for second in range(0, 70, 10):
        sample(sampled, second, 4 if second == 60 else 2)
    Sample.objects.filter(second__range=(START + 10, START + 50)).update(is_leader=False)
    found = moment(sampled, 30)
    assert (found.revision, found.latest) == (2, 4)


def test_samples_are_kept_when_only_one_member_responds(sampled: Cluster) -> None:
    for member in "abc":
        sample(sampled, 0, 5, member=member)
        sample(sampled, 20, 5 if member == "b" else 0, member=member)
    assert moment(sampled, 15).is_exact


def test_revision_maps_to_the_times_of_the_samples_around_it(sampled: Cluster) -> None:
    assert sampled_revisions(sampled).interval(5) == (None, None)
    sample(sampled, 0, 5)
    sample(sampled, 10, 9)
    sample(sampled, 10, 3, member="b")
    intervals = [sampled_revisions(sampled).interval(revision) for revision in (5, 6, 10)]
    assert intervals == [(None, at(10)), (at(-3), at(20)), (at(7), None)]


# --- served ---------------------------------------------------------------------------------------


@pytest.mark.integration
@pytest.mark.also_on_etcd
def test_every_revision_field_takes_a_time(as_admin, cluster, store: Store, prefix) -> None:
    revision = store.put(prefix, b"v")
    sample(cluster, int(time()) - START - 60, revision)
    for route in ("keys", "key"):
        url = reverse(route, args=["one"])
        answer = as_admin.get(url, {"prefix": "/t/", "rev": "0 s ago"})
        assert answer.headers["Location"] == f"{url}?prefix=/t/&rev={revision}"


@pytest.mark.only_on_etcd
def test_time_is_read_in_the_chosen_zone(as_viewer, cluster, store: Store, prefix) -> None:
    old = store.put(prefix, b"before")
    between = int(time()) - 100
    for offset in (-20, 20):
        sample(cluster, between + offset - START, old)
    store.put(prefix, b"after")
    typed = datetime.fromtimestamp(between, ZoneInfo("Asia/Tokyo")).strftime("%Y-%m-%d %H:%M:%S")
    as_viewer.cookies["keydeck_zone"] = "Asia%2FTokyo"
    shown = as_viewer.get("/c/one/key", {"key": prefix.decode(), "rev": typed}, follow=True)
    assert fact(shown, "viewed-revision") == str(old)
    assert old in numbers(toast(shown, "info"))
    assert "JST" in fact(shown, "reached")


@pytest.mark.integration
@pytest.mark.parametrize(
    ("cookies", "zone"),
    [
        ({"keydeck_zone": "Asia/Tokyo"}, "JST"),
        ({"keydeck_zone": "Asia/Tokyo", "keydeck_utc": "1"}, "UTC"),
        ({"keydeck_zone": "../../etc/passwd"}, "UTC"),
    ],
)
def test_times_are_shown_in_the_chosen_zone(as_viewer, store, prefix, cookies, zone) -> None:
    store.put(prefix, b"v")
    as_viewer.cookies.load(cookies)
    [changed] = select(as_viewer.get("/c/one/key", {"key": prefix.decode()}), ".changed")
    assert f" {zone}," in changed["title"]


@pytest.mark.parametrize(
    ("text", "reason"),
    [("2999-01-01 00:00", "in the future"), ("2025-10-26 02:30", "occurs twice")],
)
def test_unusable_time_is_explained(as_viewer, store, text: str, reason: str) -> None:
    as_viewer.cookies.load({"keydeck_zone": "Europe/Berlin"})
    answer = as_viewer.get("/c/one/keys", {"rev": text})
    assert answer.status_code == 400 and reason in answer.text


def test_samples_of_another_cluster_say_nothing_about_this_one(sampled: Cluster) -> None:
    for second in (0, 10):
        sample(sampled, second, 5 + second)
    sample(sampled, 20, 800, member="other")  # the connection has new endpoints
    assert sampled_revisions(sampled).interval(12) == (None, at(30))
    with pytest.raises(NoRevisionAtTime):
        moment(sampled, 15)
