"""The user, role and permission pages and their audit rows, against real servers (spec/auth.md §3,
§4)."""

from __future__ import annotations

import html
import re

import pytest
from django.test import Client as Browser

from console import encryption as secrets
from console.cluster_api import Reader, auth
from console.domain.byte_text import describe_range
from console.domain.users.directory import Permission
from console.models import AuditRow, Cluster
from kvserver.client import CallFailed
from kvserver.client.key_ranges import KeyRange
from kvserver.proto import rpc_pb2
from tests.console.support.pages import (
    Page,
    counts,
    errors,
    fact,
    links,
    numbers,
    plain,
    select,
    states,
    text_of,
    texts,
)
from tests.console.support.store import CALL_SECONDS_MAX
from tests.console.support.users import (
    access_of,
    as_user,
    get,
    last_row,
    put,
    url,
)
from tests.support.access.clusters import AuthAdmin
from tests.support.members.servers import KEYDECK, ServerProcess

pytestmark = pytest.mark.integration

HOSTILE = "<script>\u202e'\"&/x"


def is_allowed(page: Page) -> bool:
    """The result of the permission tester."""
    [result] = select(page, "#answer")
    return {"allowed": True, "denied": False}[result["data-state"]]


def confirm(browser: Browser, preview: Page) -> Page:
    """Submit the confirmation that `preview` shows."""
    [form] = select(preview, "form.confirm")
    fields = {field["name"]: field.get("value", "") for field in form.select("input")}
    return browser.post(form["action"], fields)


def test_role_is_created_tested_and_used_for_a_login(
    admin: Browser, auth_admin: AuthAdmin, member: ServerProcess, cluster: Cluster
) -> None:
    auth_admin.enable()
    admin.post(url("new_role"), {"name": "app"})
    assert last_row().command.endswith("--user=root role add app")
    shown = admin.get(
        url("grant_permission", name="app", kind="readwrite", shape="prefix", key="/app/")
    )
    assert "under /app/" in plain(shown.text)
    assert auth.role(Reader(cluster), "app").permissions == ()  # the preview grants nothing
    assert confirm(admin, shown).status_code == 302
    assert last_row().command.endswith("role grant-permission --prefix app readwrite /app/")
    form = {"name": "amy", "signs_in": "password", "password": "s3cret!", "again": "s3cret!"}
    assert admin.post(url("new_user"), form).status_code == 302
    assert admin.post(url("user_role", do="grant", user="amy", role="app")).status_code == 302
    assert last_row().command.endswith("user grant-role amy app")
    for key, verb, expected in (
        ("/app/x", "read", True),
        ("/app/x", "put", True),
        ("/apple", "put", False),
        ("/apple", "read", False),
    ):
        query = {"user": "amy", "verb": verb, "shape": "key", "key": key}
        assert is_allowed(admin.get(url("permissions", **query))) == expected
        operation = put if verb == "put" else get
        assert operation(member, "amy", key.encode(), "s3cret!") == expected
    outcomes = AuditRow.objects.values_list("action", "outcome")
    assert ("create etcd user", "done") in outcomes
    assert not any("s3cret" in f"{row.__dict__}" for row in AuditRow.objects.all())


def test_users_are_listed_with_links_to_all_their_roles(admin: Browser, auth_admin) -> None:
    roles = [f"r{number:02}" for number in range(30)]
    for role in roles:
        auth_admin.role(role)
    auth_admin.user("amy", *roles)
    auth_admin.user(HOSTILE, "r29")
    response = admin.get(url("users"))
    assert [texts(row, "td a") for row in select(response, "#users tbody tr")] == [["r29"], roles]
    assert url("etcd_role", name="r29") in links(response)
    assert "<script>" not in response.text.split("<main")[1]
    assert r"\xe2\x80\xae" in response.text
    assert "auth-off" in states(response)
    assert texts(admin.get(url("users", q="AM")), "#users th a") == ["amy"]
    assert not select(admin.get(url("users", q="no such")), "#users")


def test_page_of_a_user_preselects_no_role(admin: Browser, auth_admin) -> None:
    auth_admin.user("amy")
    page = admin.get(url("etcd_user", name="amy"))
    assert [option["value"] for option in select(page, "#role[required] option")] == ["", "root"]


