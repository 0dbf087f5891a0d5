"""Key search: it scans every key once, at one revision, in bounded steps."""

from __future__ import annotations

import gzip
import html
import re
from fnmatch import fnmatchcase

import pytest
from django.urls import reverse
from hypothesis import given, settings
from hypothesis import strategies as st

from console.domain.byte_text import show
from console.domain.keys import search
from console.domain.keys.search import Needle, Progress, scan
from console.domain.records import Key, Part
from console.domain.values.page_budget import page_scope
from kvserver.client.key_ranges import FROM_NUL, KeyRange
from kvserver.limits import INFLATED_BYTES_MAX
from tests.console.support.pages import compact, fact, plain, select, states, text_of, texts
from tests.console.support.store import Store

pytestmark = pytest.mark.integration

EVERYTHING = KeyRange(FROM_NUL, FROM_NUL)
ALL = range(10**9)


def fake_reader(pairs: dict[bytes, bytes]):
    def read_part(keys: KeyRange, limit: int, revision: int) -> Part:
        inside = sorted(key for key in pairs if key in keys)
        found = tuple(Key(key, pairs[key], 1, 1, 1, 0) for key in inside[:limit])
        return Part(found, len(inside), 9, len(inside) > limit)

    return read_part


def search_all(pairs: dict[bytes, bytes], needle: Needle) -> list[bytes]:
    found: list[bytes] = []
    progress = Progress()
    while True:
        step = scan(fake_reader(pairs), EVERYTHING, needle, progress, ALL)
        assert step.total == len(pairs)
        found += [match.key.key for match in step.matches]
        progress = step.progress
        if step.is_complete:
            assert (progress.scanned, progress.found) == (len(pairs), len(found))
            return found


PAIRS = st.dictionaries(
    st.binary(min_size=1, max_size=4).map(lambda b: bytes(b"aAb\xff"[c % 4] for c in b)),
    st.binary(max_size=3),
    max_size=40,
)


@settings(max_examples=100, deadline=None)
@given(PAIRS, st.binary(min_size=1, max_size=2), st.booleans(), st.booleans())
def test_search_finds_every_match_once(pairs, data, case, values) -> None:
    needle = Needle(data, case, values)

    def matches(text: bytes) -> bool:
        return data.lower() in text.lower() if case else data in text

    expected = [key for key in sorted(pairs) if matches(pairs[key] if values else key)]
    assert search_all(pairs, needle) == expected


def test_each_search_step_stops_at_its_call_byte_or_time_limit(monkeypatch) -> None:
    pairs = {b"%06d" % n: b"x" * 1000 for n in range(30_000)}

    def scanned(needle: Needle, **limits) -> int:
        step = scan(fake_reader(pairs), EVERYTHING, needle, Progress(), ALL, **limits)
        return step.progress.scanned

    assert scanned(Needle(b"nothing")) == 20_000
    assert scanned(Needle(b"nothing"), is_out_of_time=lambda: True) == search.KEYS_PER_CALL
    monkeypatch.setattr(search, "BYTES_PER_STEP", 150_000)
    assert scanned(Needle(b"nothing", in_values=True)) == 1100


@given(st.text("ab*", max_size=6), st.text("ab/", min_size=1, max_size=8))
@settings(max_examples=300, deadline=None)
def test_wildcards_match_like_a_shell_pattern(pattern: str, name: str) -> None:
    found = Needle.parse(pattern).find(Key(name.encode(), None, 1, 1, 1, 0))
    assert (found is not None) == fnmatchcase(name, f"*{pattern}*")


def test_escaped_star_is_not_a_wildcard() -> None:
    assert search_all({b"a*b": b"", b"axb": b""}, Needle.parse(r"a\x2ab")) == [b"a*b"]


def test_excerpt_of_a_long_wildcard_match_is_cut() -> None:
    value = b"<" + b"x" * 100_000 + b">"
    found = Needle.parse("<*>", in_values=True).find(Key(b"k", value, 1, 1, 1, 0))
    assert found is not None
    assert (len(found.hit), found.after, found.is_cut_after) == (search.HIT_BYTES_MAX, b"", True)


