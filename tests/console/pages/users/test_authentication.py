"""Enabling and disabling authentication (spec/auth.md §3 "Preconditions of AuthEnable"),
connections without the root role, and sign-in with personal etcd users."""

from __future__ import annotations

import pytest
from django.contrib.sessions.models import Session
from django.test import Client as Browser
from django.urls import reverse

from console import encryption as secrets
from console.cluster_api import Reader, auth
from console.cluster_api.client_pool import clients
from console.cluster_api.personal_credentials import recall
from console.domain.roles import Role
from console.jobs.maintenance.free_space import space_steps
from console.jobs.runner import execute
from console.jobs.worker import create_for
from console.models import Account, AuditRow, Cluster, Job, PersonalCredentials
from console.web.live import CLOSE_SIGN_IN, admit
from kvserver.proto import rpc_pb2
from tests.console.support.accounts import browser_of, make_account
from tests.console.support.pages import (
    errors,
    fact,
    links,
    plain,
    select,
    states,
    texts,
    toast,
)
from tests.console.support.store import CALL_SECONDS_MAX
from tests.console.support.users import access_of, as_user, last_row, put, url
from tests.support.access.clusters import AuthAdmin
from tests.support.members.servers import ServerProcess

pytestmark = pytest.mark.integration

REASON = {"reason": "the auditors come on Monday"}


def with_root(auth_admin: AuthAdmin, password: str = "root's") -> None:
    auth_admin.user("root", "root", password=password)


def test_connection_works_after_authentication_is_enabled(
    admin: Browser,
    auth_admin: AuthAdmin,
    member: ServerProcess,
    cluster: Cluster,
) -> None:
    with_root(auth_admin, "pw")
    auth_admin.role("app", (2, b"/app/", b"/app0"))
    auth_admin.user("amy", "app")
    auth_admin.user("idle")
    shown = admin.get(url("enable_auth"))
    assert not select(shown, "input[type=password]")
    assert texts(shown, "[data-state=keeps-all] b") == ["root", "keydeck-console"]
    assert texts(shown, "[data-state=keeps-some] b") == ["amy"]
    assert texts(shown, "[data-state=keeps-nothing] b") == ["idle"]
    assert not auth.is_enabled(Reader(cluster))
    response = admin.post(url("enable_auth"), REASON, follow=True)
    assert "auth-on" in states(response)
    assert auth.is_enabled(Reader(cluster))
    assert admin.get(url("keys")).status_code == 200
    assert (put(member, "amy", b"/app/x"), put(member, "amy", b"/other")) == (True, False)
    rows = [(row.action, row.outcome) for row in AuditRow.objects.all()]
    actions = ["enable authentication", "change connection", "grant etcd role", "create etcd user"]
    assert rows == [(action, "done") for action in actions]
    assert put(member, "root", b"/other"), "root keeps its password"
    assert last_row().command.endswith("auth enable")
    assert REASON["reason"] in last_row().detail


@pytest.mark.parametrize("asks_sign_in", [False, True])
def test_one_form_enables_authentication_on_a_cluster_without_users(
    admin, member, cluster: Cluster, asks_sign_in: bool
) -> None:
    Cluster.objects.update(etcd_user="", etcd_password_encrypted="", asks_sign_in=asks_sign_in)
    Account.objects.update(is_admin=asks_sign_in)  # then only console admins may enable it
    sign_in(admin, "anybody", "")
    assert errors(admin.post(url("enable_auth"), REASON)) == {"password"}
    assert not auth.user_names(Reader(cluster))
    form = {**REASON, "password": "new password", "again": "new password"}
    assert admin.post(url("enable_auth"), form).status_code == 302
    assert put(member, "root", b"/a", "new password")
    if asks_sign_in:
        assert sign_in(admin, "root", "new password").status_code == 302
    assert "auth-on" in states(admin.get(url("users")))
    assert "new password" not in f"{[row.__dict__ for row in AuditRow.objects.all()]}"


def test_console_user_is_reused_but_that_of_another_console_is_not(
    admin, auth_admin, member
) -> None:
    auth_admin.user("root", password="pw")
    auth_admin.user("keydeck-console", "root")
    for page in ("enable_auth", "disable_auth", "enable_auth"):
        assert admin.post(url(page), REASON).status_code == 302
        assert Cluster.objects.get().etcd_user == "keydeck-console-2"
    assert put(member, "keydeck-console", b"/a")
    assert "auth-on" in states(admin.get(url("users")))