def test_many_users_are_paginated(admin: Browser, auth_admin) -> None:
    for number in range(52):
        auth_admin.user(f"u{number:02}")
    first = admin.get(url("users"))
    assert numbers(text_of(first, ".pager")) == [1, 50, 52]
    second = admin.get(select(first, "[rel=next]")[0]["href"])
    assert numbers(text_of(second, ".pager")) == [51, 52, 52]
    assert texts(second, "#users tbody th a") == ["u50", "u51"]


def test_revoking_a_role_shows_the_lost_permissions(
    admin: Browser, auth_admin, member: ServerProcess
) -> None:
    auth_admin.role("app", (2, b"/lost/", b"/lost0"))
    auth_admin.user("amy", "app")
    auth_admin.client.write(
        lambda s: s.kv.Put, rpc_pb2.PutRequest(key=b"/lost/1"), CALL_SECONDS_MAX
    )
    auth_admin.enable()
    role_url = url("user_role", do="revoke", user="amy", role="app")
    dialog = admin.get(role_url, headers={"HX-Target": "dialog"}).text
    assert "<html" not in dialog
    assert "/lost/" in text_of(dialog, ".points code")
    assert counts(dialog) == {"keys": 1}
    assert put(member, "amy", b"/lost/x")
    assert admin.post(role_url)["Location"] == url("etcd_user", name="amy")
    assert not put(member, "amy", b"/lost/x")
    assert admin.post(role_url)["Location"] == url("etcd_user", name="amy")
    assert [row.action for row in AuditRow.objects.all()] == ["revoke etcd role"]


def test_new_password_is_not_stored_or_logged(admin, auth_admin, member: ServerProcess) -> None:
    auth_admin.role("app", (2, b"/app/", b"/app0"))
    auth_admin.user("amy", "app")
    auth_admin.enable()
    form = {"password": "brand-new", "again": "brand-new"}
    assert admin.post(url("user_password", name="amy"), form).status_code == 302
    assert put(member, "amy", b"/app/x", "brand-new")
    row = last_row()
    assert (row.action, row.target, row.outcome) == ("set etcd password", "amy", "done")
    assert row.command.endswith("user passwd amy")
    assert "brand-new" not in f"{row.__dict__}"


@pytest.mark.parametrize(
    ("form", "field"),
    [
        ({}, "password"),
        ({"password": "a", "again": "b"}, "again"),
        ({"password": "x" * 73, "again": "x" * 73}, "password"),
    ],
)
def test_invalid_passwords_are_rejected(admin, auth_admin, form, field: str) -> None:
    auth_admin.user("amy")
    for address in (url("user_password", name="amy"), url("new_user")):
        response = admin.post(address, {"name": "bob", **form})
        assert response.status_code == 422
        assert errors(response) == {field}
    assert not AuditRow.objects.exists()


def test_connection_stores_the_new_password_of_its_etcd_user(
    admin, auth_admin, cluster: Cluster, member: ServerProcess
) -> None:
    auth_admin.enable()
    form = {"password": "new password", "again": "new password", "keep": "on"}
    assert admin.post(url("user_password", name="root"), form).status_code == 302
    assert admin.get(url("users")).status_code == 200
    cluster.refresh_from_db()
    assert secrets.decrypt(cluster.etcd_password_encrypted) == "new password"
    assert "new password" not in cluster.etcd_password_encrypted


def test_user_without_a_password_can_be_created(
    admin, auth_admin, cluster, member: ServerProcess
) -> None:
    auth_admin.role("app", (2, b"/app/", b"/app0"))
    assert admin.post(url("new_user"), {"name": "certy", "signs_in": "nothing"}).status_code == 302
    assert last_row().command.endswith("user add --no-password certy")
    auth_admin.enable()
    client = as_user(member, "certy", "")
    with pytest.raises(CallFailed, match="no password user"):
        client.read(lambda s: s.kv.Range, rpc_pb2.RangeRequest(key=b"k"), CALL_SECONDS_MAX)
    client.close()


