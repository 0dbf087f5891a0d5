"""Pages that need all users and roles show the progress, and then the whole answer."""

from __future__ import annotations

import pytest
from django.test import Client as Browser

from console.cluster_api import Unreachable, auth
from console.domain.roles import Role
from tests.console.support.accounts import browser_of, make_account
from tests.console.support.pages import counts, hidden, select, states, text_of, texts
from tests.console.support.users import access_of, after_scan, url
from tests.support.access.clusters import AuthAdmin

pytestmark = pytest.mark.integration

CONFIRMATIONS = {
    "delete_role": {"name": "vault"},
    "revoke_permission": {"name": "vault", "key": "/secrets/", "range_end": "/secrets0"},
    "grant_permission": {"name": "vault", "kind": "read", "shape": "prefix", "key": "/more/"},
    "team_access": {"name": "vault", "kind": "read", "key": "/more/", "users": "new"},
}
PAGES = [
    *((page, query, "zoe") for page, query in CONFIRMATIONS.items()),
    ("roles", {}, "zoe"),
    ("etcd_role", {"name": "vault"}, "zoe"),
    ("key_access", {"key": "/secrets/a"}, "zoe"),
    ("enable_auth", {}, "zoe"),
    ("permissions", {"shape": "prefix", "key": "/secrets/"}, "zoe"),
    ("permissions", {"shape": "key", "key": "/secrets/a", "user": "u0"}, "vault"),
    ("permissions", {}, "7 users and 1 role"),
]


@pytest.fixture(autouse=True)
def large_directory(auth_admin: AuthAdmin, monkeypatch) -> None:
    """Three requests are needed, and the only user with a role is read last."""
    monkeypatch.setattr("console.cluster_api.directory_cache.CALLS_MAX", 3)
    auth_admin.role("vault", (0, b"/secrets/", b"/secrets0"))
    for number in range(6):
        auth_admin.user(f"u{number}")
    auth_admin.user("zoe", "vault")


@pytest.mark.parametrize(("page", "query", "answer"), PAGES)
def test_page_shows_the_progress_and_then_the_whole_answer(
    admin: Browser, page: str, query: dict[str, str], answer: str
) -> None:
    first = admin.get(url(page, **query))
    assert counts(select(first, "[data-state=reading]")[0]) == {"fetched": 0, "total": 8}
    assert "no user" not in text_of(first, "[data-directory]").lower()
    last = after_scan(admin, first.text)
    assert answer in text_of(last, "[data-directory]")
    assert select(last, "[data-directory] [data-fact=read-at]")
    assert "reading" not in states(admin.get(url(page, **query)))


def test_reading_finishes_during_changes_and_the_next_visit_shows_them(
    admin: Browser, auth_admin: AuthAdmin
) -> None:
    page = admin.get(url("etcd_role", name="vault"))
    for number in range(3):
        auth_admin.user(f"new{number}", "vault")
        [progress] = select(page, "[data-state=reading]")
        page = admin.get(progress["hx-get"], headers={"HX-Request": "true"})
    assert texts(page, "#holders a") == ["zoe"] and "changed-meanwhile" in states(page)
    again = after_scan(admin, admin.get(url("etcd_role", name="vault")).text)
    assert texts(again, "#holders a") == ["new0", "new1", "new2", "zoe"]
    assert "changed-meanwhile" not in states(again)


def test_user_who_moves_to_a_new_role_during_the_reading_keeps_its_access(
    admin: Browser, auth_admin: AuthAdmin
) -> None:
    page = admin.get(url("permissions", shape="prefix", key="/secrets/"))
    auth_admin.role("newer", (0, b"/secrets/", b"/secrets0"))
    auth_admin.client.grant_role("zoe", "newer")
    auth_admin.client.delete_role("vault")
    assert access_of(after_scan(admin, page.text), "user") == {"zoe": ["allowed", "denied"]}


def test_failed_step_keeps_the_page_and_is_repeated(admin: Browser, monkeypatch) -> None:
    def fail(*_: object) -> None:
        raise Unreachable("UNAVAILABLE", "no member responds", "")

    page = admin.get(url("delete_role", name="vault"))
    [progress] = select(page, "[data-state=reading] [hx-get]")
    with monkeypatch.context() as patch:
        patch.setattr(auth, "role", fail)
        step = admin.get(progress["hx-get"], headers={"HX-Request": "true"})
    assert (step.status_code, states(step)) == (200, ["retrying"])
    assert "zoe" in after_scan(admin, page.text).text


@pytest.mark.parametrize("page", CONFIRMATIONS)
def test_confirming_does_not_wait_for_the_reading(admin: Browser, monkeypatch, page: str) -> None:
    address = url(page, **CONFIRMATIONS[page])
    preview = admin.get(address)
    assert {"reading", "holders-unknown"} <= set(states(preview))
    monkeypatch.delattr(auth, "role_names")  # a new reading would fail
    monkeypatch.delattr(auth, "revision")
    response = admin.post(address, hidden(preview.text))
    assert response.status_code == 302 or "done" in states(response)


def test_rejected_confirmation_does_not_return_to_the_progress(admin: Browser) -> None:
    address = url("revoke_permission", **CONFIRMATIONS["revoke_permission"])
    response = admin.post(address, {"digest": "outdated"})
    assert states(response) == ["stale", "holders-unknown"]


def test_viewer_cannot_start_a_scan(cluster, monkeypatch) -> None:
    viewer = browser_of(make_account("vera", cluster, Role.VIEWER))
    monkeypatch.delattr(auth, "role_names")  # a scan would fail
    htmx = {"HX-Request": "true"}
    assert viewer.get(url("scan_progress", scan="x"), headers=htmx).status_code == 403
    assert viewer.get(url("own_access", scan="x"), headers=htmx).status_code == 200
