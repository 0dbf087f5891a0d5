"""What all changes to many keys share: cautions, the selection, guards and Undo."""

from __future__ import annotations

import os

import pytest
from django.urls import reverse

from console.domain.byte_text import show
from console.domain.transfer.differences import effect as describe
from console.domain.transfer.prefixes import aligned, common_folder, neighbour
from console.jobs.transfer import plan
from console.models import AuditRow, Cluster, Job
from console.pages.transfer import views_preview
from kvserver.admin import batches
from tests.console.support.pages import counts, errors, fact, select, states, texts
from tests.console.support.previews import (
    apply,
    ask,
    effect,
    fields_of,
    follow,
    listed,
    press,
    values,
)

pytestmark = pytest.mark.integration

WAYS = ("restore", "copy", "move", "delete")


@pytest.fixture
def removal(as_editor, put, prefix, way: str):
    """A function that previews, in one of the `WAYS`, the removal of all keys under `prod`."""
    if way == "copy":
        # A copy that deletes more than half of the keys is held back.
        put(" ".join(f"source:{number} prod:{number}" for number in range(4)))
    earlier = put("unrelated")
    fields = {
        "restore": {"prefix": prefix + b"prod", "revision": earlier, "deletes": "on"},
        "copy": {"prefix": prefix + b"source", "target": prefix + b"prod", "deletes": "on"},
        "move": {"prefix": prefix + b"prod", "target": prefix + b"to"},
        "delete": {"prefix": prefix + b"prod"},
    }
    return lambda: ask(as_editor, f"{way}_keys", **fields[way])


@pytest.mark.also_on_etcd
@pytest.mark.parametrize("way", WAYS)
def test_leased_keys_and_neighbouring_folders_are_left_alone(
    as_editor, store, put, prefix, removal, way
) -> None:
    put("prod prod/a prod-eu/a prod.bak")
    store.put(prefix + b"prod/lock", b"", store.grant_lease(6000))
    before, page = values(prefix), removal()
    assert listed(page, prefix) == ["prod", "prod/a", "prod-eu/a", "prod.bak", "prod/lock"]
    named = [name.removeprefix(show(prefix)) for name in texts(page, ".banner .mono")]
    assert named == ["prod-eu/", "prod.bak", "prod/lock"]
    verb = "Move" if way == "move" else "Delete"
    assert effect(page) == f"{verb} 2 keys"
    result = apply(as_editor, page)
    assert effect(result) == f"{verb}d 2 keys"
    assert before.keys() - values(prefix).keys() == {b"prod", b"prod/a"}
    apply(as_editor, follow(as_editor, result, "Undo"))
    assert values(prefix) == before


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("is_atomic", [True, False])
def test_key_that_changes_after_the_preview_is_kept(
    as_editor, put, prefix, removal, is_atomic, monkeypatch
) -> None:
    monkeypatch.setattr(batches, "OPS_MAX", 128 if is_atomic else 2)
    put("prod/a prod/b prod/c")
    page = removal()
    put("prod/b prod/bb", b"theirs")
    result = apply(as_editor, page)
    assert texts(result, "[data-state=has-conflicts] a") == [f"{show(prefix)}prod/b"]
    theirs = {b"b": b"theirs", b"bb": b"theirs"}
    assert values(prefix + b"prod/") == theirs | ({b"a": b"v", b"c": b"v"} if is_atomic else {})
    again = follow(as_editor, result, "Preview again")
    assert fact(again, "changed-selected") == "Left alone."
    apply(as_editor, again)
    assert values(prefix + b"prod/") == theirs