@pytest.fixture
def app_connection(auth_admin: AuthAdmin, cluster: Cluster) -> None:
    """The connection uses the etcd user app, which may use only /app/. Authentication is off."""
    with_root(auth_admin)
    auth_admin.role("app", (2, b"/app/", b"/app0"))
    auth_admin.user("app", "app")
    Cluster.objects.update(etcd_user="app", etcd_password_encrypted=secrets.encrypt("pw"))


@pytest.mark.usefixtures("app_connection")
@pytest.mark.parametrize("is_from_init", [False, True])
def test_enabling_authentication_keeps_a_limited_connection_limited(
    admin, member, monkeypatch, is_from_init: bool
) -> None:
    monkeypatch.setattr(Cluster, "is_from_init", is_from_init)
    assert texts(admin.get(url("enable_auth")), "[data-state=keeps-user] b") == ["app"]
    assert fact(admin.post(url("enable_auth"), REASON, follow=True), "user") == "app"
    assert admin.get(url("keys", prefix="/app/")).status_code == 200
    assert admin.get(url("keys", prefix="/secret/")).status_code == 403
    with as_user(member, "root", "root's") as root:
        assert root.list_users().users == ["app", "root"]


@pytest.mark.usefixtures("app_connection")
def test_wrong_password_of_a_kept_user_is_reported(admin) -> None:
    Cluster.objects.update(etcd_password_encrypted=secrets.encrypt("wrong"))
    assert "locked-out" in states(admin.post(url("enable_auth"), REASON))


def test_enabling_authentication_names_the_accounts_that_keep_all_keys(admin) -> None:
    Cluster.objects.update(etcd_user="deleted")
    assert fact(admin.get(url("enable_auth")), "accounts") == "ada"


def test_overlapping_request_to_enable_auth_does_not_lock_the_console_out(
    admin, auth_admin, monkeypatch
) -> None:
    with_root(auth_admin)
    enable, statuses = auth.enable, []

    def enable_after_second_request(writer) -> None:
        monkeypatch.setattr(auth, "enable", enable)
        statuses.append(admin.post(url("enable_auth"), REASON).status_code)
        enable(writer)

    monkeypatch.setattr(auth, "enable", enable_after_second_request)
    assert "auth-on" in states(admin.post(url("enable_auth"), REASON, follow=True))
    assert statuses == [409]


def test_enabling_auth_requires_a_reason_and_in_production_the_cluster_name(
    admin,
    auth_admin,
    cluster: Cluster,
) -> None:
    with_root(auth_admin)
    Cluster.objects.update(environment="production")
    for form in ({}, {"reason": " "}, REASON, {**REASON, "confirm": "two"}):
        response = admin.post(url("enable_auth"), form)
        assert response.status_code == 422
    assert errors(response) == {"confirm"}
    assert not auth.is_enabled(Reader(cluster))
    form = {**REASON, "confirm": "one"}
    assert admin.post(url("enable_auth"), form).status_code == 302
    again = admin.get(url("enable_auth"), follow=True)
    assert toast(again, "info") and "auth-on" in states(again)
    assert admin.post(url("disable_auth"), REASON).status_code == 422
    assert auth.is_enabled(Reader(cluster))
    assert admin.post(url("disable_auth"), form).status_code == 302
    assert not auth.is_enabled(Reader(cluster))
    assert last_row().command.endswith("auth disable")
    again = admin.get(url("disable_auth"), follow=True)
    assert toast(again, "info") and "auth-off" in states(again)


def test_lockout_after_enabling_authentication_explains_how_to_recover(
    admin,
    auth_admin,
    monkeypatch,
) -> None:
    with_root(auth_admin, "pw")
    enable = auth.enable

    def interfere(writer) -> None:
        auth_admin.client.change_password("keydeck-console", "another")
        enable(writer)

    monkeypatch.setattr(auth, "enable", interfere)
    response = admin.post(url("enable_auth"), REASON)
    assert response.status_code == 403
    text = plain(response.text)
    assert "locked-out" in states(response)
    assert "invalid user ID or password" in text
    assert "etcdctl --user=root auth disable" in text
    row = last_row()
    assert (row.action, row.outcome) == ("sign in to etcd", "refused")


