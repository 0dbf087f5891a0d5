"""The key tree: its levels compared with a simple model, its number of requests, and its pages."""

from __future__ import annotations

import html
import re

import pytest
from django.urls import reverse
from hypothesis import given, settings
from hypothesis import strategies as st

from console.domain.byte_text import show
from console.domain.keys.tree import NODES_MAX, Branch, base_of, folder_of, folders_of, read_branch
from console.domain.records import Key, Part
from kvserver.client.key_ranges import KeyRange
from tests.console.support.pages import compact, states, texts
from tests.console.support.store import Store

pytestmark = pytest.mark.integration


class Model:
    """An in-memory key store that serves range reads (spec/kv.md R3, R4, R9) and counts them."""

    def __init__(self, keys: list[bytes]) -> None:
        self.keys = sorted(set(keys))
        self.calls = 0

    def __call__(self, keys: KeyRange, limit: int, revision: int) -> Part:
        self.calls += 1
        assert self.calls == 1 or revision == 7  # one revision after the first answer
        inside = [key for key in self.keys if key in keys]
        found = tuple(Key(key, None, 1, 1, 1, 0) for key in inside[:limit])
        return Part(found, len(inside), 7, len(inside) > limit)


def expected(keys: list[bytes], prefix: bytes, separator: bytes) -> list[tuple[bytes, int | None]]:
    """Compute a level's rows by brute force: (path, number of keys), with None for a single key."""
    rows: dict[bytes, int | None] = {}
    for key in sorted(set(keys)):
        if not key.startswith(prefix):
            continue
        folder = folder_of(key, prefix, separator)
        if folder is None:
            rows[key] = None
        else:
            rows[folder] = (rows.get(folder) or 0) + 1
    return list(rows.items())


def all_pages(model: Model, prefix: bytes, separator: bytes) -> list[Branch]:
    pages, start = [], None
    while True:
        model.calls = 0
        page = read_branch(model, prefix, separator, start=start, revision=7 if start else 0)
        assert model.calls == page.calls <= 31
        assert len(page.nodes) <= NODES_MAX
        pages.append(page)
        start = page.rest
        if start is None:
            return pages


def rows_of(pages: list[Branch]) -> list[tuple[bytes, int | None]]:
    return [(n.path, n.count if n.is_folder else None) for page in pages for n in page.nodes]


KEYS = st.lists(
    st.binary(min_size=1, max_size=6).map(lambda b: bytes(b"/a\xffb"[c % 4] for c in b))
)


@settings(max_examples=150, deadline=None)
@given(
    KEYS, st.sampled_from([b"", b"/", b"a", b"/a/", b"\xff"]), st.sampled_from([b"/", b"a", b"//"])
)
def test_folder_listing_contains_exactly_the_folders_direct_keys_and_subfolders(
    keys, prefix, separator
) -> None:
    model = Model(keys)
    pages = all_pages(model, prefix, separator)
    assert rows_of(pages) == expected(keys, prefix, separator)
    assert pages[0].total == sum(1 for key in model.keys if key.startswith(prefix))


def test_listing_large_folders_needs_one_etcd_call_per_folder() -> None:
    keys = [b"/f%02d/%04d" % (f, n) for f in range(30) for n in range(500)]
    model = Model(keys)
    page = read_branch(model, b"", b"/")
    assert [(n.path, n.count) for n in page.nodes] == [(b"/f%02d/" % f, 500) for f in range(30)]
    assert model.calls <= 31


@pytest.mark.parametrize(
    "keys",
    [
        [b"/%05d/x/%d" % (f, n) for f in range(300) for n in range(9)],
        [b"/%05d" % n for n in range(5000)],
        [b"/%05d/x" % n for n in range(3000)],
        [b"flat-%05d" % n for n in range(3000)],
    ],
    ids=["folders", "keys", "folders of one", "no separator"],
)
def test_large_folder_is_listed_completely_in_pages_of_limited_size(keys: list[bytes]) -> None:
    pages = all_pages(Model(keys), b"", b"/")
    rows = rows_of(pages)
    assert rows == expected(keys, b"", b"/")


