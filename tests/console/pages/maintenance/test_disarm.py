"""Disarming alarms (spec/maintenance.md §2)."""

from __future__ import annotations

import pytest
from django.urls import reverse

from console.domain.maintenance.preflight import MEANINGS
from console.domain.roles import Role
from console.models import AuditRow
from kvserver.proto import rpc_pb2
from tests.console.support.accounts import browser_of, make_account
from tests.console.support.health import clear_sampler_cache
from tests.console.support.pages import counts, errors, states, text_of
from tests.console.support.store import Store

pytestmark = [pytest.mark.integration, pytest.mark.also_on_etcd]


@pytest.fixture
def as_operator(cluster):
    clear_sampler_cache()
    return browser_of(make_account("olga", cluster, Role.OPERATOR))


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
    assert "GiB" in text_of(plan, ".says") and counts(plan) == {"other-alarms": 1}
    form = {"kind": "NOSPACE", "member": "4d", "step": "start"}
    assert as_operator.post(disarm, form).status_code == 302
    assert [a.memberID for a in alarm(store, rpc_pb2.AlarmRequest.GET, 0)] == [78]
    row = AuditRow.objects.get()
    assert (row.action, row.outcome) == ("disarm alarm", "done")
    assert row.command.endswith(" alarm disarm")
    assert as_operator.post(disarm, form).url == "/c/one/maintenance"


def test_alarm_that_would_be_raised_again_is_disarmed_only_with_an_override(
    as_operator, store, nospace_alarms, monkeypatch
):
    from console.domain.maintenance.preflight import Check
    from console.pages.maintenance import views_alarms

    full = [
        Check("m0", "danger", "2048.0 MiB of 2048.0 MiB, 100 %: the alarm would be raised again")
    ]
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
def test_disarming_an_inactive_alarm_leads_back(as_operator, member: str) -> None:
    form = {"kind": "NOSPACE", "member": member}
    assert as_operator.get(reverse("disarm", args=["one"]), form).url == "/c/one/maintenance"
