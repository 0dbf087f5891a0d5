"""Hostile keys, values and names are escaped on every page that shows them."""

from __future__ import annotations

import json
import re

import pytest
from django.core.files.uploadedfile import SimpleUploadedFile
from django.test import Client as Browser
from django.urls import reverse

from console.domain.byte_text import show
from console.jobs import runner as work
from console.models import Cluster
from console.web.key_urls import query_url
from tests.console.support.hostile import HOSTILE
from tests.console.support.pages import select, streamed
from tests.console.support.previews import apply, ask
from tests.console.support.store import Store

pytestmark = pytest.mark.integration

MORE = {b"large": b"0123456789abcdef" * 65536, b"/" + b"long-segment-" * 300: b"long"}
MARKUP = ("<script>alert", "<img src=x")
INVISIBLE = ("\u202e", "\x00", "\ufffd")
"""The right-to-left override, NUL, and the replacement character."""

ABOUT_A_KEY = (
    *("key", "edit_key", "delete_key", "rename_key", "duplicate_key", "key_access", "watch"),
)
ABOUT_A_RANGE = ("keys", "history", "delete_keys", "key_search", "watch", "key_tree")


@pytest.fixture(autouse=True)
def jobs_are_done_at_once(monkeypatch, settings, tmp_path) -> None:
    settings.CONSOLE_DIR = tmp_path
    monkeypatch.setattr(work, "launch", lambda job: work.execute(job.pk))


def assert_text(answer, where: str) -> None:
    assert answer.status_code < 500, where
    text = streamed(answer).decode() if answer.streaming else answer.text
    if answer.headers.get("Content-Disposition", "").startswith("attachment"):
        return  # downloads are unchanged; other tests cover them
    for raw in MARKUP:
        assert raw not in text, (where, raw)
    # The edit field contains the unchanged value.
    shown = re.sub(r"<textarea.*?</textarea>", "", text, flags=re.DOTALL)
    for raw in INVISIBLE:
        assert raw not in shown, (where, raw)


def check_page(browser: Browser, view: str, *args: object, **params: object) -> None:
    address = query_url(reverse(view, args=["one", *args]), **params)
    assert_text(browser.get(address, follow=True), address)


@pytest.mark.parametrize("key", [*HOSTILE, *MORE])
def test_keys_are_escaped_on_every_page(
    as_editor: Browser, store: Store, prefix, key: bytes
) -> None:
    name, value = prefix + key, {**HOSTILE, **MORE}[key]
    first = store.put(name, b"before" + value[:100])
    last = store.put(name, value)
    for view in ABOUT_A_KEY:
        check_page(as_editor, view, key=show(name))
    for decoder in ("text", "yaml", "hex"):
        check_page(as_editor, "key", key=show(name), **{"as": decoder})
    check_page(as_editor, "key_history", key=show(name), a=first, b=last)
    check_page(as_editor, "restore_key", key=show(name), rev=first)
    check_page(as_editor, "palette_keys", q=show(name[:200]))
    check_page(as_editor, "palette_search", q=show(name[1:200]))


def test_lists_of_keys_are_escaped(as_editor: Browser, store: Store, prefix) -> None:
    every = {prefix + key: value for key, value in {**HOSTILE, **MORE}.items()}
    first = store.put_all(dict.fromkeys(every, b"before"))
    lease = store.grant_lease(6000)
    for key, value in every.items():
        last = store.put(key, value, lease)
    store.put(prefix + b"gone<script>alert(1)</script>\xff", b"v")
    gone = store.delete(prefix + b"gone<script>alert(1)</script>\xff")
    for view in ABOUT_A_RANGE:
        check_page(as_editor, view, prefix=show(prefix))
    check_page(as_editor, "history", prefix=show(prefix), show="deleted")
    for words in ("<script>", "gpj", r"nul\x00", r"\xff"):
        check_page(as_editor, "key_search", q=words, prefix=show(prefix))
        check_page(as_editor, "key_search", q=words, prefix=show(prefix), **{"in": "values"})
    assert_text(
        ask(as_editor, "restore_keys", prefix=prefix, revision=first, deletes="on"), "restore"
    )
    assert_text(ask(as_editor, "move_keys", prefix=prefix, target=b"/<script>\xff/"), "move")
    for revision in (first, last, gone):
        check_page(as_editor, "revision", revision)
    check_page(as_editor, "leases")
    check_page(as_editor, "lease", f"{lease:x}")
    check_page(as_editor, "revoke_lease", f"{lease:x}")


@pytest.mark.parametrize("key", HOSTILE)
def test_responses_to_forms_are_escaped(
    as_editor: Browser, store: Store, prefix, key: bytes
) -> None:
    name = prefix + key
    base = store.put(name, b"theirs")

    def send(view: str, address: str = "", **fields: object):
        url = reverse(view, args=["one"]) + address
        answer = as_editor.post(url, fields, follow=True)
        assert_text(answer, url)
        return answer

    at = query_url("", key=show(name))
    conflict = {"value": "<script>alert(1)</script>", "base": base - 1, "step": "put"}
    send("edit_key", at, **conflict)
    send("edit_key", at, **conflict | {"base": base, "step": "review"})
    send("new_key", key=show(name), value="\u202e")  # the key already exists
    send("rename_key", at, new=show(name), base=base)
    entry = json.dumps({"key_base64": "", "value": ""}).replace('""', '"eA=="', 1)
    for title, data in ((show(key) or "x", entry), ("\u202egpj.ndjson", "{")):
        file = SimpleUploadedFile(title.replace("/", "_"), data.encode())
        plan = send("import_keys", file=file)
        if select(plan, "#apply"):
            assert_text(apply(as_editor, plan), "the result")
    send("delete_key", at, base=base)
    assert_text(as_editor.get(reverse("keys", args=["one"])), "the toast of it")


def test_cluster_names_with_invisible_characters_are_rejected(
    as_admin: Browser, cluster: Cluster
) -> None:
    # Such a name could imitate another one. Markup in a name is shown as text.
    fields = {"environment": "development", "colour": "teal", "endpoints": cluster.endpoints}
    for name in ("\u202eeno", "a\x07b", "\u200b"):
        answer = as_admin.post(reverse("new_cluster"), {"name": name, **fields})
        assert answer.status_code == 422
        assert "invisible characters" in answer.text
    answer = as_admin.post(reverse("new_cluster"), {"name": "<script>alert(1)", **fields})
    assert answer.status_code == 302
    slug = Cluster.objects.exclude(slug="one").get().slug
    for address in (f"/c/{slug}/keys", "/clusters", f"/clusters/{slug}", "/audit", "/accounts/new"):
        assert_text(as_admin.get(address), address)
