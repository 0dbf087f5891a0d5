"""Compaction with its preview, and disarming alarms (spec/kv.md §9, spec/maintenance.md §2)."""

from __future__ import annotations

import pytest
from django.urls import reverse

from console.domain.maintenance.preflight import MEANINGS
from console.domain.roles import Role
from console.models import AuditRow
from kvserver.proto import rpc_pb2
from tests.console.support.accounts import browser_of, make_account
from tests.console.support.health import clear_sampler_cache
from tests.console.support.pages import counts, errors, fact, plain, states, text_of
from tests.console.support.store import Store

pytestmark = pytest.mark.also_on_etcd


@pytest.fixture
def as_operator(cluster):
    clear_sampler_cache()
    return browser_of(make_account("olga", cluster, Role.OPERATOR))


@pytest.fixture
def url(cluster) -> str:
    return reverse("compact", args=[cluster.slug])


def test_compaction_preview_shows_freed_space_and_lost_revisions(as_operator, store, prefix, url):
    store.compact(store.revision())
    kept, gone = prefix + b"kept", prefix + b"gone"
    for i in range(5):
        store.put(kept, b"%d" % i * 100)
    store.put(gone, b"x" * 2000)
    revision = store.delete(gone)
    store.put(kept, b"after")
    before = store.raft_index()
    page = as_operator.get(f"{url}?revision={revision}")
    text = plain(page.text)
    assert fact(page, "versions") == "5"  # four versions of `kept`, one of `gone`
    assert (fact(page, "tombstones"), fact(page, "lost-keys")) == ("1", "1")
    assert gone.decode() in text and "2.0 KiB" in text
    assert fact(page, "kept-revisions") == "1"
    assert store.raft_index() == before  # opening a page writes nothing
    assert not AuditRow.objects.exists()


def test_compaction_uses_the_previewed_revision(as_operator, store, prefix, url, server) -> None:
    old = store.put(prefix, b"1")
    revision = store.put(prefix, b"2")
    assert as_operator.post(url, {"step": "start", "revision": revision}).status_code == 302
    row = AuditRow.objects.get()
    assert (row.action, row.outcome, row.revision_after) == ("compact", "done", revision)
    assert row.command == f"etcdctl --endpoints={server.client_url} compaction {revision}"
    refused = as_operator.post(url, {"step": "start", "revision": old})
    assert refused.status_code == 422
    assert AuditRow.objects.count() == 1
    assert store.get(prefix).value == b"2"


def test_physical_compaction_is_requested_and_shown(as_operator, store, prefix, url) -> None:
    store.put(prefix, b"1")
    revision = store.put(prefix, b"2")
    page = as_operator.get(f"{url}?revision={revision}&physical=on").text
    assert "compaction --physical" in page
    as_operator.post(url, {"step": "start", "revision": revision, "physical": "on"})
    assert AuditRow.objects.get().command.endswith(f" compaction --physical {revision}")


def test_already_compacted_revision_shows_the_servers_error(
    as_operator, store, prefix, url, monkeypatch
):
    """Another client compacts between the preview and the confirmation."""
    from console.cluster_api import Reader

    store.put(prefix, b"1")
    revision = store.put(prefix, b"2")
    store.compact(revision)
    monkeypatch.setattr(Reader, "compacted", lambda self, keys, newest: revision - 2)
    response = as_operator.post(url, {"step": "start", "revision": revision})
    assert response.status_code == 410
    assert AuditRow.objects.get().outcome == "refused"
    assert "required revision has been compacted" in AuditRow.objects.get().detail


@pytest.mark.parametrize("text", ["0", "-1", "many", "²", "9" * 30])
def test_compaction_at_a_revision_outside_the_history_is_rejected(as_operator, store, url, text):
    newest = store.put(b"/t/window", b"x")
    response = as_operator.get(url, {"revision": text})
    status, reason = (422, f"to {newest}.") if text.isdecimal() else (400, "is not a time")
    assert response.status_code == status and reason in response.text
    assert as_operator.post(url, {"step": "start", "revision": text}).status_code == 422
    assert as_operator.post(url, {"step": "start", "revision": ""}).status_code == 422
    assert not AuditRow.objects.exists()


def test_compaction_requires_typing_the_name_of_a_production_cluster(
    as_operator, cluster, store, prefix, url
) -> None:
    cluster.environment = "production"
    cluster.save()
    revision = store.put(prefix, b"2")
    form = {"step": "start", "revision": revision, "confirm": "two"}
    response = as_operator.post(url, form)
    assert response.status_code == 422
    assert "Nothing was changed" in response.text
    assert not AuditRow.objects.exists()
    assert as_operator.post(url, form | {"confirm": "one"}).status_code == 302


