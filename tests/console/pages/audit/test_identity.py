"""The audit log's filter identifies accounts and connections by ID, whatever their names."""

from __future__ import annotations

import json
from importlib import import_module

import pytest
from django.apps import apps
from django.test import Client as Browser
from django.urls import reverse

from console.domain.roles import Role
from console.models import Account, AuditRow, Cluster
from tests.console.support.accounts import browser_of, make_account
from tests.console.support.html_forms import form_with
from tests.console.support.pages import select, streamed, texts

pytestmark = pytest.mark.integration


@pytest.fixture
def as_root(db) -> Browser:
    return browser_of(make_account("root"))


def choices(browser: Browser, kind: str) -> dict[str, str]:
    """The filter's menu of accounts or clusters, by label."""
    options = select(browser.get(reverse("audit")), f"#{kind} option")[1:]
    return {option.text: option["value"] for option in options}


def found(browser: Browser, **query: str) -> list[str]:
    """The actions that a filter finds, oldest first. The page and the export must agree."""
    lines = streamed(browser.get(reverse("audit_export"), query)).splitlines()
    rows = [json.loads(line) for line in lines]
    shown = texts(browser.get(reverse("audit"), query), ".what .mono")
    assert shown == [row["target"] for row in rows]
    return [row["action"] for row in reversed(rows)]


def add_connection(browser: Browser, name: str) -> None:
    form = form_with(browser.get(reverse("new_cluster")), "name")
    assert form.submit(browser, {"name": name, "endpoints": "127.0.0.1:1"}).status_code == 302


def sign_out(account: Account) -> None:
    browser_of(account).post(reverse("logout"))


def test_connection_keeps_its_rows_when_it_is_renamed_and_removed(as_root) -> None:
    add_connection(as_root, "eu prod")
    chosen = choices(as_root, "cluster")["eu prod"]
    form = form_with(as_root.get(reverse("edit_cluster", args=["eu-prod"])), "name")
    form.submit(as_root, {"name": "Europa"})
    assert choices(as_root, "cluster") == {"Europa": chosen}
    assert found(as_root, cluster=chosen) == ["add connection", "change connection"]

    as_root.post(reverse("remove_cluster", args=["eu-prod"]))
    add_connection(as_root, "Europa")
    menu = choices(as_root, "cluster")
    assert menu["Europa (removed)"] == chosen
    expected = ["add connection", "change connection", "remove connection"]
    assert found(as_root, cluster=chosen) == expected
    assert found(as_root, cluster=menu["Europa"]) == ["add connection"]


def test_account_keeps_its_rows_when_it_is_renamed_and_deleted(as_root) -> None:
    account = make_account("operator")
    sign_out(account)
    chosen = choices(as_root, "account")["operator"]
    as_root.post(reverse("rename_account", args=[account.pk]), {"username": "olga"})
    assert choices(as_root, "account")["olga"] == chosen
    sign_out(account)
    assert found(as_root, account=chosen) == ["sign out"] * 2

    as_root.post(reverse("delete_account", args=[account.pk]))
    # A database can reuse a primary key, for example after its rows were copied to another one.
    Account(pk=account.pk, username="olga").save()
    sign_out(Account.objects.get(username="olga"))
    menu = choices(as_root, "account")
    assert menu["olga (removed)"] == chosen
    assert found(as_root, account=chosen) == ["sign out"] * 2
    assert found(as_root, account=menu["olga"]) == ["sign out"]


def test_filter_by_account_finds_its_refused_sign_ins_even_after_a_rename(as_root) -> None:
    account = make_account("viewer")
    for name in ("viewer", "unknown"):
        Browser().post(reverse("login"), {"username": name, "password": "wrong"})
    as_root.post(reverse("rename_account", args=[account.pk]), {"username": "vera"})
    menu = choices(as_root, "account")
    assert menu.keys() == {"root", "vera"}
    assert found(as_root, account=menu["vera"], outcome="refused") == ["sign in"]


def test_scheduled_action_does_not_count_for_the_account_that_scheduled_it(as_root) -> None:
    row = AuditRow.objects.create(account=Account.objects.get(), account_name="root", action="save")
    row.account_name = "schedule"
    row.save()
    assert choices(as_root, "account") == {"schedule": "schedule"}
    assert found(as_root, account="schedule") == ["save"]


def test_migration_identifies_the_rows_of_earlier_releases(as_root) -> None:
    olga = make_account("olga")
    west = Cluster.objects.create(slug="west", name="west", endpoints="http://127.0.0.1:1")
    AuditRow.objects.bulk_create(
        [
            AuditRow(action="1", account_name="olga", cluster_name="west"),  # both were removed
            AuditRow(action="2", account=olga, account_name="op", cluster=west, cluster_name="w"),
            AuditRow(action="3", account=olga, account_name="olga"),
            AuditRow(action="4", account=olga, account_name="schedule"),
        ]
    )
    Account.objects.update(uid="")
    import_module("console.migrations.0006_audit_ids").fill_ids(apps, None)
    for kind, expected in (
        ("account", {"olga (removed)": ["1"], "olga": ["2", "3"], "schedule": ["4"]}),
        ("cluster", {"west (removed)": ["1"], "west": ["2"]}),
    ):
        menu = choices(as_root, kind)
        assert {label: found(as_root, **{kind: menu[label]}) for label in menu} == expected
    assert len(set(Account.objects.values_list("uid"))) == 2


def test_removing_a_connection_records_each_lost_role(as_root) -> None:
    add_connection(as_root, "east")
    make_account("ada", Cluster.objects.get(), Role.EDITOR)
    as_root.post(reverse("remove_cluster", args=["east"]))
    row = AuditRow.objects.get(action="change account role")
    assert (row.target, row.detail) == ("ada", "east: editor → no role")