def test_existing_and_invalid_user_and_role_names_are_rejected(admin, auth_admin) -> None:
    auth_admin.role("app")
    auth_admin.user("amy")
    form = {"name": "amy", "signs_in": "nothing"}
    assert "user name already exists" in plain(admin.post(url("new_user"), form).text)
    assert last_row().outcome == "refused"
    response = admin.post(url("new_role"), {"name": "app"})
    assert response.status_code == 422
    assert "role name already exists" in plain(response.text)
    for name in ("", "\\", r"\xff", "x" * 201):
        assert admin.post(url("new_role"), {"name": name}).status_code == 422
        assert admin.post(url("new_user"), {"name": name, "signs_in": "nothing"}).status_code == 422


@pytest.mark.parametrize("page", ["etcd_user", "user_password"])
def test_user_page_explains_that_the_user_does_not_exist(admin, auth_admin, page: str) -> None:
    response = admin.get(url(page, name="ghost"))
    assert response.status_code == 404
    assert "has no user with this name" in plain(response.text)
    assert admin.get(url(page)).status_code == 400
    assert admin.get(url(page, name=r"\xff")).status_code == 400


def test_deletion_requires_typing_the_name_of_a_production_cluster(
    admin, auth_admin, cluster: Cluster
) -> None:
    cluster.environment = "production"
    cluster.save()
    auth_admin.role("app", (0, b"/a/", b"/a0"))
    auth_admin.user("amy", "app")
    for page, name in (("delete_user", "amy"), ("delete_role", "app")):
        shown = admin.get(url(page, name=name)).text
        assert "autofocus>Cancel" in shown
        assert admin.post(url(page, name=name), {"confirm": "two"}).status_code == 422
    form = {"password": "a", "again": "a", "confirm": ""}
    assert admin.post(url("user_password", name="amy"), form).status_code == 422
    assert not AuditRow.objects.exists()
    assert admin.post(url("delete_role", name="app"), {"confirm": "one"}).status_code == 302
    assert "read under /a/" in last_row().detail
    assert admin.post(url("delete_user", name="amy"), {"confirm": "one"}).status_code == 302
    assert auth.user_names(Reader(cluster)) == []


def test_deleted_user_leaves_a_mark_that_is_not_offered_as_a_role(
    admin, auth_admin, cluster
) -> None:
    auth_admin.user("amy")
    auth_admin.user("bea")
    assert "keydeck-deleted:amy" in admin.get(url("delete_user", name="amy")).text
    assert admin.post(url("delete_user", name="amy")).status_code == 302
    assert auth.role_names(Reader(cluster)) == ["keydeck-deleted:amy"]
    marking, deletion = last_row().command.splitlines()
    assert marking.endswith("role add keydeck-deleted:amy") and deletion.endswith("user delete amy")
    assert "keydeck-deleted" not in admin.get(url("etcd_user", name="bea")).text


def test_root_user_can_be_deleted_while_authentication_is_off(admin, auth_admin, cluster) -> None:
    auth_admin.user("root", "root")
    assert admin.post(url("delete_user", name="root")).status_code == 302
    assert auth.user_names(Reader(cluster)) == []


@pytest.mark.parametrize(
    ("query", "description", "wire"),
    [
        ({"shape": "key", "key": "/a"}, "/a", (b"/a", b"")),
        ({"shape": "prefix", "key": "/a/"}, "under /a/", (b"/a/", b"/a0")),
        ({"shape": "from", "key": "/a"}, "from /a on", (b"/a", b"\x00")),
        ({"shape": "range", "key": "/a", "end": "/c"}, "from /a to before /c", (b"/a", b"/c")),
        ({"shape": "all"}, "all keys", (b"\x00", b"\x00")),
        ({"shape": "prefix", "key": r"\xff\x00"}, r"under \xff\x00", (b"\xff\0", b"\xff\1")),
    ],
)
def test_permission_for_every_kind_of_range_is_described_granted_and_revoked(
    admin, auth_admin, cluster, query, description: str, wire
) -> None:
    auth_admin.role("r")
    shown = admin.get(url("grant_permission", name="r", kind="read", **query)).text
    assert description in plain(shown)
    fields = dict(re.findall(r'<input type="hidden" name="(\w+)" value="([^"]*)">', shown))
    fields = {name: html.unescape(value) for name, value in fields.items()}
    assert admin.post(url("grant_permission", name="r"), fields).status_code == 302
    granted = Permission("read", *wire)
    assert auth.role(Reader(cluster), "r").permissions == (granted,)
    page = admin.get(url("etcd_role", name="r"))
    assert description in plain(page.text)
    [revoke] = set(re.findall(r'href="([^"]*/role/revoke[^"]*)"', page.text))
    revoke = html.unescape(revoke)
    preview = admin.get(revoke)
    assert description in plain(preview.text)
    assert auth.role(Reader(cluster), "r").permissions == (granted,)
    assert confirm(admin, preview).status_code == 302
    assert auth.role(Reader(cluster), "r").permissions == ()
    assert {row.action for row in AuditRow.objects.all()} == {
        "grant permission",
        "revoke permission",
    }


