"""Imports and rewinds as jobs: comparing, writing, stopping and interruptions."""

from __future__ import annotations

from datetime import timedelta

import pytest
from django.test import Client as Browser
from django.urls import reverse
from django.utils.timezone import now

from console.cluster_api import Reader, Unreachable, Writer
from console.cluster_api.client_pool import clients
from console.domain.byte_text import show
from console.domain.records import Key
from console.domain.transfer.plan import Plan, SampledKey
from console.domain.transfer.rewind import Rewind
from console.jobs import runner as work
from console.jobs import worker as jobs
from console.jobs.transfer import import_file, write_job
from console.models import AuditRow, Cluster, ClusterGrant, Job, JobBatch
from console.pages.transfer import views_import, views_rewind
from console.pages.transfer.job_context import DONE_SHOWN
from kvserver.admin import batches
from kvserver.admin.batches import Change
from kvserver.admin.key_files import encode_entry
from kvserver.client.key_ranges import prefix_range
from kvserver.client.transport import Transport
from tests.console.support.accounts import browser_of, make_account
from tests.console.support.keys import apply, upload
from tests.console.support.pages import (
    Page,
    counts,
    fact,
    hidden,
    numbers,
    select,
    states,
    text_of,
    texts,
    toast,
)
from tests.console.support.store import Store


@pytest.fixture(autouse=True)
def inline_jobs(settings, tmp_path, monkeypatch) -> None:
    """Run jobs synchronously, with their files in a temporary directory."""
    settings.CONSOLE_DIR = tmp_path
    monkeypatch.setattr(work, "launch", lambda job: work.execute(job.pk))
    monkeypatch.setattr(batches, "OPS_MAX", 2)
    monkeypatch.setattr(jobs, "PROGRESS_SECONDS", 0.0)


def lines(prefix: bytes, count: int) -> bytes:
    keys = (Key(prefix + b"%03d" % n, b"v%d" % n, 1, 1, 1, 0) for n in range(count))
    return b"".join(encode_entry(key, "ndjson") for key in keys)


def page(browser: Browser, job: Job) -> str:
    return browser.get(reverse("key_job", args=["one", job.pk])).text


def is_complete(job_page: Page) -> bool:
    return set(states(job_page)) == {"done", "batch-done"}


def test_preview_of_a_large_import_is_computed_by_a_job(
    as_editor, store: Store, prefix, monkeypatch
) -> None:
    monkeypatch.setattr(views_import, "AT_ONCE_BYTES_MAX", 10)
    store.put(prefix + b"001", b"other")
    answer = upload(as_editor, lines(prefix, 5), existing="keep")
    job = Job.objects.get()
    assert answer.headers["Location"] == reverse("key_job", args=["one", job.pk])
    assert (job.kind, job.state) == ("compare", "done")
    assert counts(page(as_editor, job)) == {"compared": 5, "total": 5}
    assert AuditRow.objects.count() == 0  # nothing is written yet
    plan = as_editor.get(reverse("import_keys", args=["one"]), {"plan": job.pk})
    assert counts(plan) == {"created": 4, "changed": 0, "same": 0, "skipped": 1}
    assert "v0" in plan.text  # the plan includes the sample
    done = apply(as_editor, plan)
    assert is_complete(done)
    assert fact(done, "written") == "4"
    assert store.get(prefix + b"004").value == b"v4"
    assert store.get(prefix + b"001").value == b"other"
    assert list(import_file.spool().iterdir()) == []


def test_import_plan_is_visible_only_to_its_creator(
    as_editor, as_admin, store, prefix, monkeypatch
) -> None:
    monkeypatch.setattr(views_import, "AT_ONCE_BYTES_MAX", 10)
    upload(as_editor, lines(prefix, 3))
    upload(as_admin, lines(prefix, 1))
    address = reverse("import_keys", args=["one"])
    theirs = Job.objects.order_by("id").first()
    assert as_admin.get(address, {"plan": theirs.pk}).status_code == 404
    assert as_admin.get(address, {"plan": "x"}).status_code == 404


def test_preview_of_a_large_rewind_to_a_revision_is_computed_by_a_job(
    as_editor, store: Store, prefix, monkeypatch
) -> None:
    monkeypatch.setattr(views_rewind, "AT_ONCE_KEYS_MAX", 3)
    for number in range(5):
        store.put(prefix + b"%d" % number, b"old")
    to = store.revision()
    for number in range(5):
        store.put(prefix + b"%d" % number, b"new")
    address = reverse("rewind", args=["one"])
    confirmation = as_editor.get(address, {"prefix": show(prefix), "to": to})
    assert counts(confirmation) == {"to-compare": 5}
    assert Job.objects.count() == 0
    compared = as_editor.post(
        address, {**hidden(confirmation.text), "step": "compare"}, follow=True
    )
    job = Job.objects.get()
    assert f'href="{address}?prefix=' in compared.text
    fields = {"prefix": show(prefix), "to": to, "plan": job.pk}
    plan = as_editor.get(address, fields)
    assert (fact(plan, "created"), fact(plan, "changed")) == ("0", "5")
    other = {**fields, "prefix": show(prefix + b"1")}
    assert as_editor.get(address, other).status_code == 404  # a plan belongs to one range
    done = as_editor.post(address, {**hidden(plan.text), "step": "start"}, follow=True)
    assert is_complete(done)
    assert [store.get(prefix + b"%d" % n).value for n in range(5)] == [b"old"] * 5