def test_folder_listing_can_continue_after_a_timeout() -> None:
    model = Model([b"/f%02d/%d" % (f, n) for f in range(20) for n in range(50)])
    page = read_branch(model, b"", b"/", is_out_of_time=lambda: model.calls >= 3)
    assert page.calls == 3
    assert page.rest is not None
    assert page.nodes[-1].count is None  # unknown counts are not estimated
    again = read_branch(model, b"", b"/", start=page.rest, revision=page.revision)
    assert [n.path for n in (*page.nodes, *again.nodes)] == [b"/f%02d/" % f for f in range(20)]


def test_folder_can_also_be_a_key() -> None:
    page = read_branch(Model([b"/a", b"/a/", b"/a/x", b"/a//y"]), b"", b"/")
    assert [(n.path, n.is_folder, n.count) for n in page.nodes] == [
        (b"/a", False, None),
        (b"/a/", True, 3),
    ]
    assert page.nodes[1].key is not None
    inside = read_branch(Model([b"/a/", b"/a/x", b"/a//y"]), b"/a/", b"/")
    assert [(n.path, n.name) for n in inside.nodes] == [
        (b"/a/", b""),
        (b"/a//", b"/"),
        (b"/a/x", b"x"),
    ]


def test_path_is_split_into_its_parent_folders() -> None:
    assert folders_of(b"/app/pay/cfg", b"/") == [b"/app/", b"/app/pay/"]
    assert folders_of(b"/app/pay/", b"/") == [b"/app/", b"/app/pay/"]
    assert folders_of(b"a::b::c", b"::") == [b"a::", b"a::b::"]
    assert folders_of(b"/a//b", b"/") == [b"/a/", b"/a//"]
    assert folders_of(b"/", b"/") == folders_of(b"x", b"/") == folders_of(b"/a/b", b"") == []
    assert base_of(b"/app/pa", b"/") == b"/app/"


# --- pages, against a real server -----------------------------------------------------------------


def rows_on(text: str) -> list[str]:
    return [
        html.unescape(re.sub(r"<[^>]*>", " ", row)).split()[0]
        for row in re.findall(r'<a role="treeitem"[^>]*class="mono[^>]*>(.*?)</a>', text, re.DOTALL)
    ]


def get_keys_page(browser, **params: object) -> str:
    response = browser.get(reverse("keys", args=["one"]), params)
    assert response.status_code == 200
    return compact(response.text)


def test_key_tree_shows_the_parents_of_the_folder_in_the_url(as_viewer, store, prefix) -> None:
    for name in (b"a/deep/x", b"a/deep/y", b"a/other", b"b"):
        store.put(prefix + name, b"v")
    stem = show(prefix)
    text = get_keys_page(as_viewer, prefix=stem + "a/")
    [test, mine] = folders_of(prefix, b"/")
    assert rows_on(text) == [show(test), show(mine[len(test) :]), "a/", "deep/", "other"]
    assert 'aria-expanded="true"' in text
    deep = re.search(r'href="([^"]*)" aria-level="4" aria-expanded="false"', text)
    assert deep and deep[1].endswith(stem + "a/deep/")
    assert "deep/</span><span" in text.replace("\n", "")


@pytest.mark.parametrize("width", [20, 400], ids=["few", "many"])
def test_every_tree_page_needs_a_bounded_number_of_etcd_calls(
    as_viewer, store, prefix, calls, width
) -> None:
    for number in range(width):
        for leaf in (b"x", b"y"):
            store.put(prefix + b"%04d/" % number + leaf, b"v")
    seen: list[str] = []
    url = reverse("keys", args=["one"]) + f"?prefix={show(prefix)}"
    while url:
        calls.clear()
        text = as_viewer.get(url).text
        assert len(calls) <= 64  # the listing, 31 for a level, 12 for the parent folders
        assert all(call.limit or call.count_only for call in calls)
        seen += rows_on(text)[2:]  # skip the two parent folders
        more = re.search(r'class="others" href="([^"]*)"[^>]*data-more', text)
        url = html.unescape(more[1]) if more else ""
    assert seen == [f"{number:04d}/" for number in range(width)]


def test_deep_folder_needs_a_limited_number_of_etcd_calls(as_viewer, store, prefix, calls) -> None:
    deep = prefix + b"d/" * 60
    store.put(deep + b"x", b"v")
    calls.clear()
    text = get_keys_page(as_viewer, prefix=show(deep))
    assert len(calls) <= 64
    assert "50 folders above" in text


