"""A form that saves several settings doesn't undo a change that was made after it was opened."""

from __future__ import annotations

from datetime import timedelta
from typing import NamedTuple

import pytest
from django.test import Client as Browser
from django.urls import reverse
from django.utils.timezone import now

from console.models import AuditRow, Cluster, ContinuousBackup, SnapshotSchedule
from tests.console.support.accounts import make_account
from tests.console.support.pages import Page, errors, select, text_of

pytestmark = pytest.mark.integration


class Case(NamedTuple):
    """The form on `page` that is posted to `action`. One person selects `checkbox`, and another
    person enters `other_change`."""

    page: str
    action: str
    checkbox: str
    other_change: dict[str, str]


@pytest.fixture(params=["connection", "schedule", "continuous", "account"])
def case(request, cluster: Cluster, settings, tmp_path) -> Case:
    settings.SNAPSHOT_DIR = tmp_path
    connection = reverse("edit_cluster", args=["one"])
    backups = reverse("snapshots", args=["one"])
    save = reverse("backup_settings", args=["one"])
    account = reverse("account", args=[make_account("ada", cluster).pk])
    return {
        "connection": Case(connection, connection, "asks_sign_in", {"name": "renamed"}),
        "schedule": Case(backups, save, "is_on", {"keep_count": "3"}),
        "continuous": Case(backups, save, "is_continuous", {"days": "3"}),
        "account": Case(account, account, "is_admin", {f"role-{cluster.pk}": "3"}),
    }[request.param]


def values(page: Page, case: Case) -> dict[str, str]:
    """The values that a browser would post from the form."""
    [form] = select(page, f"form:has([name={case.checkbox}])")
    chosen = select(form, "input:not([type=checkbox], [type=radio]), input[checked]")
    posted = {
        field["name"]: field.get("value", "on" * field.has_attr("checked")) for field in chosen
    }
    posted |= {field["name"]: field.text.strip() for field in select(form, "textarea")}
    posted |= {option.parent["name"]: option["value"] for option in select(form, "[selected]")}
    return posted


def test_browser_does_not_restore_old_values_into_a_current_form(as_admin: Browser, case) -> None:
    [form] = select(as_admin.get(case.page), f"form:has([name={case.checkbox}])")
    assert form.get("autocomplete") == "off"


def test_outdated_form_is_refused_and_shows_the_current_settings(as_admin: Browser, case) -> None:
    opened = values(as_admin.get(case.page), case)
    assert as_admin.post(case.action, opened | {case.checkbox: "on"}).status_code == 302
    for _ in range(2):
        refused = as_admin.post(case.action, opened | case.other_change)
        assert refused.status_code == 422
        assert "Nothing was saved" in text_of(refused, "#form-error")
    assert AuditRow.objects.count() == 1
    current = values(refused, case)
    assert as_admin.post(case.action, current | case.other_change).status_code == 302
    stored = values(as_admin.get(case.page), case)
    assert case.checkbox in stored and case.other_change.items() <= stored.items()


def test_form_that_was_shown_again_for_a_typo_is_still_checked(as_admin: Browser, case) -> None:
    opened = values(as_admin.get(case.page), case)
    invalid = as_admin.post(case.action, opened | dict.fromkeys(case.other_change, "9" * 99))
    assert invalid.status_code == 422
    as_admin.post(case.action, opened | {case.checkbox: "on"})
    refused = as_admin.post(case.action, values(invalid, case) | case.other_change)
    assert errors(refused) == {"form"}


def test_background_activity_does_not_outdate_a_form(as_admin: Browser, cluster, case) -> None:
    SnapshotSchedule.objects.create(cluster=cluster)
    ContinuousBackup.objects.create(cluster=cluster)
    opened = values(as_admin.get(case.page), case)
    later = now() + timedelta(hours=1)
    SnapshotSchedule.objects.update(next_at=later, changed_at=later)
    ContinuousBackup.objects.update(error="the disk is full", changed_at=later)
    as_admin.get(reverse("keys", args=["one"]))
    as_admin.get(reverse("keys", args=["one"]))  # stores the ID that the cluster has reported
    assert as_admin.post(case.action, opened | case.other_change).status_code == 302


def test_outdated_connection_form_can_still_be_tested(as_admin: Browser, cluster) -> None:
    url = reverse("edit_cluster", args=["one"])
    opened = values(as_admin.get(url), Case(url, url, "is_read_only", {}))
    Cluster.objects.update(is_read_only=True)
    tested = as_admin.post(url, opened | {"test": "1"})
    assert tested.status_code == 200 and select(tested, "#probe *")
    assert select(tested, "[name=shown]")[0]["value"] == opened["shown"]
