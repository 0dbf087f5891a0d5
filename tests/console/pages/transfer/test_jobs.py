"""A job that writes many keys and ends early: what it says, Undo and Resume."""

from __future__ import annotations

import json
import threading
from datetime import timedelta

import pytest
from django.urls import reverse
from django.utils.timezone import localtime, now

from console.cluster_api import OutcomeUnknown, Reader, Unreachable, Writer
from console.cluster_api.client_pool import clients
from console.domain.byte_text import show
from console.jobs import worker
from console.jobs.transfer import plan
from console.models import AuditRow, Cluster, ClusterGrant, Job
from kvserver.admin import batches
from kvserver.client.channels import Channels
from tests.console.support.pages import links, select, states, text_of, texts
from tests.console.support.previews import (
    apply,
    apply_with,
    ask,
    effect,
    fields_of,
    follow,
    listed,
    press,
    refuse,
    upload,
    values,
)

pytestmark = pytest.mark.integration


@pytest.fixture
def page(as_editor, put, prefix, monkeypatch):
    """The preview of three batches: the first two change `a` to `d`, the last deletes `x`."""
    monkeypatch.setattr(batches, "OPS_MAX", 2)
    revision = put("a b c d", b"old")
    put("a b c d x", b"new")
    return ask(as_editor, "restore_keys", prefix=prefix, revision=revision, deletes="on")


def abort(send):
    Job.objects.update(abort_asked=True)
    return send()


def interrupt(send):
    worker.mark_interrupted()
    return send()


def lose_request(send):
    raise OutcomeUnknown("DEADLINE_EXCEEDED", "lost", "http://h:1")


def lose_response(send):
    lose_request(send())


@pytest.mark.parametrize("button", ["Undo", "Resume"])
@pytest.mark.parametrize(
    ("second", "written"),
    [
        (abort, "abcd"),
        (interrupt, "abcd"),
        (refuse, "ab"),
        (lose_request, "ab"),
        (lose_response, "abcd"),
    ],
)
def test_partial_job_is_undone_or_resumed_exactly(
    as_editor, store, put, prefix, page, monkeypatch, second, written, button
) -> None:
    apply_with(as_editor, page, monkeypatch, second)
    result = as_editor.get(reverse("key_job", args=["one", Job.objects.get().pk]))
    is_unknown = second in (interrupt, lose_request, lose_response)
    assert ("may or may not" in text_of(result, "[data-state=ended-early]")) == is_unknown
    put("later")
    next_page = follow(as_editor, result, button)
    expected = set(written) if button == "Undo" else set("abcdx") - set(written)
    assert set(listed(next_page, prefix)) == expected
    apply(as_editor, next_page)
    names, value = ("abcdx", b"new") if button == "Undo" else ("abcd", b"old")
    assert values(prefix) == {name.encode(): value for name in names} | {b"later": b"v"}


@pytest.mark.parametrize("second", [refuse, lose_request, lose_response])
def test_resumed_job_is_undone_completely_from_either_result(
    as_editor, prefix, page, monkeypatch, second
) -> None:
    before = values(prefix)
    apply_with(as_editor, page, monkeypatch, second)
    first = as_editor.get(reverse("key_job", args=["one", Job.objects.get().pk]))
    last = apply(as_editor, follow(as_editor, first, "Resume"))
    for result in (first, last):
        undo = follow(as_editor, result, "Undo")
        assert sorted(listed(undo, prefix)) == list("abcdx")
    apply(as_editor, undo)
    assert values(prefix) == before


