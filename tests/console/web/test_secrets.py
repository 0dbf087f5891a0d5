"""Secrets are masked on every page, and each way to read them leaves an audit row."""

from __future__ import annotations

import base64
from urllib.parse import urlencode

import pytest
from django.urls import reverse
from django.utils.timezone import now

from console.models import AuditRow
from tests.console.support.clock import YEARS
from tests.console.support.pages import select, states

SECRET = "hunter2"
pytestmark = [pytest.mark.integration, pytest.mark.also_on_etcd]


def url(page: str, **query: object) -> str:
    return f"{reverse(page, args=['one'])}?{urlencode(query)}"


def actions() -> list[str]:
    return [row.action for row in AuditRow.objects.all()]


@pytest.mark.parametrize(
    ("name", "template"), [("password", "{}"), ("db.json", '{{"token": "{}"}}')]
)
def test_pages_mask_a_secret_until_it_is_revealed(
    as_editor, store, prefix: bytes, name: str, template: str
) -> None:
    folder, key = prefix.decode(), prefix.decode() + name
    old = store.put(key.encode(), template.format(f"{SECRET}-old").encode())
    value = template.format(SECRET).encode()
    new = store.put(key.encode(), value)
    encodings = (SECRET, SECRET.encode().hex(" ")[:11], base64.b64encode(value).decode())
    for address in (
        url("keys", prefix=folder),
        url("key", key=key),
        url("key", key=key, **{"as": "hex"}),
        url("key_history", key=key, a=old, b=new),
        url("restore_key", key=key, rev=old),
        url("watch", prefix=folder),
        url("history", key=key, hide_field="other"),
        url("restore_previous", start=key, end=key + "0", revision=new),
        reverse("revision", args=["one", new]),
    ):
        page = as_editor.get(address, follow=True)
        assert not [text for text in encodings if text in page.text], address
        assert "secrets-masked" in states(page) and not actions(), address
        [link] = select(page, "#reveal a")
        as_editor.get(link["href"])  # a live page is loaded repeatedly
        revealed = as_editor.get(link["href"], follow=True)
        assert any(text in revealed.text for text in encodings), address
        assert actions() == ["reveal secrets"], address
        AuditRow.objects.all().delete()


def test_reveal_is_audited_again_after_the_clock_was_set_back(as_editor, store, prefix) -> None:
    key = prefix.decode() + "password"
    store.put(key.encode(), SECRET.encode())
    [link] = select(as_editor.get(url("key", key=key), follow=True), "#reveal a")
    as_editor.get(link["href"])
    AuditRow.objects.update(at=now() + YEARS)
    as_editor.get(link["href"])
    assert actions() == ["reveal secrets"] * 2


def test_every_way_around_the_mask_is_audited(as_editor, store, prefix: bytes) -> None:
    folder, key = prefix.decode(), prefix.decode() + "password"
    store.put(key.encode(), SECRET.encode())
    search = url("key_search", prefix=folder, q="hunt", **{"in": "values"})
    for address, action in {
        url("key_raw", key=key): "download value",
        url("edit_key", key=key): "open secret in editor",
        url("export_keys", prefix=folder): "export keys",
        search: "search values",
    }.items():
        assert as_editor.get(address).status_code == 200
        assert actions() == [action]
        AuditRow.objects.all().delete()
    assert "er2" not in as_editor.get(search).text.partition("<main")[2]
    conflict = as_editor.post(url("edit_key", key=key), {"base": 1, "value": "x"})
    assert conflict.status_code == 409 and actions()[0] == "open secret in editor"
    as_editor.post(url("export_selected"), {"key": key})
    assert actions()[0] == "export keys"
    assert SECRET not in str(list(AuditRow.objects.values()))
