"""On etcd, old revisions are replayed only if the user asks for it, because writes would wait."""

from __future__ import annotations

import pytest

from console.domain.byte_text import show
from kvserver.admin.history import replay_limit
from kvserver.client.watch_stream import WatchStream
from tests.console.support.pages import revisions, select, states, texts
from tests.tools.cli.calling import call

pytestmark = [pytest.mark.integration, pytest.mark.also_on_etcd]


@pytest.fixture
def old(store, prefix, monkeypatch) -> list[int]:
    """The revisions at which `gone` was put and deleted, and `kept` was put twice."""
    monkeypatch.setattr(replay_limit, "RECENT_REVISIONS", 2)
    written = [store.put(prefix + b"gone", b"1"), store.delete(prefix + b"gone")]
    written += [store.put(prefix + b"kept", value) for value in (b"1", b"2")]
    for _ in range(2):
        store.put(b"/elsewhere", b"")
    return written


def search(browser, page):
    [form] = select(page, "form.costly")
    fields = {field["name"]: field["value"] for field in select(form, "input")}
    return browser.get(form["action"], fields)


@pytest.mark.only_on_etcd
def test_opening_a_page_watches_no_old_revision(as_admin, store, prefix, old, monkeypatch) -> None:
    def create(stream, request):
        starts.append(request.start_revision)
        original(stream, request)

    starts, original = [], WatchStream.create
    monkeypatch.setattr(WatchStream, "create", create)
    store.compact(old[0])
    for path in (
        "maintenance",
        f"maintenance?revision={old[2]}",
        "history",
        "history?show=deleted",
        "history?show=counts&older=1",
        f"history?until={old[2]}",
        f"key/history?key={show(prefix)}gone",
        f"key/history?key={show(prefix)}kept",
        f"revision/{old[2]}",
        "watch",
    ):
        assert as_admin.get(f"/c/one/{path}").status_code == 200, path
        # A watch from a compacted revision is cancelled before anything is read.
        assert not [start for start in starts if old[0] <= start <= old[-1]], path
    assert old[-1] + 1 in starts


@pytest.mark.parametrize(
    "path", ["history?prefix=", "history?show=deleted&prefix=", "key/history?key="]
)
def test_pages_stop_and_warn_only_on_etcd(as_viewer, server, prefix, old, path) -> None:
    page = as_viewer.get(f"/c/one/{path}{show(prefix)}gone")
    assert (old[1] in revisions(page.text)) == server.is_keydeck
    assert ("can delay" in page.text) != server.is_keydeck


@pytest.mark.parametrize("command", ["history", "history --prefix --limit=5", "undelete"])
def test_kvctl_needs_all_for_old_revisions_only_on_etcd(server, prefix, old, command) -> None:
    flags = [f"--endpoints={server.client_url}", "--command-timeout=60s"]
    arguments = [*flags, *command.split(), f"{show(prefix)}gone"]
    result = call(*arguments)
    if not server.is_keydeck:
        assert "--all" in result.err and "gone" not in result.out
        result = call(*arguments, "--all")
    assert "gone" in result.out and "--all" not in result.err


def test_old_versions_of_an_existing_key_need_no_search(as_viewer, prefix, old) -> None:
    page = as_viewer.get("/c/one/key/history", {"key": show(prefix + b"kept")})
    assert revisions(page.text) == [old[3], old[2]]


@pytest.mark.parametrize(
    ("path", "found"),
    [
        ("history?prefix={}", [3, 2]),
        ("history?prefix={}&show=deleted", [1]),
        ("key/history?key={}gone", [1, 0]),
    ],
)
@pytest.mark.only_on_etcd
def test_search_doubles_its_reach_and_stops_at_a_find(as_viewer, prefix, old, path, found) -> None:
    page = as_viewer.get("/c/one/" + path.format(show(prefix)))
    assert not revisions(page.text) and "older" in states(page)
    page = search(as_viewer, page)
    assert select(page, "form.costly [name=at]")[0]["value"] == str(old[1])  # 2 revisions, then 4
    if "searching" in states(page):
        page = search(as_viewer, page)
    assert revisions(page.text) == [old[index] for index in found]
    assert "searching" not in states(page)


@pytest.mark.only_on_etcd
def test_button_reads_an_old_revision(as_viewer, old) -> None:
    page = search(as_viewer, as_viewer.get(f"/c/one/revision/{old[3]}"))
    assert texts(page, ".what-changed") == ["1 → 2"]


def test_search_continues_until_it_finds_a_change_or_is_cancelled(
    as_viewer, prefix, old, monkeypatch
) -> None:
    monkeypatch.setattr("kvserver.admin.history.changes.FIRST_WINDOW_REVISIONS", 2)
    monkeypatch.setattr("console.cluster_api.timeline.SEARCH_SECONDS", -1)
    monkeypatch.setattr("kvserver.admin.history.changes.GROWTH_MAX", 1)
    page = search(as_viewer, as_viewer.get("/c/one/history", {"prefix": show(prefix + b"gone")}))
    assert select(page, "form.costly")[0]["hx-replace-url"] == "false"  # Reload starts again
    [cancel] = select(page, "[data-state=searching] a")
    assert "searching" not in states(as_viewer.get(cancel["href"]))
    page = search(as_viewer, page)
    assert revisions(page.text) == [old[1], old[0]] and "searching" not in states(page)


@pytest.mark.only_on_etcd
def test_revisions_of_a_large_import_are_not_recent(as_viewer, store, prefix, monkeypatch) -> None:
    monkeypatch.setattr(replay_limit, "RECENT_BYTES_MAX", 5000)
    monkeypatch.setattr(replay_limit, "SMALL_DATABASE_BYTES", 0)
    store.put_all({prefix + b"%d" % number: b"" for number in range(100)})
    later = store.put(prefix, b"")
    page = as_viewer.get("/c/one/history", {"prefix": show(prefix)})
    assert revisions(page.text) == [later] and "older" in states(page)
    assert "Much data was written or deleted" in page.text
    # The button turns the page, but a reload must not search again.
    address = select(page, "form.costly")[0]["hx-replace-url"]
    assert f"at={later - 1}" in address
    reloaded = as_viewer.get(address)
    assert "older" in states(reloaded) and not revisions(reloaded.text)


def test_older_page_without_changes_does_not_deny_the_newer_ones(as_viewer, store, prefix) -> None:
    store.put(prefix + b"other", b"")
    revision = store.put(prefix + b"new", b"")
    page = as_viewer.get("/c/one/history", {"prefix": show(prefix + b"new"), "at": revision - 1})
    assert "No earlier changes" in page.text and "will appear here" not in page.text


def test_emptied_value_is_named(as_viewer, store, prefix) -> None:
    store.put(prefix, b"x")
    store.put(prefix, b"")
    page = as_viewer.get("/c/one/history", {"prefix": show(prefix)})
    assert texts(page, ".what-changed")[0] == "Empty value"