def test_search_excerpt_contains_the_match() -> None:
    value = b"a" * 100 + b"NEEDLE" + b"b" * 100
    found = Needle(b"needle", ignores_case=True, in_values=True).find(Key(b"k", value, 1, 1, 1, 0))
    assert found is not None
    assert (found.hit, len(found.before), len(found.after)) == (b"NEEDLE", 48, 48)
    assert found.is_cut_before
    assert found.is_cut_after


# --- pages, against a real server -----------------------------------------------------------------


@pytest.fixture
def small_steps(monkeypatch) -> None:
    monkeypatch.setattr(search, "KEYS_PER_CALL", 5)
    monkeypatch.setattr(search, "CALLS_PER_STEP", 2)
    monkeypatch.setattr(search, "VALUES_PER_CALL", 5)
    monkeypatch.setattr("console.web.key_search.STEP_SECONDS_MAX", 600)
    monkeypatch.setattr(search, "VALUES_PER_CALL_MAX", 5)
    monkeypatch.setattr(search, "VALUE_CALLS_PER_STEP", 2)


@pytest.mark.parametrize("where", ["", "values"])
def test_search_shows_its_progress_and_continues_at_the_same_revision(
    as_viewer, store: Store, prefix, calls, small_steps, where
) -> None:
    for number in range(25):
        mark = b"needle-" if number in {3, 12, 24} else b""
        name, value = (b"", mark) if where else (mark, b"")
        store.put(prefix + name + b"%02d" % number, value + b"v")
    pinned = store.revision()
    url = reverse("key_search", args=["one"]) + f"?prefix={show(prefix)}&q=needle&in={where}"
    progress, found = [], []
    while url:
        calls.clear()
        page = as_viewer.get(url).text
        assert len(calls) <= 2
        progress.append(re.search(r"in ([\d of]+) keys", text_of(page, ".scan-line"))[1])
        found += re.findall(r'<th scope="row"><a class="mono" href="([^"]*)"', compact(page))
        assert f"at revision {pinned}" in plain(page)
        store.put(prefix + b"00-late-needle", b"needle")  # newer than the pinned revision
        link = re.search(r'id="scan-continue" href="([^"]*)"', page)
        url = html.unescape(link[1]) if link else ""
    assert progress == ["10 of 25", "20 of 25", "25"]
    assert len(found) == 3
    assert "3 matches" in plain(page)


def test_palette_denies_no_key_before_it_has_seen_all(
    as_viewer, store, prefix, small_steps
) -> None:
    store.put_all({prefix + b"dev-%d" % number: b"v" for number in range(24)})
    store.put(prefix + b"service/PG-main", b"v")
    url = reverse("palette_search", args=["one"])
    page = as_viewer.get(url, {"q": "pg-main", "prefix": show(prefix)})
    for scanned in (10, 20):
        assert plain(page.text) == f"Searching… 0 matches so far in {scanned} of 25 keys"
        page = as_viewer.get(select(page, "[hx-get]")[0]["hx-get"])
    assert texts(page, ".grow") == [f"{show(prefix)}service/PG-main", "1 match in 25 keys"]


@pytest.mark.parametrize("route", ["keys", "key_search"])
def test_pages_have_one_order_forwards_and_backwards(
    as_viewer, store, prefix, route, monkeypatch
) -> None:
    monkeypatch.setattr("console.cluster_api.reader.NAMES_PER_CALL", 70)
    keys = sorted(prefix + b"dev-%d" % number for number in range(250))
    for start in (0, 125):
        store.put_all(dict.fromkeys(keys[start : start + 125], b"v"))
    page = as_viewer.get(reverse(route, args=["one"]), {"prefix": show(prefix), "q": "dev"})
    for link, start in (("next", 100), ("next", 200), ("prev", 100), ("prev", 0)):
        page = as_viewer.get(select(page, f"[rel={link}]")[0]["href"], follow=True)
        listed = [box["value"].encode() for box in select(page, "tbody [form=selection]")]
        assert listed == keys[start : start + 100]
        assert f"{start + 1}–{start + len(listed)}" in text_of(page, ".pager")
    assert not select(page, "[rel=prev]")