def test_tree_shows_unusual_keys_and_writes_no_placeholder_keys_for_folders(
    as_viewer, store: Store, prefix
) -> None:
    """Folders are derived from key names, so browsing writes nothing."""
    names = [b"a\xff/b", b"a\xff/\x00", b"//", b"/", b"x:y", b"<script>/x", b"\xff"]
    for name in names:
        store.put(prefix + name, b"v")
    before = store.raft_index()
    stem = show(prefix)
    for separator in (":", ".", "none", "\\xff", "/"):
        text = get_keys_page(as_viewer, prefix=stem, sep=separator)
        assert "<script>/x" not in text
    text = get_keys_page(as_viewer, prefix=stem)
    assert rows_on(text)[2:] == ["/", "<script>/", "a\\xff/", "x:y", "\\xff"]
    assert rows_on(get_keys_page(as_viewer, prefix=stem + "a\\xff/"))[3:] == ["\\x00", "b"]
    by_ff = rows_on(get_keys_page(as_viewer, prefix=stem + "a\\xff", sep="\\xff"))
    assert by_ff == [stem + "a\\xff", "/\\x00", "/b"]
    assert store.raft_index() == before


def test_key_list_without_a_folder_separator_is_flat(as_viewer, store, prefix, calls) -> None:
    store.put(prefix + b"a/b/c", b"v")
    calls.clear()
    text = get_keys_page(as_viewer, prefix=show(prefix), sep="none")
    assert 'role="tree"' not in text
    assert len(calls) == 1
    assert "sep=none" in text  # links keep the option


def test_tree_does_not_read_values(as_viewer, store, prefix, calls) -> None:
    store.put(prefix + b"big/v", b"x" * 1_000_000)
    calls.clear()
    get_keys_page(as_viewer, prefix=show(prefix))
    tree_calls = calls[1:]
    assert tree_calls
    assert all(call.keys_only or call.count_only for call in tree_calls)


def test_tree_and_list_show_the_same_revision(as_viewer, store, prefix, calls) -> None:
    store.put(prefix + b"a/x", b"v")
    calls.clear()
    get_keys_page(as_viewer, prefix=show(prefix))
    assert {call.revision for call in calls[1:]} == {store.revision()}


def test_tree_branch_loads_with_and_without_scripts(as_viewer, store, prefix) -> None:
    store.put(prefix + b"a/x", b"v")
    params = {"prefix": show(prefix) + "a/", "level": 4}
    url = reverse("key_tree", args=["one"])
    fragment = as_viewer.get(url, params, headers={"HX-Request": "true"}).text
    assert rows_on(fragment) == ["x"]
    assert "<html" not in fragment
    assert 'aria-level="4"' in fragment
    response = as_viewer.get(url, params)
    assert response.status_code == 302
    assert response["Location"].startswith(reverse("keys", args=["one"]) + "?prefix=")


@pytest.mark.parametrize("params", [{"prefix": "\\"}, {"pin": "x"}, {"sep": "\\q"}, {"key": "\\"}])
def test_tree_request_with_invalid_parameters_is_rejected(as_viewer, params) -> None:
    url = reverse("key_tree", args=["one"])
    assert as_viewer.get(url, params, headers={"HX-Request": "true"}).status_code == 400


@pytest.mark.parametrize(("key", "row"), [("b/y", "b/ 2"), ("c", "c")])
def test_row_that_contains_a_key_can_be_read_alone(as_viewer, store, prefix, key, row) -> None:
    store.put_all({prefix + name: b"v" for name in (b"a", b"b/x", b"b/y", b"c", b"d")})
    params = {"prefix": show(prefix), "key": show(prefix) + key, "level": 3}
    page = as_viewer.get(reverse("key_tree", args=["one"]), params, headers={"HX-Request": "true"})
    assert texts(page, "[data-path]") == [row]


def test_key_page_can_load_its_tree(as_viewer, store, prefix) -> None:
    store.put(prefix + b"a/x", b"v")
    page = as_viewer.get(reverse("key", args=["one"]), {"key": show(prefix + b"a/x")})
    text = compact(page.text)
    url = html.unescape(re.search(r'hx-get="([^"]*/keys/tree[^"]*)" hx-trigger="load"', text)[1])
    tree = as_viewer.get(url, headers={"HX-Request": "true"}).text
    assert rows_on(tree)[-1] == "x"
    assert re.search(r'href="[^"]*a/x"[^>]*aria-current="true"', tree)
    assert f'Open the folder <span class="mono">{show(prefix)}a/' in text


