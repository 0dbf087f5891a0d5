"""The list of users as an access review, and the last use in the dialogs about a user."""

from __future__ import annotations

import re

import pytest

from console.cluster_api import Unreachable
from console.pages.users import review
from kvserver.admin.last_use import LastUses
from kvserver.proto.auth_pb2 import Permission
from tests.console.support.pages import cell, fact, links, select, texts
from tests.console.support.users import as_user, url
from tests.support.members.servers import KEYDECK

pytestmark = pytest.mark.integration

TIME = r"\d{4}-\d\d-\d\d\s\d\d:\d\d:\d\d"


def test_list_shows_what_each_user_may_read_and_write(admin, auth_admin):
    auth_admin.role("a", (Permission.READWRITE, b"/a/", b"/a0"), (Permission.READ, b"/a/x", b""))
    auth_admin.role("b", (Permission.READ, b"<b>", b""))
    auth_admin.role("many", *((Permission.WRITE, b"/%d" % n, b"") for n in range(5)))
    auth_admin.user("amy", "a", "b")
    auth_admin.user("bob", "many")
    auth_admin.enable()
    page = admin.get(url("users"))
    reads = texts(page, "[data-label='May read']")
    writes = texts(page, "[data-label='May write']")
    assert reads == ["under /a/ <b>", "nothing", "all keys"]
    assert writes == ["under /a/", "/0 /1 /2 and 2 more", "all keys"]


def test_user_whose_roles_exceed_the_call_limit_gets_a_link(admin, auth_admin, monkeypatch):
    monkeypatch.setattr(review, "CALLS_MAX", 4)  # two users and two roles
    for role in "abc":
        auth_admin.role(role, (Permission.READ, role.encode(), b""))
    auth_admin.user("amy", "a", "b")
    auth_admin.user("bob", "b", "c")
    page = admin.get(url("users"))
    assert texts(page, "[data-label='May read']") == ["a b"]
    [omitted] = select(page, "#users [data-incomplete]")
    assert links(omitted) == [url("etcd_user", name="bob")]


def test_last_use_is_shown_on_keydeck_and_absent_on_etcd(admin, auth_admin, member, kind):
    auth_admin.user("active")
    auth_admin.user("idle")
    auth_admin.enable()
    with as_user(member, "active") as client:
        client.get_user("active")
    page = admin.get(url("users"))
    dialogs = ("delete_user", "user_password")
    if kind != KEYDECK:
        assert "Last use" not in page.text
        for dialog in dialogs:
            assert not select(admin.get(url(dialog, name="active")), "[data-fact=last-use]")
        return
    active, idle, _root = cell(page.text, "Last used")
    assert re.fullmatch(TIME, active)
    assert re.fullmatch(f"not seen since {TIME}", idle)
    for dialog in dialogs:
        assert "last used just now" in fact(admin.get(url(dialog, name="active")), "last-use")
        assert "hasn't been seen since" in fact(admin.get(url(dialog, name="idle")), "last-use")


@pytest.mark.parametrize("dialog", ["delete_user", "user_password"])
@pytest.mark.parametrize(
    ("since", "expected"), [(1600, "may be incomplete for 10 minutes"), (1601, "no use after that")]
)
def test_dialog_explains_a_use_before_the_records_begin(
    admin, auth_admin, monkeypatch, dialog, since, expected
):
    monkeypatch.setattr(review, "last_uses", lambda *_: LastUses({"amy": 1000}, since))
    auth_admin.user("amy")
    text = fact(admin.get(url(dialog, name="amy")), "last-use")
    assert expected in text and "hasn't been seen" not in text


@pytest.mark.parametrize("page", ["users", "delete_user"])
def test_page_opens_if_the_last_use_cannot_be_read(admin, auth_admin, monkeypatch, page):
    def fail(*_):
        raise Unreachable("UNAVAILABLE", "no member responds", "")

    monkeypatch.setattr(review, "last_uses", fail)
    auth_admin.user("amy")
    assert "is unknown: no member responds" in admin.get(url(page, name="amy")).text