def imported(browser: Browser, data: bytes) -> Job:
    apply(browser, upload(browser, data))
    return Job.objects.get(kind="import")


def test_aborted_import_stops_after_the_current_batch(
    as_editor, store: Store, prefix, monkeypatch
) -> None:
    real = write_job.write_batch

    def abort_meanwhile(*args):
        Job.objects.update(abort_asked=True)
        return real(*args)

    monkeypatch.setattr(write_job, "write_batch", abort_meanwhile)
    job = imported(as_editor, lines(prefix, 6))
    assert job.state == "aborted"
    assert [row.state for row in job.batches.all()] == ["done"]
    assert store.get(prefix + b"001") is not None
    assert store.get(prefix + b"002") is None
    text = page(as_editor, job)
    assert states(text) == ["aborted", "ended-early", "batch-done"]
    again = as_editor.post(reverse("stop_key_job", args=["one", job.pk]), follow=True)
    assert job.pk in numbers(toast(again, "info"))


@pytest.mark.parametrize("loss", ["role", "read-only"])
def test_job_stops_when_its_account_loses_permission(
    as_editor, cluster: Cluster, store: Store, prefix, monkeypatch, loss: str
) -> None:
    real = write_job.write_batch

    def lose_meanwhile(*args):
        ClusterGrant.objects.all().delete() if loss == "role" else Cluster.objects.update(
            is_read_only=True
        )
        return real(*args)

    monkeypatch.setattr(write_job, "write_batch", lose_meanwhile)
    job = imported(as_editor, lines(prefix, 6))
    assert job.state == "stopped"
    assert ("no longer editor" if loss == "role" else "become read-only") in job.detail
    assert store.get(prefix + b"002") is None


def test_failed_write_ends_the_job_with_its_error(
    as_editor, store: Store, prefix, monkeypatch
) -> None:
    real = Writer.txn

    def fails_later(self, txn):
        if JobBatch.objects.exists():
            raise Unreachable("UNAVAILABLE", "gone", "http://h:1")
        return real(self, txn)

    monkeypatch.setattr(Writer, "txn", fails_later)
    job = imported(as_editor, lines(prefix, 6))
    assert job.state == "stopped"
    assert [row.state for row in job.batches.all()] == ["done", "failed"]
    reason = text_of(page(as_editor, job), "[data-state=ended-early]")
    assert numbers(reason) == [2] and "UNAVAILABLE: gone" in reason
    assert [row.outcome for row in AuditRow.objects.order_by("id")] == ["done", "failed"]


def test_import_job_retries_a_failed_read(as_editor, store: Store, prefix, monkeypatch) -> None:
    plan = upload(as_editor, lines(prefix, 3))
    real, requests = Reader._read, []

    def fails_at_first(self, request):
        requests.append(request)
        if len(requests) == 1:
            raise Unreachable("DEADLINE_EXCEEDED", "busy", "http://h:1")
        return real(self, request)

    monkeypatch.setattr(Reader, "_read", fails_at_first)
    assert is_complete(apply(as_editor, plan))
    assert requests[0] == requests[1]


def test_interrupted_import_is_reported_on_its_page(as_editor, store: Store, prefix) -> None:
    job = imported(as_editor, lines(prefix, 4))
    step = job.steps[0] | {"state": "running"}
    silent = now() - timedelta(hours=1)
    Job.objects.filter(pk=job.pk).update(state="running", steps=[step], heartbeat_at=silent)
    jobs.mark_interrupted()
    text = page(as_editor, job)
    assert states(text)[:2] == ["interrupted", "interruption"]
    job.refresh_from_db()
    assert job.steps[0]["detail"] and job.steps[0]["detail"] in text_of(
        text, "[data-state=interruption]"
    )


def test_only_one_write_job_runs_at_a_time(
    as_editor, cluster: Cluster, store: Store, prefix
) -> None:
    plan = upload(as_editor, lines(prefix, 1))
    running = jobs.create_for(cluster, None, Job.Kind.REWIND, [])
    answer = apply(as_editor, plan)
    assert answer.status_code == 409
    assert f"Rewind {running.pk}" in answer.text
    running.delete()
    assert is_complete(apply(as_editor, plan))  # the file was kept


def test_import_job_page_lists_the_failed_batches_and_the_most_recent_ones(
    as_editor, store: Store, prefix
) -> None:
    plan = upload(as_editor, lines(prefix, 2 * DONE_SHOWN + 6))
    store.put(prefix + b"000", b"theirs")
    done = apply(as_editor, plan)
    assert "has-conflicts" in states(done)
    assert texts(done, "[data-state=batch-conflict] a.mono") == [f"{show(prefix)}000"]
    assert fact(done, "more-batches") == "2"
    job = Job.objects.get()
    live = as_editor.get(reverse("key_job_live", args=["one", job.pk]))
    assert len(select(live, "tbody tr")) == DONE_SHOWN + 1