@pytest.fixture
def as_rita(admin: Browser, auth_admin: AuthAdmin, cluster: Cluster) -> Browser:
    """A browser whose connection uses the etcd user rita, who may access only /pub/ and /mine."""
    auth_admin.role("reader", (0, b"/pub/", b"/pub0"), (2, b"/mine", b""))
    auth_admin.role("other", (2, b"/secret/", b"/secret0"))
    auth_admin.user("rita", "reader")
    auth_admin.enable()
    cluster.etcd_user, cluster.etcd_password_encrypted = "rita", secrets.encrypt("pw")
    cluster.save()
    return admin


def test_user_and_role_pages_explain_that_the_root_role_is_required(as_rita: Browser) -> None:
    for page in ("users", "roles", "permissions", "enable_auth"):
        query = {"shape": "key", "key": "a"} if page == "permissions" else {}
        response = as_rita.get(url(page, **query), follow=True)
        assert response.status_code == 403, page
        text = plain(response.text)
        assert "needs-root" in states(response)
        assert fact(response, "user") == "rita"
        assert "permission denied" in text
    response = as_rita.post(url("new_role"), {"name": "x"})
    assert response.status_code == 403
    assert last_row().outcome == "refused"


def test_user_without_root_sees_their_own_permissions(as_rita: Browser) -> None:
    page = as_rita.get(url("own_access"))
    assert (fact(page, "user"), fact(page, "role")) == ("rita", "reader")
    readable, writable = select(page, ".reach dd")
    assert texts(readable, "code") == ["/mine", "under /pub/"]
    assert texts(writable, "code") == ["/mine"]
    assert "without-root" in states(page)
    query = {"user": "rita", "verb": "put", "shape": "key", "key": "/pub/a"}
    assert select(as_rita.get(url("permissions", **query)), "#answer[data-state=denied]")
    own_page = as_rita.get(url("etcd_user", name="rita"))
    assert own_page.status_code == 200
    assert as_rita.get(url("etcd_user", name="root")).status_code == 403


def test_write_buttons_are_disabled_with_a_reason_without_write_permission(as_rita, member) -> None:
    root = as_user(member, "root", "root's")
    for key in (b"/pub/a", b"/mine"):
        root.write(lambda s: s.kv.Put, rpc_pb2.PutRequest(key=key), CALL_SECONDS_MAX)
    root.close()
    disabled = "button[disabled][title*=rita]"
    closed = as_rita.get(url("key", key="/pub/a")).text
    assert len(select(closed, disabled)) == 2
    assert url("edit_key", key="/pub/a").replace("%2F", "/") not in closed
    mine = as_rita.get(url("key", key="/mine")).text
    assert not select(mine, disabled)
    assert url("edit_key", key="/mine").replace("%2F", "/") in mine
    assert select(as_rita.get(url("keys", prefix="/pub/")), disabled)
    assert not select(as_rita.get(url("keys")), disabled)


def test_key_browser_omits_the_list_of_permitted_ranges_for_a_user_with_full_access(
    admin, auth_admin
) -> None:
    auth_admin.enable()
    response = admin.get(url("keys"))
    assert response.status_code == 200
    assert "own-ranges" not in states(response)


def test_key_access_page_shows_only_the_current_user_without_the_root_role(
    as_rita: Browser, cluster
) -> None:
    page = as_rita.get(url("key_access", key="/pub/a"))
    assert states(page) == ["own-ranges", "may-read", "may-not-write", "needs-root"]
    viewer = browser_of(make_account("vera", cluster, Role.VIEWER))
    page = viewer.get(url("key_access", key="/mine"))
    assert states(page) == ["own-ranges", "may-read", "may-write", "needs-operator"]


