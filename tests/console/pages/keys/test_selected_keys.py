"""Keys selected in a list are deleted or exported together."""

from __future__ import annotations

import html
import json
import re

import pytest
from django.urls import reverse

from console.pages.keys.views_selected import folder_of
from tests.console.support.pages import counts, select
from tests.console.support.store import Store

pytestmark = pytest.mark.django_db
DELETE = reverse("delete_selected", args=["one"])


def fields(text: str, name: str) -> list[str]:
    found = re.findall(rf'<input type="hidden" name="{name}" value="([^"]*)"', text)
    return [html.unescape(value) for value in found]


def plan(browser, keys: list[bytes]) -> dict[str, list[str]]:
    page = browser.post(DELETE, {"key": [key.decode() for key in keys]})
    assert page.status_code == 200
    assert f"Delete {len(keys)} keys" in page.text
    return {"key": fields(page.text, "key"), "base": fields(page.text, "base"), "step": ["start"]}


def test_selected_keys_are_deleted_and_others_stay(as_editor, store: Store, prefix) -> None:
    keys = [prefix + name for name in (b"a", b"c")]
    store.put_all(dict.fromkeys([*keys, prefix + b"b"], b"v"))
    response = as_editor.post(DELETE, plan(as_editor, keys))
    assert "2 keys deleted" in response.text
    assert [store.get(prefix + name) is None for name in (b"a", b"b", b"c")] == [True, False, True]


def test_nothing_is_deleted_if_a_selected_key_changed(as_editor, store: Store, prefix) -> None:
    keys = [prefix + b"a", prefix + b"b"]
    store.put_all(dict.fromkeys(keys, b"v"))
    planned = plan(as_editor, keys)
    store.put(prefix + b"b", b"newer")
    response = as_editor.post(DELETE, planned)
    assert response.status_code == 409
    assert "Nothing was deleted" in response.text
    assert all(store.get(key) for key in keys)


def test_selected_keys_are_exported(as_viewer, store: Store, prefix) -> None:
    store.put_all({prefix + b"a": b"1", prefix + b"b": b"2"})
    keys = [(prefix + name).decode() for name in (b"b", b"gone")]
    response = as_viewer.post(reverse("export_selected", args=["one"]), {"key": keys})
    entries = [json.loads(line) for line in response.text.splitlines()]
    assert [(entry["key"], entry["value"]) for entry in entries] == [(keys[0], "2")]


@pytest.mark.parametrize("keys", [[], [""], [str(number) for number in range(129)]])
def test_deleting_no_keys_or_too_many_keys_is_rejected(as_editor, keys) -> None:
    assert as_editor.post(DELETE, {"key": keys}).status_code == 400


@pytest.mark.parametrize(
    ("keys", "folder"),
    [
        ([b"/a/b/x", b"/a/b/y"], b"/a/b/"),
        ([b"/a/b", b"/a/c/d"], b"/a/"),
        ([b"/a/b"], b"/a/"),
        ([b"a", b"b"], b""),
    ],
)
def test_folder_of_selected_keys_is_their_deepest_common_folder(keys, folder) -> None:
    assert folder_of(keys) == folder


def test_restoring_deleted_keys_leaves_the_keys_between_them(
    as_editor, store: Store, prefix
) -> None:
    keys = [prefix + b"a", prefix + b"d"]
    store.put_all(dict.fromkeys([*keys, prefix + b"b"], b"v"))
    [link] = select(as_editor.post(DELETE, plan(as_editor, keys)), "main a[href*='/rewind']")
    store.put_all({prefix + b"b": b"changed", prefix + b"c": b"created"})
    planned = counts(as_editor.get(link["href"]))
    assert (planned["created"], planned["changed"], planned["deleted"]) == (2, 0, 0)
