"""Access for every role to every route in the URLconf.

A test fails for a route without a rule, a route missing from RULES, and a response that contradicts
the rule.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from http.cookies import SimpleCookie

import pytest
from django.db import transaction
from django.test import Client as Browser
from django.urls import reverse

from console.domain.roles import Role
from console.jobs import runner as work
from console.models import Account, AuditRow, Cluster
from console.web.access import Rule, Who
from tests.console.support.accounts import browser_of, make_account
from tests.console.support.routes import ROUTES, rule_of

pytestmark = pytest.mark.integration

# Written by hand on purpose: a rule that is loosened has to be loosened here too.
RULES: dict[str, tuple[Who | Role, bool]] = {
    "home": (Who.SIGNED_IN, False),
    "login": (Who.ANYONE, False),
    "sso_start": (Who.ANYONE, False),
    "sso_end": (Who.ANYONE, False),
    "logout": (Who.SIGNED_IN, False),
    "password": (Who.SIGNED_IN, False),
    "theme": (Who.ANYONE, False),
    "overview": (Role.VIEWER, False),
    "checklist": (Role.ADMIN, False),
    "sample_data": (Role.EDITOR, True),
    "remove_sample_data": (Role.EDITOR, True),
    "overview_live": (Role.VIEWER, False),
    "keys": (Role.VIEWER, False),
    "key_tree": (Role.VIEWER, False),
    "key_revisions": (Role.VIEWER, False),
    "key_search": (Role.VIEWER, False),
    "new_key": (Role.EDITOR, True),
    "check_value": (Role.EDITOR, False),
    "copy_keys": (Role.EDITOR, False),
    "key": (Role.VIEWER, False),
    "jobs": (Role.EDITOR, False),
    "favourite": (Role.VIEWER, False),
    "key_raw": (Role.VIEWER, False),
    "edit_key": (Role.EDITOR, True),
    "delete_key": (Role.EDITOR, True),
    "rename_key": (Role.EDITOR, True),
    "duplicate_key": (Role.EDITOR, True),
    "export_keys": (Role.VIEWER, False),
    "export_selected": (Role.VIEWER, False),
    "undo_put": (Role.EDITOR, True),
    "key_job": (Role.EDITOR, False),
    "key_job_live": (Role.EDITOR, False),
    "stop_key_job": (Role.EDITOR, False),
    "resume_key_job": (Role.EDITOR, False),
    "undo_key_job": (Role.EDITOR, False),
    "import_keys": (Role.EDITOR, False),
    "import_keys_piece": (Role.EDITOR, False),
    "move_keys": (Role.EDITOR, False),
    "delete_keys": (Role.EDITOR, False),
    "restore_keys": (Role.EDITOR, False),
    "restore_previous": (Role.EDITOR, False),
    "select_keys": (Role.EDITOR, False),
    "preview": (Role.EDITOR, True),
    "key_history": (Role.VIEWER, False),
    "restore_key": (Role.EDITOR, True),
    "history": (Role.VIEWER, False),
    "revision": (Role.VIEWER, False),
    "guides": (Who.SIGNED_IN, False),
    "guide": (Who.SIGNED_IN, False),
    "palette": (Who.SIGNED_IN, False),
    "palette_keys": (Role.VIEWER, False),
    "palette_search": (Role.VIEWER, False),
    "watch": (Role.VIEWER, False),
    "leases": (Role.VIEWER, False),
    "grant_lease": (Role.EDITOR, True),
    "lease": (Role.VIEWER, False),
    "locks": (Role.VIEWER, False),
    "keep_alive": (Role.EDITOR, True),
    "revoke_lease": (Role.EDITOR, True),
    "over_time": (Role.VIEWER, False),
    "over_time_live": (Role.VIEWER, False),
    "recovery": (Role.VIEWER, False),
    "busiest_keys": (Role.OPERATOR, False),
    "clients": (Role.OPERATOR, False),
    "end_client": (Role.OPERATOR, True),
    "member": (Role.VIEWER, False),
    "start_member": (Role.VIEWER, False),
    "replace_member": (Role.OPERATOR, False),
    "add_member": (Role.OPERATOR, True),
    "promote_member": (Role.OPERATOR, True),
    "update_member": (Role.OPERATOR, True),
    "remove_member": (Role.OPERATOR, True),
    "move_leader": (Role.OPERATOR, True),
    "maintenance": (Role.OPERATOR, False),
    "maintenance_live": (Role.OPERATOR, False),
    "free_space": (Role.OPERATOR, True),
    "disarm": (Role.OPERATOR, True),
    "hashes": (Role.OPERATOR, False),
    "compare_key": (Role.OPERATOR, False),
    "sizes": (Role.OPERATOR, False),
    "snapshots": (Role.OPERATOR, False),
    "snapshots_live": (Role.OPERATOR, False),
    "snapshot_list": (Role.OPERATOR, False),
    "save_snapshot": (Role.OPERATOR, False),
    "backup_settings": (Role.OPERATOR, False),
    "new_snapshot_directory": (Role.OPERATOR, False),
    "download_snapshot": (Role.OPERATOR, False),
    "download_saved": (Role.OPERATOR, False),
    "browse_snapshot": (Role.OPERATOR, False),
    "upload_snapshot_piece": (Role.OPERATOR, False),
    "upload_snapshot": (Role.OPERATOR, False),
    "remove_backup": (Role.OPERATOR, False),
    "backup_history": (Role.OPERATOR, False),
    "backup_revision": (Role.OPERATOR, False),
    "backup_restore": (Role.OPERATOR, False),
    "snapshot_key": (Role.OPERATOR, True),
    "job": (Role.OPERATOR, False),
    "job_live": (Role.OPERATOR, False),
    "abort_job": (Role.OPERATOR, False),
    "users": (Role.OPERATOR, False),
    "new_user": (Role.ADMIN, True),
    "etcd_user": (Role.OPERATOR, False),
    "delete_user": (Role.ADMIN, True),
    "user_password": (Role.ADMIN, True),
    "user_role": (Role.ADMIN, True),
    "roles": (Role.OPERATOR, False),
    "team_access": (Role.ADMIN, True),
    "new_role": (Role.ADMIN, True),
    "etcd_role": (Role.OPERATOR, False),
    "delete_role": (Role.ADMIN, True),
    "grant_permission": (Role.ADMIN, True),
    "revoke_permission": (Role.ADMIN, True),
    "permissions": (Role.OPERATOR, False),
    "access": (Role.VIEWER, False),
    "try_passwords": (Role.ADMIN, True),
    "scan_progress": (Role.OPERATOR, False),
    "own_access": (Role.VIEWER, False),
    "key_access": (Role.VIEWER, False),
    "enable_auth": (Role.ADMIN, True),
    "disable_auth": (Role.ADMIN, True),
    "etcd_sign_in": (Role.VIEWER, False),
    "etcd_sign_out": (Role.VIEWER, False),
    "audit": (Who.CONSOLE_ADMIN, False),
    "audit_export": (Who.CONSOLE_ADMIN, False),
    "clusters": (Who.SIGNED_IN, False),
    "clusters_live": (Who.SIGNED_IN, False),
    "new_cluster": (Who.CONSOLE_ADMIN, False),
    "edit_cluster": (Who.CONSOLE_ADMIN, False),
    "remove_cluster": (Who.CONSOLE_ADMIN, False),
    "alerts": (Who.SIGNED_IN, False),
    "cluster_alerts": (Role.VIEWER, False),
    "silence": (Who.SIGNED_IN, False),
    "end_silence": (Who.SIGNED_IN, False),
    "deliveries": (Who.CONSOLE_ADMIN, False),
    "recipients": (Who.CONSOLE_ADMIN, False),
    "test_recipient": (Who.CONSOLE_ADMIN, False),
    "remove_recipient": (Who.CONSOLE_ADMIN, False),
    "accounts": (Who.CONSOLE_ADMIN, False),
    "new_account": (Who.CONSOLE_ADMIN, False),
    "account": (Who.CONSOLE_ADMIN, False),
    "rename_account": (Who.CONSOLE_ADMIN, False),
    "link_account": (Who.CONSOLE_ADMIN, False),
    "delete_account": (Who.CONSOLE_ADMIN, False),
    "reset_password": (Who.CONSOLE_ADMIN, False),
}


@pytest.fixture(autouse=True)
def no_job_threads(monkeypatch) -> None:
    """Create jobs without running them; these tests only check access."""
    monkeypatch.setattr(work, "launch", lambda job: None)


PEOPLE = ["anonymous", "no role", *(role.label for role in Role), "root"]
ROUTE_STRIDE = 12
"""One test opens every twelfth route."""


@pytest.mark.parametrize("name", ROUTES)
def test_every_route_declares_the_expected_access_rule(name: str) -> None:
    assert hasattr(ROUTES[name].callback, "access_rule"), f"{name} has no access rule"
    rule = rule_of(name)
    assert (rule.who, rule.writes) == RULES[name]


@pytest.mark.parametrize("name", ROUTES)
def test_only_views_that_may_write_annotate_their_request_as_write_request(name: str) -> None:
    # mypy then rejects a write in any other view.
    annotation = ROUTES[name].callback.__annotations__["request"]
    assert (annotation == "WriteRequest") == rule_of(name).writes


def test_access_rule_table_lists_no_removed_routes() -> None:
    assert RULES.keys() == ROUTES.keys()


@pytest.fixture
def accounts(cluster: Cluster) -> dict[str, Account | None]:
    roles = {role.label: make_account(role.label, cluster, role) for role in Role}
    without_role = Account(username="nobody")
    without_role.save()
    return {"anonymous": None, "no role": without_role, "root": make_account("root"), **roles}


def may(who: str, rule: Rule) -> bool:
    if rule.who is Who.ANYONE or who == "root":
        return True
    if who == "anonymous":
        return False
    if rule.who is Who.SIGNED_IN:
        return True
    if rule.who is Who.CONSOLE_ADMIN or who == "no role":
        return False
    return Role[who.upper()] >= rule.who


def address(name: str, cluster: Cluster, account: Account) -> str:
    """A URL of the route; key pages are about a key that does not exist."""
    if name in {"edit_cluster", "remove_cluster"}:
        return reverse(name, args=[cluster.slug])
    if name in {"account", "reset_password", "rename_account", "link_account", "delete_account"}:
        return reverse(name, args=[account.pk])
    if name == "guide":
        return reverse(name, args=["recovery"])
    if name in {"preview", "select_keys"}:
        return reverse(name, args=[cluster.slug, "0-none"])
    if name == "revision":
        return reverse(name, args=[cluster.slug, 2])
    if name in {"lease", "keep_alive", "revoke_lease"}:
        return reverse(name, args=[cluster.slug, "7abc"])
    if name in {"job", "job_live", "abort_job", "download_saved"} or "key_job" in name:
        return reverse(name, args=[cluster.slug, 1])
    if isinstance(rule_of(name).who, Role):
        return reverse(name, args=[cluster.slug]) + "?key=/t/access-table"
    return reverse(name)


@contextmanager
def rolled_back(browser: Browser) -> Iterator[None]:
    """Restore the database and the browser's cookies afterwards."""
    cookies = {name: cookie.value for name, cookie in browser.cookies.items()}
    with transaction.atomic():
        yield
        transaction.set_rollback(True)
    browser.cookies = SimpleCookie(cookies)


