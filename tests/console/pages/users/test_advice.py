"""The Access pages claim only what has happened, and their advice works when it is followed."""

from __future__ import annotations

import pytest
from django.test import Client as Browser

from console.domain.roles import Role
from console.models import AuditRow, Cluster
from tests.console.support.accounts import browser_of, make_account
from tests.console.support.html_forms import error_with_focus, form_with
from tests.console.support.pages import hidden, links, select, states, text_of, toast
from tests.console.support.users import get, put, url

pytestmark = pytest.mark.integration

PASSWORDS = {"password": "new password", "again": "new password"}
READ_REPORTS = (0, b"/report/", b"/report0")


@pytest.fixture
def console_admin(cluster: Cluster) -> Browser:
    """A console admin, on a connection that asks each person for their etcd user."""
    cluster.asks_sign_in = True
    cluster.save()
    return browser_of(make_account("root"))


def test_suggested_grant_keeps_the_access_that_the_role_has(admin, auth_admin, member) -> None:
    auth_admin.role("report", READ_REPORTS)
    auth_admin.user("amy", "report")
    auth_admin.enable()
    answer = admin.get(url("permissions", user="amy", verb="put", shape="prefix", key="/report/"))
    [link] = select(answer, "[data-state=nearest-missing] a")
    preview = admin.get(link["href"])
    assert "loses-right" not in states(preview)
    admin.post(url("grant_permission", name="report"), hidden(preview.text))
    assert put(member, "amy", b"/report/a") and get(member, "amy", b"/report/a")
    assert "loses-right" in states(admin.get(link["href"].replace("readwrite", "write")))


def test_password_of_a_certificate_only_user_is_not_reported_as_changed(admin, auth_admin) -> None:
    admin.post(url("new_user"), {"name": "amy", "signs_in": "nothing"})
    unchecked = admin.post(url("user_password", name="amy"), PASSWORDS, follow=True)
    assert "has no effect if" in toast(unchecked, "warning")
    auth_admin.enable()
    AuditRow.objects.all().delete()
    assert error_with_focus(admin.post(url("user_password", name="amy"), PASSWORDS)) == "password"
    assert not AuditRow.objects.exists()


def test_removing_root_is_not_offered_while_authentication_is_on(admin, auth_admin) -> None:
    auth_admin.enable()
    actions = [
        url("delete_user", name="root"),
        url("user_role", do="revoke", user="root", role="root"),
    ]
    assert not set(actions) & set(links(admin.get(url("etcd_user", name="root"))))
    for action in actions:
        assert admin.post(action).status_code == 409
    assert not AuditRow.objects.exists()


def test_team_form_promises_one_sign_in_only_for_a_new_etcd_user(console_admin, auth_admin) -> None:
    auth_admin.user("amy")
    auth_admin.enable()
    console_admin.post(url("etcd_sign_in"), {"user": "root", "password": "root's"})
    team = {"name": "pay", "key": "/pay/", "kind": "read", "people": "amy, bea"}
    preview = console_admin.get(url("team_access", **team))
    for page in (preview, console_admin.post(url("team_access"), hidden(preview.text))):
        assert text_of(page, "[data-state=asked-for-password] b") == "amy"
        assert "signs-in-once" not in states(page)


def test_widening_a_role_names_the_accounts_that_stay_viewers(
    console_admin, auth_admin, cluster
) -> None:
    auth_admin.role("report", READ_REPORTS)
    for name, role in (("amy", Role.VIEWER), ("bea", Role.EDITOR)):
        auth_admin.user(name, "report")
        make_account(name, cluster, role)
    auth_admin.enable()
    console_admin.post(url("etcd_sign_in"), {"user": "root", "password": "root's"})
    grant = {"name": "report", "kind": "readwrite", "shape": "prefix", "key": "/report/"}
    preview = console_admin.get(url("grant_permission", **grant))
    assert text_of(preview, "[data-state=still-viewers] b") == "amy"


@pytest.mark.parametrize("has_root", [False, True])
def test_admin_who_signed_in_before_authentication_was_on_is_not_rejected_afterwards(
    console_admin, auth_admin, has_root: bool
) -> None:
    if has_root:
        auth_admin.user("root")
    sign_in = console_admin.get(url("etcd_sign_in"))
    assert "auth-off" in states(sign_in)
    form_with(sign_in, "user").submit(console_admin, {"user": "anyone"})
    page = console_admin.post(url("enable_auth"), PASSWORDS | {"reason": "teams"}, follow=True)
    assert page.status_code == 200 and "auth-off" not in states(page)
    assert page.resolver_match.url_name == ("etcd_sign_in" if has_root else "users")
