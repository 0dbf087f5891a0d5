"""A time or revision that a page shows for a change selects that change in every field."""

from __future__ import annotations

import re
import time
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest
from django.utils import timezone

from console.domain.byte_text import show
from console.monitoring.authors import Change
from console.web.revision_field import time_of
from tests.console.support.pages import revisions, select, text_of, texts
from tests.console.support.previews import ask
from tests.support.members.servers import wait_until

pytestmark = pytest.mark.integration

VALUES = ("first", "good", "bad")
NOW = datetime(2026, 3, 2, 17, 3, 20, 500_000, UTC)


def wait_for_next_second() -> None:
    second = int(time.time()) + 1
    wait_until(lambda: time.time() > second, 60, "the next second")


@pytest.fixture
def written(store, prefix) -> list[int]:
    """The revisions of three changes in different seconds."""
    numbers = []
    for value in VALUES:
        numbers.append(store.put(prefix + b"key", value.encode()))
        wait_for_next_second()
    return numbers


def shown_for(browser, prefix: bytes, revision: int) -> set[str]:
    """Return the times and revision numbers that History, Watch and a key's versions show for one
    change, including those in tooltips."""
    found = set()
    for path in ("history?prefix=", "watch?prefix=", "key/history?key="):
        page = browser.get(f"/c/one/{path}{show(prefix)}key")
        [moment] = select(page, f"[data-time][title*='revision {revision}']")
        found.add(moment["title"].partition(", revision")[0])
        if "when" in moment["class"]:
            found.add(moment.get_text())
            found.add(moment.find_next_sibling().get_text().removeprefix("rev "))
    found.add(text_of(browser.get(f"/c/one/revision/{revision}"), ".banner [data-time]"))
    return found


@pytest.fixture
def shown(as_editor, prefix, written) -> set[str]:
    """What the pages show for the change to "good", in a zone where it is about noon."""
    as_editor.cookies["keydeck_zone"] = ["Pacific/Auckland", "Asia/Dhaka", "UTC", "America/Regina"][
        datetime.now(UTC).hour // 6
    ]
    found = shown_for(as_editor, prefix, written[1])
    assert len(found) == 3  # the time of day, the full time and the revision
    return found


def test_shown_time_selects_its_change_in_a_period(as_editor, prefix, written, shown) -> None:
    def listed(**period: str) -> list[int]:
        return revisions(as_editor.get("/c/one/history", {"prefix": show(prefix), **period}).text)

    first, good, bad = written
    for text in shown:
        assert listed(since=text, until=text) == [good], text
        assert listed(since=text) == [bad, good], text
        assert listed(until=text) == [good, first], text
    assert listed(since="today", until="today") == [bad, good, first]


def test_shown_time_views_the_state_after_its_change(as_editor, prefix, shown) -> None:
    for text in shown:
        page = as_editor.get("/c/one/key", {"key": show(prefix + b"key"), "rev": text}, follow=True)
        assert texts(page, "#value pre") == ["good"], text


@pytest.mark.parametrize("route", ["restore_keys", "copy_keys"])
def test_preview_says_that_a_shown_time_includes_its_change(
    as_editor, store, prefix, written, shown, route
) -> None:
    target = prefix[:-1] + b"-copy/"
    store.put(target + b"key", b"bad")
    for text in shown:
        page = ask(as_editor, route, prefix=prefix, target=target, revision=text)
        assert "bad → good" in texts(page, ".what-changed"), text
        if ":" in text:
            note = f"Revision {written[1]} was current .* after the changes made in that second"
            assert re.search(note, text_of(page, "main")), text


@pytest.mark.parametrize("days", [0, 1, 200, 400])
def test_exact_time_of_any_day_is_shown_so_that_it_selects_its_second(days: int) -> None:
    at = timezone.now().replace(microsecond=0) - timedelta(days=days)
    for text in (Change(at, at).short_text, Change(at, at).time_text):
        assert time_of(text, is_since=True) == at <= time_of(text) < at + timedelta(seconds=1)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("17:03:10", "2026-03-02 17:03:10.999999"),
        ("2026-03-02T17:03:10Z", "2026-03-02 17:03:10.999999"),
        ("17:03:10.000", "2026-03-02 17:03:10"),
        ("17:03", "2026-03-02 17:03:00"),
        ("2026-03-02 17:03 +00:00", "2026-03-02 17:03:00"),
        ("10 s ago", "2026-03-02 17:03:10.5"),
        ("17:03:20", "2026-03-02 17:03:20.5"),
        ("Today", "2026-03-02 17:03:20.5"),
        ("yesterday", "2026-03-01 23:59:59.999999"),
        ("2026-02-01", "2026-02-01 23:59:59.999999"),
        ("2026-03-03", "2026-03-03 00:00:00"),
    ],
)
def test_second_or_day_means_its_end_but_no_later_than_now(text: str, expected: str) -> None:
    with timezone.override(ZoneInfo("UTC")):
        assert time_of(text, NOW) == datetime.fromisoformat(f"{expected}Z")


@pytest.mark.only_on_etcd
def test_time_without_records_asks_for_a_revision(as_editor, store, prefix) -> None:
    store.put(prefix, b"v")
    page = as_editor.get("/c/one/key", {"key": show(prefix), "rev": "10 s ago"})
    assert "Enter a revision instead" in page.text and "later time" not in page.text