def problem(rule: Rule, who: str, status: int, location: str) -> str:
    """What is wrong with the response, if anything."""
    to_login = status == 302 and location.startswith("/login?")
    if may(who, rule):
        return "refused" if status == 403 or to_login else ""
    if who == "anonymous":
        return "" if to_login else f"{status} instead of the sign-in"
    wanted = 404 if who == "no role" and isinstance(rule.who, Role) else 403
    return "" if status == wanted else f"{status} instead of {wanted}"


@pytest.mark.parametrize("first", range(ROUTE_STRIDE))
@pytest.mark.parametrize("who", PEOPLE)
def test_each_role_can_open_exactly_the_routes_that_the_access_rules_allow_it(
    who: str, first: int, cluster: Cluster, accounts
) -> None:
    # An account without a role doesn't even learn that the cluster exists.
    browser = browser_of(accounts[who])
    problems = []
    for name in list(ROUTES)[first::ROUTE_STRIDE]:
        rule, url = rule_of(name), address(name, cluster, accounts["viewer"])
        with rolled_back(browser):
            for method in rule.methods:  # methods that change the session come last
                answer = browser.generic(method, url)
                text = problem(rule, who, answer.status_code, answer.headers.get("Location", ""))
                if text:
                    problems.append(f"{method} {name}: {text}")
    assert problems == []