def test_typing_does_not_start_a_search_in_values(as_viewer, calls) -> None:
    typing = {"HX-Request": "true", "HX-Trigger": "search-text"}
    page = as_viewer.get(reverse("key_search", args=["one"]) + "?q=a&in=values", headers=typing)
    assert "not-started" in states(page)
    assert calls == []


def test_search_finds_and_escapes_hostile_text(as_viewer, store, prefix) -> None:
    store.put(prefix + b"<script>\xff", b"v")
    url = reverse("key_search", args=["one"])
    page = as_viewer.get(url, {"prefix": show(prefix), "q": "<script>\\xff"}).text
    assert "1 match" in plain(page)
    assert "<script>\\xff" not in page
    assert "No matches" in as_viewer.get(url, {"prefix": show(prefix), "q": "zzz"}).text
    assert as_viewer.get(url, {"q": "\\"}).status_code == 400
    assert "not-started" in states(as_viewer.get(url))


def test_search_counts_the_values_that_it_could_not_unpack_whole(
    as_viewer, store, prefix, monkeypatch
) -> None:
    padding = b"a: b\n" * (INFLATED_BYTES_MAX // 5)
    store.put(prefix + b"early", gzip.compress(b"needle: 1\n" + padding))
    store.put(prefix + b"late", gzip.compress(padding + b"last: needle\n"))
    store.put(prefix + b"damaged", gzip.compress(b"needle" * 99)[:-8])
    store.put(prefix + b"twice", gzip.compress(gzip.compress(b"needle" * 99)))
    store.put(prefix + b"small", gzip.compress(b"a: b\n"))
    monkeypatch.setattr("console.web.key_search.STEP_SECONDS_MAX", 0)  # one key in each step
    query = {"prefix": show(prefix), "q": "needle", "in": "values"}
    page = as_viewer.get(reverse("key_search", args=["one"]), query)
    while links := select(page, "#scan-continue"):
        page = as_viewer.get(links[0]["href"])
    assert "1 match in 5 keys" in plain(page.text)
    [remark] = select(page, ".scan-line [data-incomplete]")
    assert "3 compressed values" in remark.text


def test_search_can_read_an_earlier_revision(as_viewer, store, prefix) -> None:
    old = store.put(prefix + b"needle-a", b"v")
    store.delete(prefix + b"needle-a")
    store.put(prefix + b"needle-b", b"v")
    url = reverse("key_search", args=["one"])
    page = as_viewer.get(url, {"prefix": show(prefix), "q": "needle", "rev": old}).text
    assert "needle</mark>-a" in page
    assert "needle</mark>-b" not in page
    assert fact(page, "revision") == str(old)


@pytest.mark.also_on_etcd
def test_search_shows_an_explanation_when_its_revision_is_compacted(
    as_viewer, store, prefix
) -> None:
    old = store.put(prefix, b"v")
    store.put(prefix, b"w")
    store.compact(store.revision())
    url = reverse("key_search", args=["one"])
    response = as_viewer.get(url, {"prefix": show(prefix), "q": "x", "pin": old, "after": "a"})
    assert response.status_code == 410


def test_search_step_ends_when_its_time_for_excerpts_is_used_up(slow_cpu) -> None:
    pairs, needle = {b"%d" % n: b"x" for n in range(10)}, Needle(b"x", in_values=True)
    with page_scope():
        step = scan(fake_reader(pairs), EVERYTHING, needle, Progress(), ALL)
    assert 0 < len(step.matches) < len(pairs)
    assert search_all(pairs, needle) == list(pairs)


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("payments ", ["prod payments", "prod/payments"]),
        ("prod  payments", ["prod payments", "prod/payments"]),
        ("prod\\x20payments", ["prod payments"]),
        ("payments prod", ["prod payments", "prod/payments"]),
        ("payments*prod", []),
    ],
)
def test_search_for_names_finds_words_in_any_order(as_viewer, store, prefix, text, found) -> None:
    store.put_all({prefix + name: b"v" for name in (b"prod/payments", b"prod payments", b"prod")})
    page = as_viewer.get(reverse("key_search", args=["one"]), {"prefix": show(prefix), "q": text})
    assert texts(page, ".keys .name") == [show(prefix) + name for name in found]
