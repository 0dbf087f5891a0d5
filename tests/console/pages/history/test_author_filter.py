"""The filter by author in History, Deleted keys and Watch: complete, or it says why not."""

from __future__ import annotations

from dataclasses import replace

import pytest

from console.domain.byte_text import show
from console.encryption import encrypt
from console.models import Cluster
from kvserver.admin.fan_out import fan_out
from kvserver.admin.history import changes, changes_service
from kvserver.client import CallFailed
from kvserver.errors import Code
from tests.console.support.accounts import browser_of, make_account
from tests.console.support.health import clear_sampler_cache
from tests.console.support.pages import revisions, select, states, text_of
from tests.console.support.users import as_user
from tests.support.access.clusters import FAST_HASHES, AuthAdmin
from tests.support.members.clusters import running_cluster
from tests.support.members.servers import KEYDECK

pytestmark = pytest.mark.integration

ADDRESS = "127.0.0.1"
PAGES = ["history?", "history?show=deleted&", "watch?"]


def filtered(browser, page: str, prefix: bytes, author: str):
    return browser.get(f"/c/one/{page}prefix={show(prefix)}&author={author}")


@pytest.mark.parametrize("page", PAGES)
def test_filter_looks_up_more_revisions_than_fit_in_one_call(
    as_viewer, store, prefix, monkeypatch, page
) -> None:
    monkeypatch.setattr(changes_service, "REVISIONS_PER_CALL", 2)
    deleted = []
    for name in (b"a", b"b", b"c"):
        store.put(prefix + name, b"v")
        deleted.append(store.delete(prefix + name))
    response = filtered(as_viewer, page, prefix, ADDRESS)
    assert set(deleted) <= set(revisions(response.text))
    assert not select(response, "[data-incomplete]")


def test_filter_finds_a_change_among_a_thousand_others(
    as_editor, store, prefix, monkeypatch
) -> None:
    monkeypatch.setattr(changes, "FIRST_WINDOW_REVISIONS", 2000)
    oldest = store.put(prefix + b"gone", b"v")
    store.delete(prefix + b"gone")
    for _ in range(1000):
        store.put(prefix + b"heartbeat", b"")
    page = filtered(as_editor, "history?show=deleted&", prefix, ADDRESS)
    assert revisions(page.text) == [oldest + 1]


@pytest.mark.parametrize("page", PAGES)
def test_filter_fails_if_no_member_answers_one_call(
    as_viewer, store, prefix, monkeypatch, page
) -> None:
    monkeypatch.setattr(changes_service, "REVISIONS_PER_CALL", 1)
    store.put(prefix, b"v")
    unreadable = store.delete(prefix)
    failure = CallFailed(Code.INTERNAL, "reading the author log failed", "m1", was_sent=True)

    def failing(client, endpoints, method, request, *timeouts):
        results = fan_out(client, endpoints, method, request, *timeouts)
        if unreadable in request.revisions:
            return [replace(result, response=None, failure=failure) for result in results]
        return results

    monkeypatch.setattr(changes_service, "fan_out", failing)
    response = filtered(as_viewer, page, prefix, ADDRESS)
    assert response.status_code >= 500 and "reading the author log failed" in response.text
    assert filtered(as_viewer, page, prefix, "").status_code == 200


@pytest.mark.only_on_etcd
@pytest.mark.parametrize("page", PAGES)
def test_filter_says_that_it_has_only_the_consoles_records(as_editor, store, prefix, page) -> None:
    as_editor.post("/c/one/keys/new", {"key": show(prefix + b"a"), "value": "v"})
    created = store.revision()
    response = filtered(as_editor, page, prefix, "eddie")
    assert select(response, "[data-state=console-authors][data-incomplete]")
    assert revisions(response.text) == ([] if "deleted" in page else [created])


@pytest.mark.only_on_etcd
def test_history_says_that_etcd_records_no_authors(as_viewer, store, prefix) -> None:
    store.put(prefix, b"v")
    page = filtered(as_viewer, "history?", prefix, "")
    assert "(no author)" in text_of(page, ".change-title")
    assert "etcd records neither" in text_of(page, "[data-state=unknown-authors]")


def test_filter_asks_all_members_and_names_the_one_that_is_down(db, tmp_path) -> None:
    browser = browser_of(make_account("root"))
    with running_cluster(KEYDECK, tmp_path, 3) as members:
        Cluster.objects.create(slug="one", name="one", endpoints=members[0].client_url)
        written = []
        for member in members:
            with member.client() as client:
                written.insert(0, client.put("/k", "v").header.revision)
        clear_sampler_cache()
        page = filtered(browser, "history?", b"/k", ADDRESS)
        assert revisions(page.text) == written and "unanswered-authors" not in states(page)
        assert len(select(filtered(browser, "history?", b"/k", ""), "[data-fact=author]")) == 3
        members[2].kill()
        page = filtered(browser, "history?", b"/k", ADDRESS)
        assert members[2].name in text_of(page, "[data-incomplete]")
        reason = text_of(filtered(browser, "history?", b"/k", ""), "[data-state=unknown-authors]")
        assert reason.endswith(f"revision {written[0]}: {members[2].name} didn't answer.")


def test_change_of_a_user_is_also_found_by_its_address(db, tmp_path) -> None:
    with running_cluster(KEYDECK, tmp_path, flags=[FAST_HASHES]) as [member]:
        with member.client() as client:
            AuthAdmin(client).enable(password="pw")
        with as_user(member, "root") as client:
            revision = client.put("/k", "v").header.revision
        login = {"etcd_user": "root", "etcd_password_encrypted": encrypt("pw")}
        Cluster.objects.create(slug="one", name="one", endpoints=member.client_url, **login)
        browser = browser_of(make_account("root"))
        clear_sampler_cache()
        for author in ("root", ADDRESS):
            assert revisions(filtered(browser, "history?", b"/k", author).text) == [revision]
