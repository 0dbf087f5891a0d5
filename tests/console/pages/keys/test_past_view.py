"""A view of an earlier revision never leads to the present without saying so."""

from __future__ import annotations

import pytest
from django.urls import reverse

from console.domain.byte_text import show
from tests.console.support.pages import select, states, streamed, texts

pytestmark = pytest.mark.integration

PAST_VIEWS = {
    "folder": ("keys", {"prefix": "{}"}),
    "empty folder": ("keys", {"prefix": "{}later/"}),
    "key": ("key", {"key": "{}a"}),
    "missing key": ("key", {"key": "{}later/key"}),
    "search": ("key_search", {"prefix": "{}", "q": "a"}),
    "search without a match": ("key_search", {"q": "{}later"}),
    "search without a text": ("key_search", {}),
}


def keeps_revision(response, revision: int) -> bool:
    """Whether a response names the revision, or has nothing that was written after it."""
    if "attachment" in response.get("Content-Disposition", ""):
        return b"new value" not in (streamed(response) if response.streaming else response.content)
    route = response.wsgi_request.resolver_match.url_name
    if route == "restore_key":
        return response.context["old"].mod_revision == revision
    if route == "key_history":
        return all(int(row["value"]) <= revision for row in select(response, "input[name=a]"))
    filled_in = select(response, f"main input[value='{revision}']")
    return "past-revision" in states(response) or bool(filled_in)


@pytest.mark.parametrize("view", PAST_VIEWS)
def test_every_link_of_a_past_view_keeps_its_revision(as_admin, store, prefix, view: str) -> None:
    store.put(prefix + b"a", b"first value")
    revision = store.put(prefix + b"a", b"old value", store.grant_lease(3600))
    store.put_all({prefix + b"a": b"new value", prefix + b"later/key": b"new value"})
    route, query = PAST_VIEWS[view]
    query = {name: text.format(show(prefix)) for name, text in query.items()}
    page = as_admin.get(reverse(route, args=["one"]), query | {"rev": revision})
    assert "past-revision" in states(page)
    links = select(page, "main a[href^='/c/']")
    addresses = {link["href"] for link in links if "latest" not in link.text}
    assert addresses
    lost = [
        address
        for address in sorted(addresses)
        if not keeps_revision(as_admin.get(address, follow=True), revision)
    ]
    assert lost == []


def test_menu_of_a_past_view_offers_no_change_of_the_present(as_editor, store, prefix) -> None:
    query = {"prefix": show(prefix), "rev": store.put(prefix + b"a", b"v")}
    page = as_editor.get(reverse("keys", args=["one"]), query)
    verbs = [text.split()[0] for text in texts(page, "main .menu .pop > a")]
    assert verbs == ["Export", "Export", "Copy…", "Restore"]


def test_favourite_returns_to_the_past_view(as_viewer, store, prefix) -> None:
    query = {"key": show(prefix), "rev": store.put(prefix, b"v")}
    address = reverse("key", args=["one"], query=query)
    [form] = select(as_viewer.get(address), "form[action*=favourite]")
    assert as_viewer.post(form["action"], headers={"Referer": address}).url == address


def test_tree_shows_the_whole_folder_of_a_partial_name(as_viewer, store, prefix) -> None:
    store.put_all({prefix + name: b"v" for name in (b"item-1", b"item-20", b"item-21")})
    page = as_viewer.get(reverse("keys", args=["one"]), {"prefix": show(prefix + b"item-2")})
    assert texts(page, ".keys .name") == ["item-20", "item-21"]
    assert texts(page, "#tree .nm")[-3:] == ["item-1", "item-20", "item-21"]