def test_users_with_access_to_a_key_are_listed(admin, auth_admin, cluster) -> None:
    auth_admin.role("reader", (0, b"/pub/", b"/pub0"))
    auth_admin.user("rita", "reader")
    auth_admin.enable()
    page = admin.get(url("key_access", key="/pub/a"))
    assert "full-access" in states(page)
    assert access_of(page, "user")["rita"] == ["allowed", "denied"]
    assert texts(page, "tr[data-kind=user] .grant :is(a, code)") == ["reader", "under /pub/"]
    assert admin.get(url("key_access")).status_code == 400
    assert url("key_access", key="/pub/a") in admin.get(url("key_access", key="/pub/a")).text


# --- personal etcd users --------------------------------------------------------------------------


@pytest.fixture
def personal_cluster(auth_admin: AuthAdmin, cluster: Cluster) -> Cluster:
    """A connection that requires personal credentials; its stored user is root."""
    auth_admin.role("reader", (0, b"/pub/", b"/pub0"))
    auth_admin.user("rita", "reader", password="rita's own")
    auth_admin.enable()
    cluster.asks_sign_in = True
    cluster.save()
    return cluster


@pytest.fixture
def vera(personal_cluster: Cluster) -> Browser:
    return browser_of(make_account("vera", personal_cluster, Role.OPERATOR))


def sign_in(browser: Browser, user: str, password: str, **more: str):
    return browser.post(url("etcd_sign_in"), {"user": user, "password": password, **more})


def test_every_page_requires_a_cluster_login_first(vera: Browser) -> None:
    page = url("keys", prefix="/pub/")
    response = vera.get(page)
    assert response.status_code == 302
    assert response.headers["Location"] == url("etcd_sign_in", next=page)
    fragment = vera.get(page, headers={"HX-Request": "true"})
    assert (fragment.status_code, fragment.headers["HX-Redirect"]) == (401, url("etcd_sign_in"))
    assert vera.get(url("etcd_sign_in")).status_code == 200
    response = sign_in(vera, "rita", "rita's own", next=page)
    assert response.headers["Location"] == page
    shown = vera.get(page)
    assert shown.status_code == 200
    assert "--user=rita" in shown.text
    assert vera.get(url("keys", prefix="/other")).status_code == 403
    own_page = vera.get(url("own_access"))
    assert (fact(own_page, "user"), fact(own_page, "role")) == ("rita", "reader")
    assert (last_row().action, last_row().target) == ("sign in to etcd", "rita")
    assert sign_in(vera, "a password in the wrong field", "x").status_code == 401
    assert (last_row().target, last_row().outcome) == ("", "refused")
    foreign = sign_in(vera, "rita", "rita's own", next="https://elsewhere.example/")
    assert foreign.headers["Location"] == url("keys")


def test_failed_cluster_logins_are_counted_and_delayed(vera: Browser, monkeypatch) -> None:
    monkeypatch.setattr("console.domain.accounts.throttle.WAIT_SECONDS_FIRST", 300.0)
    response = sign_in(vera, "rita", "wrong")
    assert response.status_code == 401
    assert "invalid user ID or password" in plain(response.text)
    assert vera.get(url("keys")).status_code == 302
    assert last_row().outcome == "refused"
    for _ in range(12):
        response = sign_in(vera, "rita", "wrong")
    assert response.status_code == 429
    assert sign_in(vera, "rita", "rita's own").status_code == 429


def test_personal_password_is_encrypted_and_deleted_at_sign_out(
    vera: Browser, personal_cluster: Cluster
) -> None:
    sign_in(vera, "rita", "rita's own")
    vera.get(url("own_access"))
    session = Session.objects.get(session_key=vera.session.session_key)
    assert "rita" not in f"{session.get_decoded()}"
    assert recall(vera.session, personal_cluster) == PersonalCredentials("rita", "rita's own")
    assert "own" not in repr(PersonalCredentials("rita", "rita's own"))
    assert "rita's own" not in f"{[row.__dict__ for row in AuditRow.objects.all()]}"
    held = [pool_key for pool_key in clients._clients if pool_key[1] and pool_key[1].user == "rita"]
    assert held
    vera.post(url("etcd_sign_out"))
    assert recall(vera.session, personal_cluster) is None
    assert not [
        pool_key for pool_key in clients._clients if pool_key[1] and pool_key[1].user == "rita"
    ]
    assert vera.get(url("keys")).status_code == 302
    sign_in(vera, "rita", "rita's own")
    vera.get(url("own_access"))
    key = vera.session.session_key
    vera.post(reverse("logout"))
    assert not Session.objects.filter(session_key=key).exists()
    assert not [
        pool_key for pool_key in clients._clients if pool_key[1] and pool_key[1].user == "rita"
    ]


