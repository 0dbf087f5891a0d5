"""The size scan: counting, findings, and the job."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest
from django.urls import reverse
from django.utils.timezone import now

from console.cluster_api import ClusterError, Compacted, Reader, TooLarge, walk
from console.cluster_api.walk import Walk
from console.domain.maintenance.plan import Sizes
from console.domain.maintenance.sizes import (
    FileSizes,
    PrefixUsage,
    bar,
    findings,
    forecast,
    record_bytes,
    total,
)
from console.domain.records import Event, History, Key
from console.domain.roles import Role
from console.jobs import runner as work
from console.jobs import worker as jobs
from console.jobs.maintenance import size_scan as sizes_job
from console.jobs.maintenance.size_scan import SizeScan, stages, usage_by_prefix
from console.models import AuditRow, Job, PrefixSize, Sample
from console.monitoring.past_samples import revisions_before, sizes_in_use
from kvserver.admin.health.facts import Member, MemberStatus
from kvserver.proto import kv_pb2, rpc_pb2
from tests.console.support.accounts import browser_of, make_account
from tests.console.support.events import history
from tests.console.support.health import clear_sampler_cache
from tests.console.support.pages import cell, counts, fact, numbers, plain, states
from tests.support.members.observations import health_of

MIB = 1024 * 1024


def key(name: bytes, value: bytes = b"v", version: int = 1, lease: int = 0) -> Key:
    return Key(name, value, 2, 5, version, lease)


def test_size_analysis_counts_live_keys_and_old_versions() -> None:
    weight = PrefixUsage()
    weight.live(key(b"/a", b"12345"))
    weight.live(key(b"/b", b"", version=3))
    weight.live(key(b"/c", b"", lease=7))
    assert (weight.live_keys, weight.leased_keys, weight.untouched_keys) == (3, 1, 1)
    assert weight.live_bytes == record_bytes(b"/a", 5) + 2 * record_bytes(b"/b", 0)
    for event in history([(b"/a", b"1234"), (b"/a", b"1"), (b"/a", None)]):
        weight.change(event)
    assert (weight.writes, weight.old_versions, weight.tombstones) == (3, 2, 1)
    assert weight.old_bytes == record_bytes(b"/a", 4) + record_bytes(b"/a", 1) + record_bytes(
        b"/a", 0
    )
    assert total([weight, weight]).retained == 6


def file(size: int, in_use: int, quota: int = 0) -> FileSizes:
    return FileSizes("m0", Sizes(size * MIB, in_use * MIB), quota * MIB)


def test_size_analysis_without_history_says_when_most_space_is_not_live_data() -> None:
    groups = [(b"/blobs/", PrefixUsage(live_bytes=3 * MIB)), (b"/a/", PrefixUsage(live_bytes=MIB))]
    [found] = findings([file(15, 15)], groups, 150, lacks_only_history=True)
    assert (found.prefix, found.action) == (b"", "free_space")
    assert "isn't live data" in found.description
    assert findings([file(9, 9)], groups, 150, lacks_only_history=True)
    assert findings([file(8, 8)], groups, 150, lacks_only_history=True) == []
    assert findings([file(15, 15)], groups, 150) == []


def test_each_problem_found_by_the_size_analysis_suggests_an_action() -> None:
    assert findings([file(100, 95)], [(b"/a/", PrefixUsage(live_keys=5, live_bytes=MIB))], 9) == []
    [quota] = findings([file(90, 90, 100)], [], 0)
    assert (quota.level, quota.action) == ("warn", "free_space")
    [loose] = findings([file(300, 100)], [], 0)
    assert (loose.level, loose.action) == ("warn", "free_space")
    old = PrefixUsage(live_keys=500, live_bytes=MIB, old_versions=400, old_bytes=MIB)
    [retained] = findings([], [(b"/a/", old)], 900)
    assert (retained.level, retained.action) == ("warn", "free_space")
    assert numbers(retained.description) == [50, 400, 0, 900]
    churn = PrefixUsage(live_keys=2, live_bytes=90 * MIB, old_versions=400, old_bytes=MIB)
    [rewritten] = findings([], [(b"/a/", churn)], 900)
    assert (rewritten.action, rewritten.prefix) == ("free_space", b"/a/")
    assert numbers(rewritten.description) == [400, 2, 200]
    once = PrefixUsage(live_keys=500, live_bytes=MIB, untouched_keys=400)
    [forgotten] = findings([], [(b"/a/", once)], 900)
    assert (forgotten.action, forgotten.prefix) == ("keys", b"/a/")


def test_size_analysis_lists_the_most_severe_problem_first() -> None:
    old = PrefixUsage(live_keys=20, live_bytes=MIB, old_versions=400, old_bytes=MIB)
    found = findings([file(300, 100), file(95, 95, 100)], [(b"/a/", old)], 900)
    assert [finding.level for finding in found] == ["warn", "warn", "warn", "info"]


def test_size_bar_widths_are_proportional_to_the_sizes() -> None:
    assert [(s.x, s.width) for s in bar([("live", 1), ("history", 3)], 4)] == [(0, 250), (250, 750)]
    assert [s.width for s in bar([("live", 1), ("history", 0)], 10**9)] == [2, 0]
    assert sum(s.width for s in bar([("a", 5), ("b", 9)], 4)) == 1000
    assert [s.width for s in bar([("a", 0)], 0)] == [0]


NOON = datetime(2026, 1, 1, 12, tzinfo=UTC)


def test_size_forecast_extrapolates_the_samples_linearly() -> None:
    def at(hours: float, size: int) -> tuple[datetime, int]:
        return NOON + timedelta(hours=hours), size

    assert forecast([at(0, 100)], 1000) is None
    assert forecast([at(0, 100), at(0.5, 900)], 1000) is None
    found = forecast([at(0, 100), at(6, 999), at(48, 300)], 1000)
    assert found is not None
    assert (found.bytes_a_day, found.days_left) == (100, 7)
    assert forecast([at(0, 300), at(24, 100)], 1000).days_left is None
    assert forecast([at(0, 100), at(24, 300)], 0).days_left is None
    assert forecast([at(0, 100), at(24, 2000)], 1000).days_left == 0


class FakeReader:
    """A fake reader that serves `values` in pages, and can simulate a size limit or a
    compaction."""

    def __init__(self, values: dict[bytes, bytes], limit_bytes: int = 10**9) -> None:
        self.values, self.limit_bytes = values, limit_bytes
        self.requests: list[rpc_pb2.RangeRequest] = []
        self.compacts_at = -1

    def _range(self, key: bytes, end: bytes, **options) -> rpc_pb2.RangeResponse:
        request = rpc_pb2.RangeRequest(key=key, range_end=end, **options)
        self.requests.append(request)
        if len(self.requests) == self.compacts_at and request.revision:
            raise Compacted("OUT_OF_RANGE", "revision has been compacted", "e")
        inside = [k for k in sorted(self.values) if k >= request.key]
        kvs = [
            kv_pb2.KeyValue(key=k, value=b"" if request.keys_only else self.values[k])
            for k in inside[: request.limit]
        ]
        if sum(len(kv.value) for kv in kvs) > self.limit_bytes:
            raise TooLarge("RESOURCE_EXHAUSTED", "larger than max", "e")
        return rpc_pb2.RangeResponse(
            header=rpc_pb2.ResponseHeader(revision=9),
            kvs=kvs,
            count=len(inside),
            more=len(inside) > request.limit,
        )


def walked(pages: FakeReader) -> tuple[list[bytes], Walk]:
    key_walk = Walk(pages)
    return [key.key for page in key_walk for key in page], key_walk


def test_paged_key_scan_returns_every_key_once_at_one_revision() -> None:
    values = {b"%05d" % i: b"x" * 50 for i in range(2500)}
    pages = FakeReader(values)
    keys, key_walk = walked(pages)
    assert keys == sorted(values)
    assert (key_walk.total, key_walk.seen, key_walk.revision, key_walk.restarts) == (
        2500,
        2500,
        9,
        0,
    )
    assert {request.revision for request in pages.requests[1:]} == {9}
    assert max(request.limit for request in pages.requests) == walk.PAGE_KEYS_MAX
    assert walked(FakeReader({}))[0] == []


def test_key_scan_shrinks_its_pages_and_reads_an_oversized_key_without_its_value() -> None:
    values = {b"%03d" % i: b"x" * 100 for i in range(50)} | {b"025!": b"x" * 9000}
    keys, _ = walked(FakeReader(values, limit_bytes=1000))
    assert keys == sorted(values)


def test_paged_key_scan_continues_after_a_compaction_and_reports_it() -> None:
    pages = FakeReader({b"%05d" % i: b"x" for i in range(2500)})
    pages.compacts_at = 2
    keys, key_walk = walked(pages)
    assert len(keys) == 2500
    assert key_walk.restarts == 1


def status(size: int = 100) -> MemberStatus:
    return MemberStatus("3.6.0", size, size // 2, 1000, 1, 2, 50, 50, 9, False, ())


class FakeScan(list):
    def __init__(self, events, covered) -> None:
        super().__init__(events)
        self.covered = covered


def reader_of(events: list[Event], pages: FakeReader, **more) -> SimpleNamespace:
    healthy = health_of([Member(1, "m1", False, (), status(), reached_at="http://m1:1")])

    def replay(start: int, until: int):
        return events, lambda: History((), start, 0, until, until, 0, True)

    return SimpleNamespace(
        health=lambda: healthy,
        _range=pages._range,
        retained=lambda keys: (9, 1),
        scan=lambda keys, start, until, seconds: FakeScan(
            *more.get("replay", replay)(start, until)
        ),
        lease_ids=lambda: range(more.get("leases", 3)),
    )


@pytest.fixture
def olga(cluster):
    clear_sampler_cache()
    return make_account("olga", cluster, Role.OPERATOR)


def scan(cluster, olga, reader) -> Job:
    job = jobs.create_for(cluster, olga, Job.Kind.SIZES, stages())
    SizeScan(job, reader).run()
    job.refresh_from_db()
    return job


EVENTS = history([(b"/a/x", b"1"), (b"/a/x", b"22"), (b"/b/y", b"1"), (b"/b/y", None)])


def test_size_analysis_job_stores_its_totals(cluster, olga) -> None:
    pages = FakeReader({b"/a/x": b"22", b"plain": b"1"})
    job = scan(cluster, olga, reader_of(EVENTS, pages))
    assert job.state == "done"
    assert [step["state"] for step in job.steps] == ["done"] * 4
    sums = usage_by_prefix(job, 1)
    assert {k: (v.live_keys, v.old_versions, v.tombstones, v.writes) for k, v in sums.items()} == {
        b"/a/": (1, 1, 0, 2),
        b"/b/": (0, 1, 1, 2),
        b"": (1, 0, 0, 0),
    }
    assert job.result["leases"] == 3
    assert usage_by_prefix(job, 0)[b""].writes == 4


@pytest.mark.integration
def test_stopped_size_analysis_shows_its_partial_result(cluster, olga, monkeypatch) -> None:
    monkeypatch.setattr(jobs, "PROGRESS_SECONDS", 0.0)
    pages = FakeReader({b"%05d" % i: b"x" for i in range(2500)})
    real = pages._range

    def stopping(*keys, **options):
        if len(pages.requests) == 2:
            Job.objects.update(abort_asked=True)
        return real(*keys, **options)

    pages._range = stopping
    job = scan(cluster, olga, reader_of(EVENTS, pages))
    assert job.state == "aborted"
    assert [step["state"] for step in job.steps] == ["done", "aborted", "not run", "not run"]
    assert 0 < usage_by_prefix(job, 0)[b""].live_keys < 2500
    assert fact(browser_of(olga).get(reverse("job", args=["one", job.pk])), "steps-done") == "1"
    assert "partly-scanned" in states(browser_of(olga).get(reverse("sizes", args=["one"])))


def test_size_analysis_names_one_lease_in_the_singular(cluster, olga) -> None:
    job = scan(cluster, olga, reader_of([], FakeReader({}), leases=1))
    assert job.steps[-1]["detail"] == "1 lease"


def test_unreachable_cluster_ends_the_size_analysis_with_an_error(cluster, olga) -> None:
    def gone(start: int, until: int):
        raise ClusterError("UNAVAILABLE", "connection refused", "e")

    job = scan(cluster, olga, reader_of(EVENTS, FakeReader({b"a": b"1"}), replay=gone))
    assert (job.state, job.steps[2]["state"]) == ("stopped", "failed")
    assert job.steps[2]["detail"] == "connection refused"
    assert usage_by_prefix(job, 0)[b""].live_keys == 1


def test_size_analysis_ends_if_reading_the_history_makes_no_progress(cluster, olga) -> None:
    def silent(start: int, until: int):
        return [], lambda: History((), start, 0, start - 1, until, 0, False)

    job = scan(cluster, olga, reader_of([], FakeReader({}), replay=silent))
    assert job.state == "done"
    assert numbers(job.steps[2]["detail"]) == [1, 9]


def test_size_analysis_reads_the_history_in_several_requests_without_gaps(cluster, olga) -> None:
    requests = []

    def blocks(start: int, until: int):
        requests.append(start)
        read_to = min(start + 2, until)
        events = [event for event in EVENTS if start <= event.revision <= read_to]
        return events, lambda: History((), start, 0, read_to, until, 0, read_to == until)

    job = scan(cluster, olga, reader_of([], FakeReader({}), replay=blocks))
    assert requests == [2, 5, 8]
    assert usage_by_prefix(job, 0)[b""].writes == len(EVENTS)
    assert job.result["read_to"] == 9


@pytest.mark.integration
def test_size_analysis_stays_within_its_limits_and_says_when_it_reached_them(
    cluster, olga, monkeypatch
) -> None:
    monkeypatch.setattr(sizes_job, "KEYS_MAX", 100)
    pages = FakeReader({b"%05d" % i: b"x" for i in range(2500)})
    job = scan(cluster, olga, reader_of(EVENTS, pages))
    assert numbers(job.steps[1]["detail"]) == [100, 2500]
    page = browser_of(olga).get(reverse("sizes", args=["one"]))
    assert "partly-scanned" in states(page)


@pytest.mark.integration
@pytest.mark.parametrize(("folders", "is_shallow"), [(2000, False), (2001, True)])
def test_sizes_page_says_why_deeper_prefixes_are_missing(
    cluster, olga, folders, is_shallow
) -> None:
    pages = FakeReader({b"/wide/%d/key" % number: b"x" for number in range(folders)})
    scan(cluster, olga, reader_of([], pages))
    page = browser_of(olga).get(reverse("sizes", args=["one"]))
    assert ("shallow" in states(page)) == is_shallow


def test_restarted_console_marks_a_size_analysis_as_interrupted(cluster, olga) -> None:
    job = jobs.create_for(cluster, olga, Job.Kind.SIZES, stages())
    job.steps[1]["state"] = "running"
    job.save()
    jobs.mark_interrupted()
    job.refresh_from_db()
    assert job.state == "interrupted"
    assert [s["state"] for s in job.steps] == ["not run", "interrupted", "not run", "not run"]


def test_size_analysis_can_run_during_a_defragmentation(cluster, olga) -> None:
    jobs.create_for(cluster, olga, Job.Kind.SPACE, [])
    jobs.create_for(cluster, olga, Job.Kind.SIZES, stages())
    with pytest.raises(jobs.Busy):
        jobs.create_for(cluster, olga, Job.Kind.SIZES, stages())
    with pytest.raises(jobs.Busy):
        jobs.create_for(cluster, olga, Job.Kind.SPACE, [])


@pytest.mark.integration
def test_results_of_old_size_analyses_are_deleted(cluster, olga) -> None:
    scans = [
        scan(cluster, olga, reader_of(EVENTS, FakeReader({})))
        for _ in range(sizes_job.SCANS_KEPT + 2)
    ]
    kept = set(PrefixSize.objects.values_list("job_id", flat=True))
    assert kept == {job.pk for job in scans[2:]}


@pytest.mark.only_on_etcd
def test_size_analysis_of_etcd_reads_no_history(cluster, olga, store, prefix, monkeypatch) -> None:
    monkeypatch.setattr(work, "launch", lambda job: work.execute(job.pk))
    monkeypatch.delattr(Reader, "scan")
    store.put(prefix + b"key", b"v")
    browser = browser_of(olga)
    browser.post(reverse("sizes", args=["one"]))
    assert Job.objects.get().state == "done"
    page = browser.get(reverse("sizes", args=["one"]))
    assert "not-measured" in states(page) and "partly-scanned" not in states(page)
    assert cell(page.text, "Live") and not cell(page.text, "History")


@pytest.mark.integration
def test_size_analysis_of_a_real_cluster_reports_usage_by_prefix(
    cluster, olga, store, prefix, monkeypatch
) -> None:
    monkeypatch.setattr(work, "launch", lambda job: work.execute(job.pk))
    store.compact(store.put(prefix + b"before", b"x"))  # a new revision to compact at
    lease = store.grant_lease(6000)
    for i in range(6):
        store.put(prefix + b"hot/key", b"%d" % i * 1000)
    store.put(prefix + b"leased/key", b"x", lease)
    store.put(prefix + b"gone/key", b"x" * 2000)
    store.delete(prefix + b"gone/key")
    browser = browser_of(olga)
    response = browser.post(reverse("sizes", args=["one"]))
    job = Job.objects.get()
    assert response.headers["Location"] == reverse("job", args=["one", job.pk])
    assert (job.state, job.detail) == ("done", "")
    assert AuditRow.objects.get().action == "scan sizes"
    sums = usage_by_prefix(job, 3)
    hot = sums[prefix + b"hot/"]
    assert (hot.live_keys, hot.old_versions, hot.writes) == (1, 5, 6)
    assert hot.old_bytes == 5 * record_bytes(prefix + b"hot/key", 1000)
    assert sums[prefix + b"leased/"].leased_keys == 1
    gone = sums[prefix + b"gone/"]
    assert (gone.live_keys, gone.old_versions, gone.tombstones) == (0, 1, 1)
    text = browser.get(reverse("sizes", args=["one"]) + "?depth=3&sort=history").text
    assert (prefix + b"hot/").decode() in cell(text, "Prefix")
    assert "live key" in plain(text) and '<rect class="history"' in text
    assert browser.get(reverse("sizes", args=["one"]) + "?depth=99&sort=<b>").status_code == 200


@pytest.mark.integration
@pytest.mark.also_on_etcd
def test_paged_key_scan_returns_all_keys_of_a_real_member(cluster, store, prefix) -> None:
    names = [prefix + b"%03d" % i for i in range(250)]
    for name in names:
        store.put(name, b"x" * 10)
    key_walk = Walk(Reader(cluster))
    found = [key for page in key_walk for key in page if key.key.startswith(prefix)]
    assert [key.key for key in found] == names
    assert key_walk.total == key_walk.seen
    assert all(key.size_bytes == 10 for key in found)


@pytest.mark.integration
def test_sizes_page_shows_a_forecast_from_earlier_scans(cluster, olga) -> None:
    first = scan(cluster, olga, reader_of(EVENTS, FakeReader({})))
    url = reverse("sizes", args=["one"])
    assert "no-forecast" in states(browser_of(olga).get(url))
    first.started_at -= timedelta(days=2)
    first.result["members"][0]["in_use"] = 30
    first.save()
    scan(cluster, olga, reader_of(EVENTS, FakeReader({})))  # 50 in use of 1000
    page = browser_of(olga).get(url)
    assert fact(page, "daily-growth") in ("9 B", "10 B")
    assert 90 <= counts(page)["days-left"] <= 110


def sample(cluster, at, revision: int, in_use: int, member: str = "1") -> None:
    Sample.objects.create(
        cluster=cluster,
        second=int(at.timestamp()),
        grain_seconds=10,
        member=member,
        name="m" + member,
        is_up=True,
        is_leader=True,
        revision=revision,
        applied_index=revision,
        db_in_use_bytes=in_use,
    )


def test_growth_forecast_and_compaction_suggestions_use_the_recorded_health_samples(
    cluster,
) -> None:
    assert revisions_before(cluster) == []
    assert sizes_in_use(cluster) == []
    for hours_ago, revision, in_use in ((30, 100, 10), (25, 200, 20), (2, 900, 40), (0.5, 950, 70)):
        at = now() - timedelta(hours=hours_ago)
        sample(cluster, at, revision, in_use)
        sample(cluster, at, revision - 1, in_use + 5, member="2")
    assert revisions_before(cluster) == [("the last 24 h", 200), ("the last 1 h", 900)]
    assert [size for _, size in sizes_in_use(cluster)] == [15, 75]
    found = forecast(sizes_in_use(cluster), 1000)
    assert found is not None and found.days_left is not None
    sample(cluster, now(), 5000, 10, member="of-other-cluster")
    assert revisions_before(cluster) == []


def test_sizes_page_explains_that_there_is_no_size_analysis_yet(cluster, olga) -> None:
    assert "No scan yet" in browser_of(olga).get(reverse("sizes", args=["one"])).text