def test_accepted_change_of_a_key_does_not_hide_its_next_change(
    as_editor, put, prefix, page, monkeypatch
) -> None:
    def numbers_of_unticked(preview) -> list[str]:
        return [box["value"] for box in select(preview, "[name=ticked]:not([checked])")]

    def resume():
        job = Job.objects.filter(lane=Job.Lane.KEYS).latest("pk")
        return follow(as_editor, as_editor.get(reverse("key_job", args=["one", job.pk])), "Resume")

    apply_with(as_editor, page, monkeypatch, refuse)
    put("d", b"first edit")
    preview = resume()
    [edited] = numbers_of_unticked(preview)
    preview = press(as_editor, preview, ticked=[*fields_of(preview)["ticked"], edited])
    with monkeypatch.context() as patch:
        patch.setattr(Writer, "txn", lambda *_: refuse(None))
        assert effect(apply(as_editor, preview)) == "Nothing was changed"

    put("d", b"second edit")
    apply(as_editor, resume())
    assert values(prefix) == dict.fromkeys([b"a", b"b", b"c"], b"old") | {b"d": b"second edit"}


def test_undo_of_a_job_resumed_after_a_compaction_says_only_that_it_is_partial(
    as_editor, store, page, monkeypatch
) -> None:
    apply_with(as_editor, page, monkeypatch, refuse)
    first = as_editor.get(reverse("key_job", args=["one", Job.objects.get().pk]))
    store.compact(store.revision())
    undo = follow(as_editor, apply(as_editor, follow(as_editor, first, "Resume")), "Undo")
    assert "only the later part" in undo.text and states(undo).count("note") == 1


def test_undo_is_offered_for_what_has_not_been_compacted(as_editor, store, prefix, page) -> None:
    result = apply(as_editor, page)
    store.compact(store.revision() - 1)
    undo = follow(as_editor, result, "Undo")
    assert listed(undo, prefix) == ["x"] and "note" in states(undo)
    store.compact(store.revision())
    result = as_editor.get(result.request["PATH_INFO"])
    assert "compacted" in states(result) and "Undo…" not in result.text


def test_undo_ignores_what_others_did_to_unwritten_keys(
    as_editor, store, prefix, page, monkeypatch
) -> None:
    apply_with(as_editor, page, monkeypatch, refuse)
    store.delete(prefix + b"x")
    undo = as_editor.get(reverse("undo_key_job", args=["one", Job.objects.get().pk]), follow=True)
    assert listed(undo, prefix) == ["a", "b"]
    assert [row.outcome for row in AuditRow.objects.order_by("id")] == ["done", "failed"]


@pytest.mark.parametrize("loss", ["no longer has the editor role", "become read-only"])
def test_job_stops_when_its_account_loses_permission(
    as_editor, prefix, page, monkeypatch, loss: str
) -> None:
    def lose(send):
        if "editor" in loss:
            ClusterGrant.objects.all().delete()
        Cluster.objects.update(is_read_only=True)
        return send()

    apply_with(as_editor, page, monkeypatch, lose)
    assert loss in Job.objects.get().detail and b"x" in values(prefix)


def test_only_its_account_resumes_a_job(as_editor, as_admin, page, monkeypatch) -> None:
    apply_with(as_editor, page, monkeypatch, refuse)
    job = Job.objects.get()
    assert as_admin.get(reverse("resume_key_job", args=["one", job.pk])).status_code == 403
    assert f"Restore (job {job.pk})" in as_admin.get(reverse("maintenance", args=["one"])).text
    result = as_admin.get(reverse("job", args=["one", job.pk]), follow=True)
    assert effect(follow(as_admin, result, "Undo")) == "Change 2 keys"


def test_plan_is_not_used_on_another_cluster(as_editor, put, prefix, page, monkeypatch) -> None:
    put("other")
    result = apply(as_editor, ask(as_editor, "delete_keys", prefix=prefix + b"other"))
    monkeypatch.setattr(Reader, "cluster_id", lambda reader, key: 7)
    assert effect(apply(as_editor, page)) == "Nothing was changed"
    assert follow(as_editor, result, "Undo").status_code == 422