@pytest.mark.also_on_etcd
def test_revisions_of_the_store_and_a_key_cost_one_call(as_viewer, store, prefix, calls) -> None:
    def revisions() -> dict[str, str]:
        return as_viewer.get(reverse("key_revisions", args=["one"]), {"key": show(prefix)}).json()

    written = store.put(prefix, b"v")
    other = store.put(prefix + b"other", b"v")
    assert revisions() == {"store": str(other), "key": str(written)}
    assert [(call.end, call.keys_only) for call in calls] == [(b"", True)]
    deleted = store.delete(prefix)
    assert revisions() == {"store": str(deleted), "key": "0"}


@pytest.mark.parametrize("name", [b"k" * 30_000, b"k/" * 15_000], ids=["flat", "deep"])
def test_page_of_a_very_long_key_has_a_limited_size(as_viewer, store, prefix, name) -> None:
    store.put(prefix + name + b"x", b"v")
    page = as_viewer.get(reverse("key", args=["one"]), {"key": show(prefix + name + b"x")})
    store.delete(prefix + name + b"x")
    assert page.status_code == 200
    assert len(page.content) < 100 * len(name)


# --- display options: revision, separator and consistency -----------------------------------------


def test_display_options_are_part_of_every_link(as_viewer, store, prefix) -> None:
    old = store.put(prefix + b"a:x", b"v")
    store.put(prefix + b"a:y", b"v")
    text = get_keys_page(as_viewer, prefix=show(prefix), sep=":", rev=old, read="serializable")
    links = re.findall(r'href="([^"]*\?(?:key|prefix)=[^"]*)"', text)
    without_options = re.compile(r"/(history|watch)\?")
    links = [link for link in links if not without_options.search(link)]
    assert len(links) > 3
    for link in map(html.unescape, links):
        assert "sep=:" in link or "/export?" in link, link  # a file has no folders
        assert "read=serializable" in link, link
    assert f"rev={old}" in text
    assert "a:y" not in text


def test_display_options_apply_to_every_read(as_viewer, store, prefix, calls) -> None:
    old = store.put(prefix + b"a/x", b"v")
    for view, params in (
        ("keys", {"prefix": show(prefix)}),
        ("key", {"key": show(prefix + b"a/x")}),
        ("key_raw", {"key": show(prefix + b"a/x")}),
        ("key_tree", {"prefix": show(prefix)}),
    ):
        for read, is_serializable in (("serializable", True), ("", False)):
            calls.clear()
            url = reverse(view, args=["one"])
            header = {"HX-Request": "true"} if view == "key_tree" else {}
            response = as_viewer.get(url, {**params, "rev": old, "read": read}, headers=header)
            assert response.status_code == 200
            assert calls
            assert all(call.serializable is is_serializable for call in calls), view
            assert all(call.revision == old for call in calls), view
            if view in {"keys", "key"}:
                assert ("Serializable</span>" in response.text) is is_serializable


def test_key_browser_offers_no_editing_at_an_earlier_revision(as_editor, store, prefix) -> None:
    old = store.put(prefix + b"x", b"one")
    store.put(prefix + b"x", b"two")
    text = as_editor.get(reverse("keys", args=["one"]), {"prefix": show(prefix), "rev": old}).text
    assert "past-revision" in states(text)
    assert reverse("new_key", args=["one"]) not in text
    page = as_editor.get(
        reverse("key", args=["one"]), {"key": show(prefix + b"x"), "rev": old}
    ).text
    assert reverse("edit_key", args=["one"]) not in page
    assert reverse("delete_key", args=["one"]) not in page
    assert reverse("restore_key", args=["one"]) in page


def test_listed_names_are_relative_to_the_chosen_separator(as_viewer, store, prefix) -> None:
    store.put(prefix + b"app:db", b"v")
    page = get_keys_page(as_viewer, prefix=show(prefix + b"app:"), sep=":")
    assert texts(page, "tbody .name") == ["db"]