def test_compaction_page_says_when_there_is_nothing_to_compact(as_operator, store, url) -> None:
    revision = store.put(b"/t/last", b"x")
    store.compact(revision)
    text = plain(as_operator.get(url).text)
    assert "Nothing to compact" in text
    assert "Compact cluster" not in text


def test_compaction_preview_that_times_out_is_marked_as_partial(
    as_operator, store, prefix, url, monkeypatch
):
    from console.pages.maintenance import views_compact

    monkeypatch.setattr(views_compact, "PREVIEW_SECONDS", 0.0)
    store.put(prefix, b"1")
    revision = store.put(prefix, b"2")
    page = as_operator.get(f"{url}?revision={revision}").text
    assert "partly-scanned" in states(page)
    assert "preview=long" in page
    assert "scanned" in states(as_operator.get(f"{url}?revision={revision}&preview=long"))


def alarm(store: Store, action: int, member: int, kind: int = rpc_pb2.NOSPACE) -> list:
    request = rpc_pb2.AlarmRequest(action=action, memberID=member, alarm=kind)
    return list(store.client.write(lambda s: s.maintenance.Alarm, request, 5).alarms)


@pytest.fixture
def nospace_alarms(store):
    """Raise NOSPACE alarms for two members, and clear them after the test."""
    for member in (77, 78):
        alarm(store, rpc_pb2.AlarmRequest.ACTIVATE, member)
    yield
    for member in (77, 78):
        alarm(store, rpc_pb2.AlarmRequest.DEACTIVATE, member)


def test_disarming_one_alarm_leaves_the_other_active(as_operator, store, nospace_alarms) -> None:
    page = as_operator.get("/c/one/maintenance").text
    assert "kind=NOSPACE&amp;member=4d" in page
    assert MEANINGS["NOSPACE"] in text_of(page, ".alarms")
    disarm = reverse("disarm", args=["one"])
    plan = as_operator.get(disarm, {"kind": "NOSPACE", "member": "4d"})
    assert "MiB" in text_of(plan, ".says") and counts(plan) == {"other-alarms": 1}
    form = {"kind": "NOSPACE", "member": "4d", "step": "start"}
    assert as_operator.post(disarm, form).status_code == 302
    assert [a.memberID for a in alarm(store, rpc_pb2.AlarmRequest.GET, 0)] == [78]
    row = AuditRow.objects.get()
    assert (row.action, row.outcome) == ("disarm alarm", "done")
    assert row.command.endswith(" alarm disarm")
    assert as_operator.post(disarm, form).status_code == 400


def test_alarm_that_would_be_raised_again_is_disarmed_only_with_an_override(
    as_operator, store, nospace_alarms, monkeypatch
):
    from console.domain.maintenance.preflight import Check
    from console.pages.maintenance import views_alarms

    full = [Check("m0", "danger", "2048.0 MiB of 2048.0 MiB, 100 %: it would be raised again")]
    monkeypatch.setattr(views_alarms, "space_checks", lambda health: full)
    disarm = reverse("disarm", args=["one"])
    form = {"kind": "NOSPACE", "member": "4e", "step": "start"}
    response = as_operator.post(disarm, form)
    assert response.status_code == 422
    assert errors(response) == {"anyway"}
    assert len(alarm(store, rpc_pb2.AlarmRequest.GET, 0)) == 2
    assert as_operator.post(disarm, form | {"anyway": "on"}).status_code == 302
    assert "100 %" in AuditRow.objects.get().detail


def test_corrupt_alarm_is_disarmed_after_a_hash_check(as_operator, store) -> None:
    alarm(store, rpc_pb2.AlarmRequest.ACTIVATE, 77, rpc_pb2.CORRUPT)
    try:
        disarm = reverse("disarm", args=["one"])
        form = {"kind": "CORRUPT", "member": "4d"}
        assert states(as_operator.get(disarm, form)) == ["ok"]
        assert as_operator.post(disarm, form | {"step": "start"}).status_code == 302
        assert alarm(store, rpc_pb2.AlarmRequest.GET, 0) == []
    finally:
        alarm(store, rpc_pb2.AlarmRequest.DEACTIVATE, 77, rpc_pb2.CORRUPT)


@pytest.mark.parametrize("member", ["", "4f", "<script>"])
def test_disarming_an_inactive_alarm_is_rejected(as_operator, member: str) -> None:
    form = {"kind": "NOSPACE", "member": member}
    assert as_operator.get(reverse("disarm", args=["one"]), form).status_code == 400