def test_user_must_log_in_to_etcd_again_after_the_endpoints_change(
    vera: Browser, personal_cluster: Cluster
) -> None:
    """A password that was entered for one endpoint must not be sent to another."""
    sign_in(vera, "rita", "rita's own")
    assert vera.get(url("own_access")).status_code == 200
    personal_cluster.endpoints += "\nhttp://127.0.0.1:1"
    personal_cluster.save()
    assert vera.get(url("own_access")).status_code == 302


def test_job_continues_with_the_credentials_of_its_user(personal_cluster: Cluster) -> None:
    """The credentials are passed to the job's thread and never stored in the database."""
    account = make_account("root")
    personal_cluster.credentials = PersonalCredentials("root", "root's")
    health = Reader(personal_cluster).health()
    members = [row.member for row in health.rows]
    for own_page, state, step in (
        (PersonalCredentials("root", "root's"), "done", "done"),
        (None, "stopped", ""),
    ):
        job = create_for(personal_cluster, account, Job.Kind.SPACE, space_steps(members))
        execute(job.pk, credentials=own_page)
        job.refresh_from_db()
        assert job.state == state, job.detail
        assert own_page or "user name is empty" in job.detail
        assert not step or [job_step["state"] for job_step in job.steps] == [step]
        assert "root's" not in f"{job.__dict__}"


def test_two_accounts_use_their_own_etcd_users_on_one_connection(
    vera: Browser,
    admin: Browser,
) -> None:
    sign_in(vera, "rita", "rita's own")
    sign_in(admin, "root", "root's")
    assert vera.get(url("keys", prefix="/other")).status_code == 403
    assert admin.get(url("keys", prefix="/other")).status_code == 200
    assert admin.get(url("users")).status_code == 200
    assert vera.get(url("users")).status_code == 403
    assert admin.post(url("new_role"), {"name": "fresh"}).status_code == 302
    assert "--user=root" in last_row().command


def test_sockets_use_personal_credentials_too(vera: Browser, personal_cluster: Cluster) -> None:
    key = vera.session.session_key
    assert admit(key, "one", Role.VIEWER) == (CLOSE_SIGN_IN, None)
    sign_in(vera, "rita", "rita's own")
    refusal, found = admit(vera.session.session_key, "one", Role.VIEWER)
    assert refusal is None
    assert found is not None
    assert found.user_name == "rita"
    assert auth.user(Reader(found), "rita").roles == ("reader",)


def test_changing_the_personal_etcd_password_keeps_the_session(admin, personal_cluster) -> None:
    sign_in(admin, "root", "root's")
    form = {"password": "new password", "again": "new password", "keep": "on"}
    assert admin.post(url("user_password", name="root"), form).status_code == 302
    assert admin.get(url("users")).status_code == 200
    personal_cluster.refresh_from_db()
    assert secrets.decrypt(personal_cluster.etcd_password_encrypted) == "new password"


def test_password_changed_elsewhere_requires_a_new_login(
    vera: Browser,
    auth_admin: AuthAdmin,
    member: ServerProcess,
) -> None:
    sign_in(vera, "rita", "rita's own")
    assert vera.get(url("keys", prefix="/pub/")).status_code == 200
    root = as_user(member, "root", "root's")
    root.change_password("rita", "another")
    root.close()
    response = vera.get(url("key", key="/pub/a"))
    assert response.status_code == 403
    assert url("etcd_sign_in") in links(response)
    assert sign_in(vera, "rita", "another").status_code == 302
    assert vera.get(url("keys", prefix="/pub/")).status_code == 200


def test_login_succeeds_while_authentication_is_off(
    admin,
    auth_admin,
    cluster: Cluster,
) -> None:
    cluster.asks_sign_in = True
    cluster.save()
    assert sign_in(admin, "anybody", "").status_code == 302
    assert admin.get(url("keys")).status_code == 200


def test_connection_with_stored_credentials_has_no_login_page(admin, auth_admin) -> None:
    assert admin.get(url("etcd_sign_in")).headers["Location"] == url("overview")
