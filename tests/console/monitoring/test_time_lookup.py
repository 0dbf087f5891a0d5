"""Conversion between times and revisions, with the precision of the samples."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest
from django.urls import reverse

from console.models import Cluster, Sample
from console.monitoring.time_lookup import NoRevisionAtTime, revision_at_time, when
from tests.console.support.pages import fact, numbers, select, toast
from tests.console.support.store import Store

START = int(datetime(2026, 11, 29, 12, tzinfo=UTC).timestamp())


def sample(cluster: Cluster, second: int, revision: int, *, grain: int = 10, member: str = "a"):
    return Sample.objects.create(
        cluster=cluster,
        second=START + second,
        grain_seconds=grain,
        member=member,
        name=member,
        is_up=revision > 0,
        revision=revision,
    )


def at(second: float) -> datetime:
    return datetime.fromtimestamp(START + second, UTC)


def moment(cluster: Cluster, second: float, *, newest: int = 900, compacted: int = 0):
    return revision_at_time(cluster, at(second), at(100_000), newest=newest, compacted=compacted)


def test_time_between_two_samples_maps_to_a_range_of_revisions(cluster: Cluster) -> None:
    for second, revision in ((0, 5), (10, 8), (20, 8), (30, 20)):
        sample(cluster, second, revision)
        sample(cluster, second, revision - 1, member="b")  # a lagging member
    found = moment(cluster, 20)
    assert (found.revision, found.latest) == (8, 20)  # the next sample gives the upper bound
    assert not found.is_exact and 12 in numbers(found.description)
    exact = moment(cluster, 10.5)
    assert (exact.revision, exact.latest) == (5, 8)
    sample(cluster, 40, 20)
    sample(cluster, 50, 20)
    assert moment(cluster, 45).is_exact


def test_time_after_the_last_sample_maps_to_a_range_up_to_the_newest_revision(
    cluster: Cluster,
) -> None:
    sample(cluster, 0, 5)
    assert moment(cluster, 5000).latest == 900


def test_time_lookup_uses_a_downsampled_sample_only_for_times_after_its_interval(
    cluster: Cluster,
) -> None:
    sample(cluster, 0, 5, grain=300)
    sample(cluster, 300, 60, grain=300)
    assert moment(cluster, 400).revision == 5
    assert moment(cluster, 600).revision == 60


def test_time_without_samples_is_rejected_with_a_reason(cluster: Cluster) -> None:
    with pytest.raises(NoRevisionAtTime):
        moment(cluster, 50)
    sample(cluster, 0, 0)  # the sample of a member that was down is ignored
    sample(cluster, 10, 5)
    sample(cluster, 100, 50)
    with pytest.raises(NoRevisionAtTime, match="2026-11-29 12:00:20"):
        moment(cluster, 15)
    with pytest.raises(NoRevisionAtTime):
        moment(cluster, 200_000)
    with pytest.raises(NoRevisionAtTime, match=r"\b40\b.* 12:01:50"):
        moment(cluster, 60, compacted=40)
    assert moment(cluster, 110, compacted=50).revision == 50  # the compact revision can be read


def test_revision_maps_to_the_times_of_the_samples_around_it(cluster: Cluster) -> None:
    assert when(cluster, 5) is None
    sample(cluster, 0, 5)
    sample(cluster, 10, 9)
    sample(cluster, 10, 3, member="b")
    assert when(cluster, 5) == (None, at(10))
    assert when(cluster, 6) == (at(-3), at(20))
    assert when(cluster, 10) is None


# --- served ---------------------------------------------------------------------------------------


def ask(browser, page: str, time: str):
    return browser.get(reverse("at_time", args=["one"]), {"page": page, "time": time})


def stamp(moment: datetime) -> str:
    return moment.strftime("%Y-%m-%dT%H:%M:%S")


def test_entering_a_past_time_opens_the_page_at_the_revision_of_that_time(
    as_viewer, cluster, store: Store, prefix
) -> None:
    old = store.put(prefix + b"a", b"before")
    store.put(prefix + b"a", b"after")
    ago = datetime.now(UTC) - timedelta(minutes=5)
    Sample.objects.create(
        cluster=cluster,
        second=int(ago.timestamp()) - 60,
        grain_seconds=10,
        member="a",
        name="a",
        is_up=True,
        revision=old,
    )
    key = prefix.decode() + "a"
    answer = ask(as_viewer, f"/c/one/key?key={key}&sep=:", stamp(ago))
    assert answer.headers["Location"] == f"/c/one/key?key={key}&sep=:&rev={old}"
    shown = as_viewer.get(answer.headers["Location"])
    assert ">before<" in shown.text
    assert old in numbers(toast(shown, "info"))
    assert fact(shown, "viewed-revision") == str(old)
    assert "UTC" in fact(shown, "reached")
    answer = ask(as_viewer, "/c/one/keys?prefix=/t/&after=x&seen=100&pin=9", stamp(ago))
    assert answer.headers["Location"] == f"/c/one/keys?prefix=/t/&rev={old}"
    answer = ask(as_viewer, "/c/one/history", stamp(ago))
    assert answer.headers["Location"] == f"/c/one/history?at={old}"


@pytest.mark.parametrize(
    "page", ["", "/audit", "/c/two/keys", "//evil.example/c/one/keys", "http://x/c/one/keys", "//["]
)
def test_time_picker_redirects_only_to_pages_of_the_same_cluster(as_viewer, page: str) -> None:
    assert ask(as_viewer, page, "2026-11-29T12:00").status_code == 400


@pytest.mark.parametrize(
    "time", ["", "yesterday", "9999-12-31T23:59", "0001-01-01T00:00+23:59", "2999-01-01"]
)
def test_time_picker_shows_an_error_for_an_invalid_time(as_viewer, store, time: str) -> None:
    answer = ask(as_viewer, "/c/one/keys", time)
    assert answer.status_code == 404
    assert select(answer, "#error-page")