@pytest.mark.parametrize(
    "query",
    [
        {"shape": "key", "key": ""},
        {"shape": "range", "key": "b", "end": "a"},
        {"shape": "prefix", "key": "\\"},
        {"shape": "frob", "key": "a"},
        {"shape": "key", "key": "a", "kind": "frob"},
    ],
)
def test_permission_with_an_invalid_range_is_rejected(admin, auth_admin, query) -> None:
    auth_admin.role("r")
    shown = admin.get(url("grant_permission", name="r", **{"kind": "read", **query}))
    assert not select(shown, "form.confirm")
    for form in ({"kind": "read", **query}, {}):
        assert admin.post(url("grant_permission", name="r"), form).status_code == 422
    assert not AuditRow.objects.exists()


def test_reversed_range_is_an_error_at_its_end(admin, auth_admin) -> None:
    auth_admin.role("r")
    address = url("grant_permission", name="r")
    for key, field in ("b", "end"), ("", "key"):
        form = {"kind": "read", "shape": "range", "key": key, "end": "a"}
        assert errors(admin.post(address, form)) == {field}


def test_white_space_around_a_name_is_refused_only_for_new_names(admin, auth_admin) -> None:
    for view in "new_user", "new_role":
        for name in " amy", "amy ", "amy\N{NO-BREAK SPACE}", " ":
            assert errors(admin.post(url(view), {"name": name, "signs_in": "nothing"})) == {"name"}
    assert not AuditRow.objects.exists()
    auth_admin.role("old ", (0, b"/a", b""))
    auth_admin.user(" amy", "old ")
    assert admin.get(url("etcd_role", name="old ")).status_code == 200
    assert is_allowed(
        admin.get(url("permissions", user=" amy", verb="read", shape="key", key="/a"))
    )


def test_granting_a_permission_on_the_same_range_replaces_the_old_one_and_says_so(
    admin, auth_admin
) -> None:
    auth_admin.role("r", (0, b"/app", b"/apq"))
    query = {"name": "r", "shape": "prefix", "key": "/app"}
    shown = admin.get(url("grant_permission", kind="write", **query))
    assert states(shown) == ["no-separator", "replaces", "loses-right"]
    assert text_of(shown, "[data-state=replaces] > b") == "read"
    assert "/app2" in text_of(shown, "[data-state=no-separator]")
    assert "unchanged" in states(admin.get(url("grant_permission", kind="read", **query)))


@pytest.mark.parametrize("view", ["grant_permission", "team_access"])
def test_reduced_permission_is_replaced_if_another_has_its_key(admin, auth_admin, view) -> None:
    auth_admin.role("r", (0, b"/a/", b""), (2, b"/a/", b"/a0"))
    query = {"name": "r", "shape": "prefix", "key": "/a/", "kind": "read"}
    fields = select(admin.get(url(view, **query)), "form.confirm input")
    admin.post(url(view, name="r"), {field["name"]: field.get("value", "") for field in fields})
    held = auth.role(Reader(Cluster.objects.get()), "r").permissions
    assert held == (Permission("read", b"/a/", b""), Permission("read", b"/a/", b"/a0"))