def test_only_selected_keys_are_written_across_pages_and_filters(
    as_editor, put, prefix, monkeypatch
) -> None:
    monkeypatch.setattr(views_preview, "PAGE_ROWS", 2)
    put("from/a from/b from/c", b"new")
    put("to/a to/x to/y", b"old")
    page = ask(
        as_editor, "copy_keys", prefix=prefix + b"from/", target=prefix + b"to", deletes="on"
    )
    page = press(as_editor, page, "Accept")
    assert effect(page) == "Create 2, change 1 and delete 2 keys"
    assert listed(page, prefix) == ["to/x", "to/y"]
    page = press(as_editor, page, "Next", ticked=fields_of(page)["ticked"][1:])
    assert listed(page, prefix) == ["to/a", "to/b"]
    page = press(as_editor, page, text="TO/C")
    assert (listed(page, prefix), fact(page, "hidden")) == (["to/c"], "3")
    page = press(as_editor, page, "Deselect these")
    assert effect(apply(as_editor, page)) == "Created 1, changed 1 and deleted 1 key"
    assert values(prefix + b"to/") == {b"a": b"new", b"b": b"new", b"x": b"old"}
    assert AuditRow.objects.get(action="copy keys").detail.endswith("deleted 1 key")


def test_select_all_adds_no_leased_key_until_they_are_included(
    as_editor, store, put, prefix
) -> None:
    put("one two")
    store.put(prefix + b"lock", b"", store.grant_lease(6000))
    page = press(as_editor, ask(as_editor, "delete_keys", prefix=prefix), "Select none")
    assert errors(apply(as_editor, page)) == {"selection"}
    for label, text, count in (
        ("Select all", "", 2),
        ("Include", "", 3),
        ("Leave alone", "", 2),
        ("Filter", "/two", 2),
        ("Select only these", "/two", 1),
    ):
        page = press(as_editor, page, label, text=text)
        assert effect(page).split()[1] == str(count), label
    apply(as_editor, page)
    assert values(prefix).keys() == {b"one", b"lock"}


def test_selection_that_another_tab_has_changed_is_shown_again(
    as_editor, put, prefix, monkeypatch
) -> None:
    monkeypatch.setattr(views_preview, "PAGE_ROWS", 1)
    put("a b")
    page = press(as_editor, ask(as_editor, "delete_keys", prefix=prefix), "Select none")
    press(as_editor, page, "Select all")
    again = apply(as_editor, page, ticked=fields_of(page)["listed"])
    assert (again.status_code, effect(again), len(values(prefix))) == (409, "Delete 2 keys", 2)


def test_key_that_the_button_has_not_counted_is_not_written(as_editor, put, prefix) -> None:
    put("a b")
    page = press(as_editor, ask(as_editor, "delete_keys", prefix=prefix), ticked=["1"])
    again = apply(as_editor, page, ticked=["1", "2"])
    assert (again.status_code, effect(again), len(values(prefix))) == (409, "Delete 2 keys", 2)
    assert effect(apply(as_editor, again, ticked=["2"])) == "Deleted 1 key"


def test_preview_is_applied_once_by_its_owner_on_its_connection(
    as_editor, as_admin, cluster, put, prefix
) -> None:
    put("a")
    page = ask(as_admin, "delete_keys", prefix=prefix)
    assert apply(as_editor, page).status_code == 404
    Cluster.objects.create(slug="two", name="two", endpoints=cluster.endpoints)
    elsewhere = select(page, "#apply")[0]["formaction"].replace("/c/one/", "/c/two/")
    assert as_admin.post(elsewhere, fields_of(page)).status_code == 410
    assert [effect(apply(as_admin, page)) for _ in range(2)] == ["Deleted 1 key"] * 2
    assert Job.objects.count() == 1


def test_double_click_leads_to_the_result_of_one_job(as_editor, put, prefix, monkeypatch) -> None:
    put("a")
    page = ask(as_editor, "delete_keys", prefix=prefix)

    def overtake(request) -> bool:
        monkeypatch.setattr(views_preview, "is_confirmed", lambda request: True)
        return bool(apply(as_editor, page))

    monkeypatch.setattr(views_preview, "is_confirmed", overtake)
    assert (effect(apply(as_editor, page)), Job.objects.count()) == ("Deleted 1 key", 1)


def test_production_cluster_needs_its_name(as_editor, cluster, put, prefix) -> None:
    Cluster.objects.update(environment=Cluster.Environment.PRODUCTION)
    put("a")
    page = ask(as_editor, "delete_keys", prefix=prefix)
    for typed in ("", "two"):
        page = apply(as_editor, page, confirm=typed)
        assert (page.status_code, errors(page), len(values(prefix))) == (422, {"confirm"}, 1)
    assert effect(apply(as_editor, page, confirm="one")) == "Deleted 1 key"


