"""An import, copy or restore never leaves a mixture of two lists."""

from __future__ import annotations

import json

import pytest
from django.core.files.uploadedfile import SimpleUploadedFile
from django.urls import reverse

from console.cluster_api import OutcomeUnknown
from console.models import Job
from tests.console.support.pages import text_of
from tests.console.support.previews import (
    apply,
    apply_with,
    ask,
    fields_of,
    follow,
    press,
    refuse,
    values,
)

pytestmark = pytest.mark.integration

OLD_LIST = "routes/0/path routes/0/public routes/1/path"
NEW_LIST = {"routes": [{"path": "/admin"}]}


def preview(browser, prefix: bytes, document: object):
    file = SimpleUploadedFile("keys.json", json.dumps(document).encode())
    return ask(browser, "import_keys", file=file, prefix=prefix, deletes="on")


def resumed(browser):
    page = browser.get(reverse("key_job", args=["one", Job.objects.latest("pk").pk]))
    return follow(browser, page, "Resume")


def settings_named(count: int) -> dict[str, str]:
    return {f"a{number}": "v" for number in range(count)}


def copy(browser, prefix: bytes, **fields):
    return ask(browser, "copy_keys", prefix=prefix + b"src/", target=prefix + b"c/", **fields)


def test_copy_replaces_a_list_as_a_whole(as_editor, put, prefix) -> None:
    put("c/routes/0/path c/routes/0/public c/routes/1/path c/a c/b src/a src/b")
    put("src/routes/0/path", b"/admin")
    before = values(prefix)
    assert 'or use "Also delete"' in text_of(copy(as_editor, prefix), "[data-state=unusual]")
    page = copy(as_editor, prefix, deletes="on")
    refused = apply(as_editor, page, ticked=fields_of(page)["ticked"][1:])
    assert "mixture" in refused.text and values(prefix) == before
    apply(as_editor, copy(as_editor, prefix, deletes="on"))
    assert values(prefix + b"c/routes/") == {b"0/path": b"/admin"}


def test_list_is_copied_without_its_leased_keys(as_editor, store, put, prefix) -> None:
    put("src/shards/0/size")
    store.client.put(prefix + b"src/shards/0/owner", "a", lease=store.client.grant_lease(600).ID)
    apply(as_editor, press(as_editor, copy(as_editor, prefix), "Accept"))
    assert values(prefix + b"c/") == {b"shards/0/size": b"v"}


@pytest.mark.parametrize("others", [0, 150])
@pytest.mark.parametrize("old", [OLD_LIST, "routes/0/path routes/1/path"])
def test_list_that_changes_after_the_preview_is_skipped(as_editor, put, prefix, old, others):
    put(f"{old} x y")
    page = preview(as_editor, prefix, NEW_LIST | {"x": "v", "y": "v"} | settings_named(others))
    put("routes/0/public", b"true")
    before = values(prefix + b"routes/")
    assert "has-conflicts" in apply(as_editor, page).text
    assert values(prefix + b"routes/") == before
    assert len(values(prefix + b"a")) == others


def test_resumed_import_skips_a_list_that_has_changed(as_editor, put, prefix, monkeypatch) -> None:
    put("routes/0/path")
    page = preview(as_editor, prefix, settings_named(150) | NEW_LIST)
    apply_with(as_editor, page, monkeypatch, refuse)
    put("routes/0/public")
    apply(as_editor, resumed(as_editor))
    assert values(prefix + b"routes/") == {b"0/path": b"v", b"0/public": b"v"}


def test_long_list_is_resumed(as_editor, prefix, monkeypatch) -> None:
    page = preview(as_editor, prefix, {"list": list(range(300))})
    apply_with(as_editor, page, monkeypatch, refuse)
    apply(as_editor, resumed(as_editor))
    assert len(values(prefix)) == 300


def test_resumed_long_list_keeps_its_guard(as_editor, put, prefix, monkeypatch) -> None:
    page = preview(as_editor, prefix, {"list": [{"path": "/admin"}] * 300})
    apply_with(as_editor, page, monkeypatch, refuse)
    put("list/299/public")
    assert "has-conflicts" in apply(as_editor, resumed(as_editor)).text
    assert values(prefix + b"list/299/") == {b"public": b"v"}


def test_long_list_is_resumed_after_a_lost_response(as_editor, prefix, monkeypatch) -> None:
    def lose_response(send):
        send()
        raise OutcomeUnknown("UNAVAILABLE", "gone", "http://h:1")

    page = preview(as_editor, prefix, {"list": list(range(300))})
    apply_with(as_editor, page, monkeypatch, lose_response)
    apply(as_editor, resumed(as_editor))
    assert len(values(prefix)) == 300


def test_restore_of_one_item_objects_to_a_field_that_it_would_keep(as_editor, put, prefix) -> None:
    revision = put("routes/0/path routes/1/path")
    put("routes/1/path routes/1/public", b"new")
    page = ask(as_editor, "restore_keys", prefix=prefix + b"routes/1/", revision=revision)
    assert "routes/1/public behind" in text_of(page, "[data-state=unusual]")
    assert "Nothing was changed" in apply(as_editor, page).text


def test_one_of_several_records_is_restored(as_editor, put, prefix) -> None:
    revision = put("users/0/name users/1/name")
    put("users/0/name users/1/name", b"new")
    page = ask(as_editor, "restore_keys", prefix=prefix, revision=revision)
    assert (
        "name it as the folder" in apply(as_editor, page, ticked=fields_of(page)["ticked"][:1]).text
    )
    apply(as_editor, ask(as_editor, "restore_keys", prefix=prefix + b"users/0/", revision=revision))
    assert list(values(prefix).values()) == [b"v", b"new"]


def test_accepted_records_are_selected_singly_while_more_are_added(as_editor, put, prefix) -> None:
    revision = put("users/0/name users/1/name")
    put("users/0/name users/1/name users/2/name", b"new")
    page = ask(as_editor, "restore_keys", prefix=prefix, revision=revision)
    page = press(as_editor, page, "Accept")  # the third record stays
    put("users/3/name", b"new")
    apply(as_editor, page, ticked=fields_of(page)["ticked"][:1])
    assert list(values(prefix).values()) == [b"v", b"new", b"new", b"new"]


@pytest.mark.parametrize(
    "document", [{"list": list(range(300))}, {name: [1] for name in settings_named(128)}]
)
def test_lists_that_exceed_one_transaction_are_written(as_editor, prefix, document) -> None:
    apply(as_editor, preview(as_editor, prefix, document))
    assert len(values(prefix)) == sum(map(len, document.values()))