@pytest.mark.parametrize(
    ("view", "query", "kinds_left"),
    [
        ("grant_permission", {"kind": "read", "shape": "prefix"}, ["read"]),
        ("revoke_permission", {"range_end": "/a0"}, []),
    ],
)
def test_preview_is_shown_again_if_a_colleague_has_changed_the_same_range(
    admin, auth_admin, cluster, view: str, query: dict[str, str], kinds_left: list[str]
) -> None:
    def grant_as_colleague(kind: str, key: str) -> None:
        address = url("grant_permission", name="r", kind=kind, shape="prefix", key=key)
        assert confirm(admin, admin.get(address)).status_code == 302

    def kinds() -> list[str]:
        return [
            held.kind for held in auth.role(Reader(cluster), "r").permissions_on(b"/a/", b"/a0")
        ]

    auth_admin.role("r", (1, b"/a/", b"/a0"))
    preview = admin.get(url(view, name="r", key="/a/", **query))
    grant_as_colleague("readwrite", "/a/")
    again = confirm(admin, preview)
    assert (again.status_code, kinds()) == (409, ["readwrite"])
    assert "stale" in states(again) and "read and write" in text_of(again, "form.confirm")
    grant_as_colleague("read", "/other/")
    assert (confirm(admin, again).status_code, kinds()) == (302, kinds_left)


def test_revocation_names_all_that_it_removes_and_can_be_confirmed_twice(admin, auth_admin) -> None:
    auth_admin.role("r", (0, b"/a/", b""), (0, b"/a/", b"/a0"), (1, b"/a/", b"/a0"))
    preview = admin.get(url("revoke_permission", name="r", key="/a/", range_end="/a0"))
    assert text_of(preview, "form.confirm .object").startswith("read and write")
    confirm(admin, preview)
    assert "already been revoked" in admin.get(confirm(admin, preview)["Location"]).text


def test_pages_that_remove_access_warn_about_open_watches(admin, auth_admin, kind) -> None:
    admin.get(url("overview"))  # finds out which server runs
    auth_admin.role("r")
    auth_admin.user("amy", "r")
    for view, name in (("delete_user", "amy"), ("user_password", "amy"), ("delete_role", "r")):
        stay_open = kind != KEYDECK
        assert bool(select(admin.get(url(view, name=name)), "#open-watches")) == stay_open, view


def test_permission_tester_shows_which_permissions_allow_a_request_and_which_are_missing(
    admin, auth_admin
) -> None:
    auth_admin.role("one", (0, b"a", b"c"))
    auth_admin.role("two", (0, b"d", b"f"))
    auth_admin.role("gap", (0, b"c", b"d"))
    auth_admin.user("amy", "one", "two")
    query = {"user": "amy", "verb": "read", "shape": "range", "key": "a", "end": "f"}
    result = admin.get(url("permissions", **query))
    assert not is_allowed(result)
    assert (fact(result, "user"), fact(result, "range")) == (
        "amy",
        describe_range(KeyRange(b"a", b"f")),
    )
    assert texts(result, "[data-state=nearest-missing] :is(b, code)") == [
        "read",
        describe_range(KeyRange(b"c", b"d")),
    ]
    assert texts(result, "[data-state=sufficient-roles] a") == ["gap"]
    assert "auth-off" in states(result)
    auth_admin.client.grant_role("amy", "gap")
    result = admin.get(url("permissions", **query))
    assert is_allowed(result)
    assert texts(result, "[data-fact=role]") == ["one", "gap", "two"]
    prev = {"user": "amy", "verb": "put", "shape": "key", "key": "a", "prev": "on"}
    result = admin.get(url("permissions", **prev))
    assert not is_allowed(result)
    assert {"one", "read"} <= set(text_of(result, "[data-state=other-right]").split())