def test_undo_of_a_deletion_keeps_newer_work(as_editor, put, prefix) -> None:
    put("a b", b"old")
    result = apply(as_editor, ask(as_editor, "delete_keys", prefix=prefix))
    put("a new", b"newer")
    page = follow(as_editor, result, "Undo")
    assert (listed(page, prefix), effect(page)) == (["b", "a"], "Create 1 key")
    apply(as_editor, page)
    assert values(prefix) == {b"a": b"newer", b"b": b"old", b"new": b"newer"}


def test_large_preview_is_computed_by_a_job(as_editor, put, prefix, monkeypatch) -> None:
    monkeypatch.setattr(views_preview, "REQUEST_KEYS_MAX", 3)
    revision = put("a b c d", b"old")
    put("a d")
    page = ask(as_editor, "restore_keys", prefix=prefix, revision=revision)
    assert (Job.objects.get().kind, counts(page)) == ("compare", {"same": 2, "change": 2})
    monkeypatch.setattr(plan, "KEYS_MAX", 3)
    assert "ended-early" in states(ask(as_editor, "delete_keys", prefix=prefix))
    assert effect(apply(as_editor, page)) == "Changed 2 keys"


def test_old_previews_are_deleted_before_applied_plans(as_editor, put, prefix, monkeypatch) -> None:
    monkeypatch.setattr(plan, "PREVIEWS_MAX", 2)
    put("a")
    pages = [ask(as_editor, "delete_keys", prefix=prefix) for _ in range(3)]
    modes = [path.stat().st_mode & 0o777 for path in plan.directory().iterdir()]
    assert modes == [0o600] * 2
    result = apply(as_editor, pages[2])
    for path in plan.directory().iterdir():
        os.utime(path, (1, 1))
    plan.remove_old_plans()
    assert [apply(as_editor, page).status_code for page in pages[:2]] == [410, 410]
    assert effect(follow(as_editor, result, "Undo")) == "Create 1 key"


@pytest.mark.parametrize(
    "query",
    ["", "?key=", "?prefix=%5C", "?" + "&".join(f"key={n}" for n in range(129))],
    ids=range(4),
)
def test_deletion_without_a_valid_selection_is_rejected(as_editor, query) -> None:
    assert as_editor.get(reverse("delete_keys", args=["one"]) + query).status_code == 400


@pytest.mark.parametrize(
    ("prefix", "key", "other"),
    [
        (b"/prod", b"/prod-eu/a/b", b"/prod-eu/"),
        (b"/prod", b"/prod:1", b"/prod:1"),
        (b"/prod", b"/prod/a", b""),
        (b"/prod", b"/prod", b""),
        (b"user:1", b"user:1:name", b""),
        (b"user:1", b"user:10:name", b"user:10:"),
        (b"app:prod", b"app:prod:url/a", b""),
        (b"app:prod", b"app:prod/a", b""),
        (b"app:prod", b"app:production:url/a", b"app:production:"),
        (b"app", b"app.port", b""),
        (b"example.com", b"example.com.au/a", b"example.com.au/"),
        (b"/jobs/2026-", b"/jobs/2026-01/a", b""),
        (b"", b"a", b""),
    ],
)
def test_neighbour_is_the_other_folder_that_a_prefix_matches(prefix, key, other) -> None:
    assert neighbour(prefix, key) == other


def test_missing_separator_is_added_to_either_prefix() -> None:
    assert aligned(b"/a/", b"/b") == aligned(b"/a", b"/b/") == (b"/a/", b"/b/")
    assert aligned(b"", b"/b/") == (b"", b"/b/")


def test_common_folder_is_the_deepest_one() -> None:
    assert common_folder(b"/a/bc/x", b"/a/bd/y") == common_folder(b"/a/b") == b"/a/"
    assert common_folder(b"a", b"b") == b""


def test_effect_names_each_kind() -> None:
    assert describe({"delete": 1072, "change": 23}) == "Change 23 and delete 1,072 keys"