def test_job_retries_a_failed_read(as_editor, page, monkeypatch) -> None:
    real, failures = Reader._read, [Unreachable("DEADLINE_EXCEEDED", "busy", "http://h:1")]

    def fails_at_first(self, request):
        if failures:
            raise failures.pop()
        return real(self, request)

    monkeypatch.setattr(Reader, "_read", fails_at_first)
    assert states(apply(as_editor, page)) == ["done"]


def test_running_job_does_not_block_another_change(as_editor, cluster, page) -> None:
    worker.create_for(cluster, None, Job.Kind.IMPORT, [])
    assert states(apply(as_editor, page)) == ["done"]


def test_changing_the_connection_does_not_cancel_the_calls_of_a_job(
    as_editor, cluster: Cluster, page, monkeypatch
) -> None:
    real, job_thread = Channels.take, threading.current_thread()

    def change_connection(channels, *arguments):
        stubs = real(channels, *arguments)
        if threading.current_thread() is job_thread:  # endpoints are checked in other threads
            cluster.save()
            clients.connection(cluster)  # as the next page does
        return stubs

    monkeypatch.setattr(Channels, "take", change_connection)
    assert states(apply(as_editor, page)) == ["done"]


def test_job_page_is_not_found_for_other_kinds_of_jobs(as_editor, cluster: Cluster) -> None:
    job = worker.create_for(cluster, None, Job.Kind.SIZES, [])
    assert as_editor.get(reverse("key_job", args=["one", job.pk])).status_code == 404


@pytest.mark.also_on_etcd
@pytest.mark.parametrize("target", [None, b"new/", b"old/inside/"])
@pytest.mark.parametrize("is_added", [False, True])
def test_move_or_deletion_reports_a_key_added_after_the_preview(
    as_editor, put, prefix, target: bytes | None, is_added: bool
) -> None:
    put("old/a old/b", b"1")
    if target:
        preview = ask(as_editor, "move_keys", prefix=prefix + b"old/", target=prefix + target)
    else:
        preview = ask(as_editor, "delete_keys", prefix=prefix + b"old/")
    if is_added:
        put("old/late", b"1")
    assert texts(apply(as_editor, preview), "[data-fact=remaining]") == ["1"] * is_added


def test_resumed_move_reports_the_remaining_keys(as_editor, put, prefix, monkeypatch) -> None:
    monkeypatch.setattr(batches, "OPS_MAX", 2)
    put("old/a old/b old/c", b"1")
    preview = ask(as_editor, "move_keys", prefix=prefix + b"old/", target=prefix + b"new/")
    put("old/late", b"1")
    apply_with(as_editor, preview, monkeypatch, refuse)
    job = Job.objects.get(lane=Job.Lane.KEYS)
    resumed = apply(
        as_editor, as_editor.get(reverse("resume_key_job", args=["one", job.pk]), follow=True)
    )
    assert text_of(resumed, "[data-fact=remaining]") == "1"


def row_of(browser, number: int = 0) -> tuple[str, str, str]:
    """The kind, the state and the details of a job in the list. The oldest job has `number` 0."""
    row = select(browser.get("/c/one/jobs"), "#jobs tbody tr")[-1 - number]
    kind = text_of(row, "th").partition(" (")[0]
    return kind, text_of(row, ".chip"), text_of(row, ".job-details")


def buttons(page) -> list[str]:
    return texts(page, "#job .buttons .btn")


def test_job_is_undone_only_from_its_page(as_editor, prefix, page) -> None:
    before = values(prefix)
    apply(as_editor, page)
    jobs = as_editor.get("/c/one/jobs")
    assert Job.objects.get().result["title"] in text_of(jobs, "#jobs")
    assert "Changed 4 and deleted 1 key" in text_of(jobs, "#jobs")
    assert len(select(jobs, "#jobs a")) == 1
    apply(as_editor, follow(as_editor, follow(as_editor, jobs, "Restore (job"), "Undo"))
    assert values(prefix) == before