def test_permission_tester_includes_the_keys_of_a_lease(admin, auth_admin) -> None:
    auth_admin.role("app", (1, b"mine", b""))
    auth_admin.user("amy", "app")
    auth_admin.client.write(
        lambda s: s.lease.LeaseGrant, rpc_pb2.LeaseGrantRequest(ID=0xABC, TTL=900), 5
    )
    auth_admin.client.write(
        lambda s: s.kv.Put, rpc_pb2.PutRequest(key=b"theirs", lease=0xABC), CALL_SECONDS_MAX
    )
    query = {"user": "amy", "verb": "attach", "shape": "key", "key": "mine", "lease": "abc"}
    result = admin.get(url("permissions", **query))
    assert not is_allowed(result)
    assert texts(result, "[data-state=nearest-missing] :is(b, code)") == ["write", "theirs"]
    auth_admin.client.write(
        lambda s: s.lease.LeaseRevoke, rpc_pb2.LeaseRevokeRequest(ID=0xABC), CALL_SECONDS_MAX
    )
    result = admin.get(url("permissions", **query))
    assert errors(result) == {"lease"}
    bad = admin.get(url("permissions", **{**query, "lease": "zz"}))
    assert errors(bad) == {"lease"}


def test_permission_tester_rejects_an_unknown_user(admin, auth_admin) -> None:
    result = admin.get(url("permissions", user="ghost", shape="key", key="a", verb="read"))
    assert errors(result) == {"user"}


def test_users_with_access_to_a_range_are_listed(admin, auth_admin) -> None:
    auth_admin.role("reader", (0, b"/app/", b"/app0"))
    auth_admin.role("one-key", (2, b"/app/x", b""))
    auth_admin.user("amy", "reader")
    auth_admin.user("bob", "one-key")
    auth_admin.user("eve")
    auth_admin.user("root", "root")
    result = admin.get(url("permissions", shape="prefix", key="/app/"))
    assert access_of(result, "user") == {
        "amy": ["allowed", "denied"],
        "bob": ["partly-allowed", "partly-allowed"],
        "root": ["allowed", "allowed"],
    }
    assert texts(result, "tr[data-kind=user] .grant a") == ["reader", "one-key"]
    assert access_of(result, "role")["reader"] == ["allowed", "denied"]
    only_root = admin.get(url("permissions", shape="key", key="zzz"))
    assert access_of(only_root, "user") == {"root": ["allowed", "allowed"]}


def test_findings_page_lists_problems_of_users_and_roles(admin, auth_admin) -> None:
    auth_admin.role("app", (0, b"/app", b"/apq"))
    auth_admin.user("guest")
    result = admin.get(url("permissions"))
    assert counts(result) == {"warn": 3, "note": 3, "users-checked": 1, "roles-checked": 1}
    assert set(states(result)) == {
        "no-separator",
        "unused",
        "guest",
        "no-roles",
        "no-root",
        "auth-off",
    }


def test_users_with_empty_passwords_are_found(admin, auth_admin) -> None:
    auth_admin.user("wide", password="")
    auth_admin.user("closed", password="pw")
    auth_admin.client.add_user("certified", None)
    auth_admin.enable()
    response = admin.post(url("try_passwords"))
    assert texts(response, "[data-state=empty-password] .mono") == ["wide"]
    assert texts(response, "#certificate-only a") == ["certified"]
    assert "root-certificate-only" not in states(response)
    row = last_row()
    assert (row.action, row.detail) == ("try empty passwords", "open: wide")


def test_check_for_empty_passwords_continues_to_the_last_user(
    admin, auth_admin, monkeypatch
) -> None:
    monkeypatch.setattr("console.pages.users.views_passwords.PASSWORDS_TRIED_MAX", 2)
    for name, password in (("amy", ""), ("bob", "pw"), ("eve", "pw"), ("web", "")):
        auth_admin.user(name, password=password)
    auth_admin.enable()
    page = admin.post(url("try_passwords"))
    for unchecked in (3, 1):
        assert fact(page, "unchecked") == str(unchecked)
        [form] = select(page, "form[data-incomplete]")
        page = admin.post(form["hx-post"], {"earlier": select(form, "[name=earlier]")[0]["value"]})
    assert not select(page, "[data-incomplete]")
    assert texts(page, "[data-state=empty-password] a") == ["amy", "web"]
    assert admin.post(url("try_passwords"), {"earlier": "forged"}).status_code == 400


def test_root_role_has_a_page_although_it_was_never_added(admin: Browser) -> None:
    page = admin.get(url("etcd_role", name="root")).text
    assert "built-in role" in page and "Delete role" not in page