@pytest.mark.parametrize("name", [name for name, (_, writes) in RULES.items() if writes])
def test_read_only_connection_rejects_every_write(name: str, cluster: Cluster, accounts) -> None:
    cluster.is_read_only = True
    cluster.save()
    url = address(name, cluster, accounts["viewer"])
    answer = browser_of(accounts["root"]).post(url)
    assert answer.status_code == 403
    assert "read-only" in answer.text


def test_undeclared_http_methods_are_refused(cluster: Cluster, accounts) -> None:
    browser = browser_of(accounts["root"])
    for name in ROUTES:
        url = address(name, cluster, accounts["viewer"])
        for method in {"GET", "POST", "PUT", "PATCH", "DELETE"} - set(rule_of(name).methods):
            assert browser.generic(method, url).status_code == 405, (name, method)


def test_view_without_an_access_rule_is_refused(rf) -> None:
    from django.core.exceptions import ImproperlyConfigured

    from console.web.middleware import AccessMiddleware

    middleware = AccessMiddleware(lambda request: None)
    with pytest.raises(ImproperlyConfigured, match="no access rule"):
        middleware.process_view(rf.get("/"), lambda request: None, (), {})


def test_revoked_role_takes_effect_at_once(as_editor, cluster: Cluster) -> None:
    assert as_editor.get(reverse("keys", args=[cluster.slug])).status_code == 200
    Account.objects.filter(username="eddie").update(is_active=False)
    assert as_editor.get(reverse("keys", args=[cluster.slug])).status_code == 302


def test_initial_password_has_to_be_changed(as_editor, cluster: Cluster) -> None:
    Account.objects.filter(username="eddie").update(must_change_password=True)
    answer = as_editor.get(reverse("keys", args=[cluster.slug]))
    assert answer.headers["Location"] == reverse("password")


def test_refused_request_is_audited_and_logs_no_traceback(as_editor, caplog) -> None:
    assert as_editor.post("/c/one/users/new").status_code == 403
    row = AuditRow.objects.get()
    assert (row.account_name, row.address, row.cluster_name) == ("eddie", "127.0.0.1", "one")
    assert (row.target, row.outcome) == ("POST /c/one/users/new", "refused")
    assert "requires the admin role" in row.detail
    assert "Traceback" not in caplog.text


def test_page_that_polls_a_cluster_without_a_role_is_audited_once(accounts) -> None:
    browser = browser_of(accounts["no role"])
    for _ in range(2):
        assert browser.get(reverse("overview_live", args=["one"])).status_code == 404
    assert AuditRow.objects.get().account_name == "nobody"