def test_import_job_page_is_not_found_for_other_kinds_of_jobs(as_editor, cluster: Cluster) -> None:
    job = jobs.create_for(cluster, None, Job.Kind.SIZES, [])
    assert as_editor.get(reverse("key_job", args=["one", job.pk])).status_code == 404


def test_job_list_links_to_the_job(as_admin, store, prefix) -> None:
    job = imported(as_admin, lines(prefix, 1))
    assert f"Import {job.pk}" in as_admin.get(reverse("maintenance", args=["one"])).text
    answer = as_admin.get(reverse("job", args=["one", job.pk]))
    assert answer.headers["Location"] == reverse("key_job", args=["one", job.pk])


def test_import_plan_survives_a_json_round_trip_except_for_large_values(prefix) -> None:
    # 64-bit numbers and binary data are restored exactly; large values aren't stored.
    plan = Plan(2**62 + 1)
    plan.add(b"\xff", "change", Change(b"\xff", 2**62 + 3, b"\x00", 2**62 + 5, keeps_lease=True))
    plan.add(b"large", "create", Change(b"large", 0, bytes(100_000)))
    plan.add(b"gone", "delete")
    kept = Plan.from_json(plan.to_json())
    assert (kept.base, kept.counts, kept.sample[0]) == (plan.base, plan.counts, plan.sample[0])
    assert kept.sample[1:] == [SampledKey(b"large", "create"), SampledKey(b"gone", "delete")]
    assert kept.first_batch == [plan.sample[0].change]
    rewind = Rewind(prefix_range(b"\xff\xff"), 2**62 + 7)
    assert Rewind.from_json(rewind.to_json()) == rewind


@pytest.mark.also_on_etcd
def test_resumed_job_writes_the_rest_once_and_keeps_its_guards(
    as_editor, store: Store, prefix, monkeypatch
) -> None:
    real = write_job.write_batch

    def interrupt_at_second_batch(*args):
        result = real(*args)
        if result.number == 2:
            jobs.mark_interrupted()
        return result

    monkeypatch.setattr(write_job, "write_batch", interrupt_at_second_batch)
    job = imported(as_editor, lines(prefix, 8))
    assert (job.state, store.get(prefix + b"004")) == ("interrupted", None)
    job.batches.filter(number=2).delete()  # written, but not recorded
    store.put(prefix + b"007", b"changed meanwhile")

    resume = reverse("resume_key_job", args=["one", job.pk])
    assert browser_of(make_account("root")).post(resume).status_code == 403
    for _ in range(2):
        as_editor.post(resume)
    resumed = Job.objects.exclude(pk=job.pk).get()
    assert [batch.state for batch in resumed.batches.all()] == ["done", "done", "done", "conflict"]
    assert [store.get(prefix + b"%03d" % n).version for n in range(6)] == [1] * 6
    assert store.get(prefix + b"007").value == b"changed meanwhile"


def test_confirming_an_older_preview_does_not_import_a_newer_upload(
    as_editor, store: Store, prefix
) -> None:
    first_tab = upload(as_editor, lines(prefix + b"a", 1))
    second_tab = upload(as_editor, lines(prefix + b"b", 1))
    assert apply(as_editor, first_tab).status_code == 422
    assert not Job.objects.exists()
    assert is_complete(apply(as_editor, second_tab))


def test_changing_the_connection_does_not_cancel_the_calls_of_a_job(
    as_editor, cluster: Cluster, prefix, monkeypatch
) -> None:
    real = Transport.stubs

    def change_connection(client, *arguments):
        stubs = real(client, *arguments)
        cluster.save()
        clients.of(cluster)  # as the next page does
        return stubs

    plan = upload(as_editor, lines(prefix, 4))
    monkeypatch.setattr(Transport, "stubs", change_connection)
    assert is_complete(apply(as_editor, plan))


def interrupt_jobs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(work, "launch", lambda job: jobs.mark_interrupted() and None)


def test_job_is_not_resumed_after_its_connection_has_changed(
    as_editor, cluster: Cluster, prefix, monkeypatch
) -> None:
    interrupt_jobs(monkeypatch)
    apply(as_editor, upload(as_editor, lines(prefix, 1)))
    cluster.save()
    response = as_editor.post(reverse("resume_key_job", args=["one", Job.objects.get().pk]))
    assert (response.status_code, Job.objects.count()) == (409, 1)


def test_resumed_comparison_leads_to_its_preview(as_editor, prefix, monkeypatch) -> None:
    monkeypatch.setattr(views_import, "AT_ONCE_BYTES_MAX", 10)
    with monkeypatch.context() as patch:
        interrupt_jobs(patch)
        upload(as_editor, lines(prefix, 3))
    resume = reverse("resume_key_job", args=["one", Job.objects.get().pk])
    [link] = select(as_editor.post(resume, follow=True), "a[href*='plan=']")
    plan = as_editor.get(link["href"])
    assert plan.status_code == 200
    assert fact(apply(as_editor, plan), "written") == "3"