def test_job_links_to_its_undos_and_previews_what_is_left(as_editor, store, put, prefix) -> None:
    """Two undos write as many keys as the job has deleted, but both write the same key."""
    put("a b")
    job = apply(as_editor, ask(as_editor, "delete_keys", prefix=prefix))
    undos = []
    for _ in range(2):
        store.delete(prefix + b"a")
        preview = follow(as_editor, job, "Undo")
        result = apply(as_editor, preview, ticked=fields_of(preview)["ticked"][:1])
        undos.append(result.request["PATH_INFO"])
    job = as_editor.get(job.request["PATH_INFO"])
    assert [links(banner)[0] for banner in select(job, "[data-state=later-job]")] == undos
    assert row_of(as_editor)[1] == "Done"
    preview = follow(as_editor, job, "Undo")
    assert listed(preview, prefix) == ["b"]
    apply(as_editor, preview)
    assert "identical" in states(follow(as_editor, job, "Undo"))


def test_undo_after_a_redo_selects_every_key(as_editor, put, prefix) -> None:
    revision = put("changed created", b"old")
    apply(as_editor, ask(as_editor, "delete_keys", prefix=prefix + b"created"))
    put("changed deleted", b"new")
    before = values(prefix)
    preview = ask(as_editor, "restore_keys", prefix=prefix, revision=revision, deletes="on")
    job = apply(as_editor, preview)
    undo = apply(as_editor, follow(as_editor, job, "Undo"))
    apply(as_editor, follow(as_editor, undo, "Undo"))
    kind, _, details = row_of(as_editor, 3)
    assert kind == "Redo" and details.startswith("Redo: Restore")
    apply(as_editor, follow(as_editor, job, "Undo"))
    assert values(prefix) == before


@pytest.mark.parametrize("is_leased", [False, True])
@pytest.mark.parametrize("later", ["nothing", "value", "lease"])
def test_undo_warns_only_of_another_value_or_lease(
    as_editor, store, prefix, later: str, is_leased: bool
) -> None:
    lease = store.grant_lease(3600) if is_leased else 0
    store.put(prefix, b"old", lease)
    preview = upload(as_editor, json.dumps({"key": show(prefix), "value": "new"}).encode())
    job = apply(as_editor, press(as_editor, preview, "Include") if is_leased else preview)
    value = b"theirs" if later == "value" else b"new"
    store.put(prefix, value, store.grant_lease(3600) if later == "lease" else lease)
    assert ("changed" in states(follow(as_editor, job, "Undo"))) == (later != "nothing")


def test_undo_skips_a_key_rewritten_after_its_preview(as_editor, put, prefix, page) -> None:
    preview = follow(as_editor, apply(as_editor, page), "Undo")
    put("a", b"old")
    assert "has-conflicts" in states(apply(as_editor, preview))
    assert values(prefix)[b"a"] == b"old"


@pytest.mark.parametrize(
    ("second", "text"),
    [
        (interrupt, "Changed at least 2 keys"),
        (lose_response, "Changed at least 2 keys"),
        (refuse, "Changed 2 keys"),
    ],
)
def test_job_with_an_unconfirmed_write_says_at_least(
    as_editor, page, monkeypatch, second, text: str
) -> None:
    apply_with(as_editor, page, monkeypatch, second)
    assert row_of(as_editor)[2].endswith(text)


def test_undo_that_wrote_nothing_leaves_the_job_done(as_editor, put, prefix) -> None:
    put("a")
    result = apply(as_editor, ask(as_editor, "delete_keys", prefix=prefix))
    undo = follow(as_editor, result, "Undo")
    put("a", b"theirs")
    apply(as_editor, undo)
    assert [row_of(as_editor, n)[1] for n in (0, 1)] == ["Done", "Nothing changed"]


@pytest.mark.parametrize(("button", "state"), [("Resume", "Resumed"), ("Undo", "Stopped")])
def test_stopped_job_is_not_offered_again_after_it_was_resumed_or_undone(
    as_editor, page, monkeypatch, button: str, state: str
) -> None:
    apply_with(as_editor, page, monkeypatch, refuse)
    url = reverse("key_job", args=["one", Job.objects.get().pk])
    assert row_of(as_editor)[1] == "Stopped"
    later = apply(as_editor, follow(as_editor, as_editor.get(url), button))
    result = as_editor.get(url)
    assert (row_of(as_editor)[1], buttons(result)) == (state, ["Back to keys", "Undo…"])
    assert "not written" not in result.text
    assert links(select(result, "[data-state=later-job]")[0]) == [later.request["PATH_INFO"]]


def test_job_that_skipped_a_key_is_only_partly_done(as_editor, put, page) -> None:
    put("a", b"theirs")
    apply(as_editor, page)
    _, state, details = row_of(as_editor)
    assert state == "Partly done" and "Changed 3 and deleted 1 key" in details


def test_comparison_is_neither_listed_nor_shown_to_others(
    as_editor, as_admin, put, prefix, monkeypatch
) -> None:
    monkeypatch.setattr("console.pages.transfer.views_preview.REQUEST_KEYS_MAX", 0)
    put("a")
    assert effect(ask(as_editor, "delete_keys", prefix=prefix)) == "Delete 1 key"
    assert as_admin.get(reverse("key_job", args=["one", Job.objects.get().pk])).status_code == 404
    for route in ("jobs", "maintenance"):
        assert not select(as_admin.get(reverse(route, args=["one"])), "#jobs")


def test_moved_keys_lead_to_their_job_instead_of_a_restore(
    as_editor, as_viewer, store, put, prefix, monkeypatch
) -> None:
    def delete_between_batches(send):
        store.delete(prefix + b"old/theirs")
        return send()

    monkeypatch.setattr(batches, "OPS_MAX", 4)
    put("old/a old/b old/c old/d")
    preview = ask(as_editor, "move_keys", prefix=prefix + b"old/", target=prefix + b"new/")
    put("old/theirs")
    apply_with(as_editor, preview, monkeypatch, delete_between_batches)
    job_url = reverse("key_job", args=["one", Job.objects.get().pk])
    query = {"prefix": show(prefix + b"old/"), "show": "deleted"}
    deleted = as_editor.get(reverse("history", args=["one"]), query)
    assert states(deleted).count("moved") == 1 and "restorable" not in states(deleted)
    assert job_url in links(deleted)
    changes = as_editor.get(reverse("history", args=["one"]), query | {"show": "changes"})
    versions = as_editor.get(reverse("key_history", args=["one"]), {"key": show(prefix + b"old/a")})
    for page, count in (deleted, 4), (changes, 2), (versions, 1):
        assert [link["href"] for link in select(page, "[data-fact=move]")] == [job_url] * count
    last, theirs = (reverse("revision", args=["one", store.revision() - n]) for n in (0, 1))
    assert job_url in links(as_editor.get(last))
    assert "moved" not in states(as_editor.get(theirs))
    for_viewer = as_viewer.get(last)
    assert "moved" in states(for_viewer) and job_url not in links(for_viewer)


def test_pages_say_how_long_undo_is_available_and_why_it_has_ended(
    as_editor, page, monkeypatch
) -> None:
    assert "for a day" in text_of(page, "#method")
    result = apply(as_editor, page)
    until = localtime(Job.objects.get().started_at + timedelta(days=1))
    assert f"{until:%Y-%m-%d %H:%M}" in text_of(result, "[data-fact=kept-until]")
    Job.objects.update(started_at=now() - timedelta(hours=25))
    monkeypatch.setattr(plan, "PREVIEW_SECONDS", -1)
    plan.remove_old_plans()
    result = as_editor.get(result.request["PATH_INFO"])
    assert "expired" in states(result) and "Undo…" not in result.text
