"""Pages whose values take too long or are too large: they end early or link to the rest, give the
same answers, and show no secret.
"""

from __future__ import annotations

import base64
import gc
import gzip
import json
import queue
import sys

import pytest
from asgiref.sync import sync_to_async
from django.urls import reverse

from console.cluster_api import read_slots
from console.domain.byte_text import show
from console.domain.values import page_budget
from console.domain.values.page_budget import ROWS_MIN
from console.jobs import runner
from console.models import AuditRow, Job
from console.pages.keys import views_write
from console.web.long_work import without_limit
from tests.console.support.pages import revisions, select, states, texts
from tests.console.support.previews import apply, ask, press
from tests.console.support.sockets import WatchClient, viewer

pytestmark = pytest.mark.integration

KEYS = 12
LARGE = 6000
"""A document with this many fields is too large to be compared in a list."""
HUGE = 25_000
"""A document with this many fields is too large to be masked in a list."""


def document(version: int, fields: int = 300) -> bytes:
    """Only the last field shows that the first one is a secret."""
    more = [{"n": number} for number in range(fields)]
    content = {"value": "hunter2", "version": f"v{version}", "more": more, "name": "DB_PASSWORD"}
    return json.dumps(content).encode()


@pytest.fixture(autouse=True)
def jobs_in_this_thread(monkeypatch) -> None:
    monkeypatch.setattr(runner, "launch", lambda job: runner.execute(job.pk))


@pytest.fixture
def written(store, prefix) -> list[int]:
    """The revisions of two versions of a folder of documents."""
    names = [prefix + b"%d" % number for number in range(KEYS)]
    return [store.put_all(dict.fromkeys(names, document(version))) for version in (1, 2)]


def get(browser, route: str, *arguments, **query):
    query = {name: show(one) if isinstance(one, bytes) else one for name, one in query.items()}
    page = browser.get(reverse(route, args=["one", *arguments]), query)
    assert page.status_code == 200 and "hunter2" not in page.text
    return page


def pages_from(browser, page, link: str = "main a[rel=next]") -> list:
    """Return the page and all that follow it."""
    pages = [page]
    while following := select(pages[-1], link):
        pages.append(browser.get(following[0]["href"]))
    return pages


def yaml_document(version: int) -> bytes:
    """About 48 kB."""
    return b"password: hunter2\nversion: v%d\nnotes:\n" % version + b"- %b\n" % (b"a " * 48) * 480


@pytest.mark.parametrize("route", ["history", "key_history"])
def test_slow_history_has_shorter_pages_and_describes_every_change(
    as_viewer, store, prefix, slow_cpu, route
) -> None:
    for version in range(25):
        store.put(prefix, yaml_document(version))
    pages = pages_from(as_viewer, get(as_viewer, route, key=prefix))
    described = [texts(page, ".what-changed ins") for page in pages]
    assert [len(lines) for lines in described] == [ROWS_MIN, ROWS_MIN, 4]
    assert [line for lines in described for line in lines] == [f'"v{n}"' for n in range(24, 0, -1)]
    assert not any("not-compared" in states(page) or "hunter2" in page.text for page in pages)


@pytest.mark.parametrize("route", ["history", "key_history", "watch"])
def test_page_with_time_left_is_not_shortened(as_viewer, store, prefix, route) -> None:
    for version in range(25):
        store.put(prefix, document(version))
    assert len(select(get(as_viewer, route, key=prefix), ".what-changed ins")) == 24


def test_slow_page_describes_all_shown_keys_of_a_transaction(
    as_viewer, prefix, written, slow_cpu
) -> None:
    page = get(as_viewer, "history", prefix=prefix)
    assert texts(page, ".what-changed ins") == ['"v2"'] * 5
    assert all('"version": "v1"' in text for text in texts(page, ".change-line.start"))


def test_slow_watch_page_reports_the_changes_that_it_leaves_out(
    as_viewer, store, prefix, slow_cpu
) -> None:
    written = [store.put(prefix, document(version)) for version in range(15)]
    page = get(as_viewer, "watch", key=prefix, **{"from": written[0]})
    assert revisions(page.text) == written[::-1][:ROWS_MIN]
    assert "dropped" in states(page) and "not-compared" not in states(page)


def test_slow_revision_continues_on_another_page(as_viewer, written, slow_cpu) -> None:
    pages = pages_from(as_viewer, get(as_viewer, "revision", written[-1]), ".pager a[rel=next]")
    keys = [texts(page, "section.change h2 a") for page in pages]
    assert [len(names) for names in keys] == [ROWS_MIN, KEYS - ROWS_MIN]
    assert len({*keys[0], *keys[1]}) == KEYS
    assert not any("not-compared" in states(page) for page in pages)


def test_page_ends_after_many_lines(as_viewer, store, prefix, monkeypatch) -> None:
    monkeypatch.setattr(page_budget, "LINES_MAX", 50)
    for version in range(5):
        store.put(prefix, json.dumps({f"f{n}": version for n in range(30)}).encode())
    pages = pages_from(as_viewer, get(as_viewer, "history", key=prefix))
    assert [len(revisions(page.text)) for page in pages] == [2, 2, 1]


@pytest.mark.parametrize("route", ["history", "watch", "key_history", "revision"])
def test_change_above_the_size_limit_is_a_link(as_viewer, store, prefix, route) -> None:
    store.put(prefix, document(1))
    store.put(prefix, document(2))
    store.put(prefix + b"large", document(1, LARGE))
    revision = store.put(prefix + b"large", document(2, LARGE))
    arguments = [revision] if route == "revision" else []
    query = {"key": prefix + b"large"} if route == "key_history" else {"prefix": prefix}
    page = get(as_viewer, route, *arguments, **query)
    [link] = select(page, "a[data-state=not-compared], [data-state=not-compared] a")
    opened = as_viewer.get(link["href"])
    assert "hunter2" not in opened.text and '"v2"' in texts(opened, ".comparison ins")


def test_size_limit_applies_to_the_decompressed_value(as_viewer, store, prefix) -> None:
    for fields, is_compared in ((300, True), (LARGE, False)):
        key = prefix + b"%d" % fields
        for version in (1, 2):
            store.put(key, gzip.compress(document(version, fields)))
        assert ("not-compared" not in states(get(as_viewer, "history", key=key))) == is_compared


@pytest.mark.parametrize("fields", [300, LARGE])
def test_slow_history_hides_every_change_of_a_hidden_field(
    as_viewer, store, prefix, slow_cpu, fields
) -> None:
    count = 25 if fields < LARGE else 3
    created, *_ = [store.put(prefix, document(version, fields)) for version in range(count)]
    page = get(as_viewer, "history", key=prefix, hide_field="version")
    assert "cut-short" in states(page)
    while form := select(page, "form.costly"):
        assert not select(page, ".timeline > li")
        query = {field["name"]: field["value"] for field in form[0].select("input")}
        page = as_viewer.get(form[0]["action"], query)
    pages = pages_from(as_viewer, page)
    assert [revision for page in pages for revision in revisions(page.text)] == [created]


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("hidden", ["", "version"])
async def test_slow_watch_continues_in_its_next_message(
    server, store, prefix, slow_cpu, hidden
) -> None:
    session = await viewer(server)
    put = sync_to_async(store.put)
    written = [await put(prefix, document(version)) for version in range(25)]
    written.append(await put(prefix, document(0, 301)))
    watch = await WatchClient(session, prefix, hide_field=hidden).open(written[0], pause=True)
    await watch.until(lambda watch: "<b>26</b> waiting" in watch.text)
    await watch.send({"pause": False})
    await watch.until(lambda watch: watch.revisions)
    assert json.loads(watch.position)["at"][0][2] == str(written[ROWS_MIN])
    await watch.until(lambda watch: "<b>26</b> new events" in watch.text)
    await watch.close()
    assert watch.revisions == ([written[-1], written[0]] if hidden else written[::-1])
    assert "data-incomplete" not in watch.text


@pytest.mark.parametrize(("clock", "jobs"), [("slow_cpu", ["compare"]), ("stopped_cpu_clock", [])])
def test_only_a_slow_preview_is_computed_by_a_job(
    as_editor, prefix, written, request, clock, jobs
) -> None:
    request.getfixturevalue(clock)
    page = ask(as_editor, "restore_keys", prefix=prefix, revision=written[0])
    assert [job.kind for job in Job.objects.all()] == jobs
    assert select(page, "[data-key]")


def test_slow_preview_has_shorter_pages_and_applies_all_of_them(
    as_editor, store, prefix, written, slow_cpu
) -> None:
    first = ask(as_editor, "restore_keys", prefix=prefix, revision=written[0])
    pages = [first, press(as_editor, first, "Next")]
    assert [len(select(page, "[data-key]")) for page in pages] == [ROWS_MIN, KEYS - ROWS_MIN]
    assert len({key for page in pages for key in texts(page, "[data-key]")}) == KEYS
    assert not any("not-compared" in states(page) or "hunter2" in page.text for page in pages)
    last = press(as_editor, first, "Next", skip=KEYS - 1)
    names = [key for page in pages for key in texts(page, "[data-key]")]
    assert texts(press(as_editor, last, "Previous"), "[data-key]") == names[-1 - ROWS_MIN : -1]
    apply(as_editor, pages[1])
    assert [kv.value for kv in store.client.iterate(prefix)] == [document(1)] * KEYS


def test_preview_links_to_a_change_above_the_size_limit(as_editor, store, prefix) -> None:
    old, _ = (store.put(prefix + b"k", document(version, LARGE)) for version in (1, 2))
    page = ask(as_editor, "restore_keys", prefix=prefix, revision=old)
    [link] = select(page, "[data-state=not-compared] a")
    opened = as_editor.get(link["href"])
    assert "hunter2" not in opened.text and '"v2"' in texts(opened, ".comparison del")
    assert as_editor.get(page.request["PATH_INFO"], {"row": 99}).status_code == 404


def test_slow_list_has_shorter_pages_and_previews_every_value(
    as_viewer, prefix, written, slow_cpu
) -> None:
    pages = pages_from(as_viewer, get(as_viewer, "keys", prefix=prefix), ".pager a[rel=next]")
    values = [texts(page, "td.value") for page in pages]
    assert [len(page) for page in values] == [ROWS_MIN, KEYS - ROWS_MIN]
    assert all(text.startswith('{"value": "••••••••"') for page in values for text in page)


def test_previous_page_of_a_slow_list_ends_where_the_next_one_starts(
    as_viewer, store, prefix, slow_cpu
) -> None:
    store.put_all({prefix + b"%02d" % number: document(1) for number in range(25)})
    *_, second, third = pages_from(
        as_viewer, get(as_viewer, "keys", prefix=prefix), ".pager a[rel=next]"
    )
    previous = as_viewer.get(select(third, ".pager a[href*='back=1']")[0]["href"], follow=True)
    assert texts(previous, "tbody .name") == texts(second, "tbody .name") != []


def test_list_shortens_the_previews_that_it_cannot_mask(as_viewer, store, prefix) -> None:
    store.put(prefix + b"doubtful", document(1, HUGE))
    store.put(prefix + b"encoded", base64.b64encode(gzip.compress(document(1, HUGE))))
    plain = {"more": ["a"] * 90_000, "password": "hunter2"}
    store.put(prefix + b"plain", json.dumps(plain).encode())
    doubtful, encoded, plain = texts(get(as_viewer, "keys", prefix=prefix), "td.value")
    assert (doubtful, encoded) == ('{"value…', "Show the value")
    assert plain.startswith('{"more": ["a", "a"')


def test_slow_search_continues_in_another_step(as_viewer, prefix, written, slow_cpu) -> None:
    page = get(as_viewer, "key_search", prefix=prefix, q="version", **{"in": "values"})
    assert len(select(page, "td.value mark")) == 1 and select(page, "#scan-continue")


def test_search_finds_a_value_that_it_cannot_mask(as_viewer, store, prefix) -> None:
    store.put(prefix + b"k", document(1, HUGE))
    page = get(as_viewer, "key_search", prefix=prefix, q="value", **{"in": "values"})
    assert texts(page, "td.value a") == ["Show the value"]


def test_key_links_to_a_value_that_it_cannot_mask(as_editor, store, prefix) -> None:
    store.put(prefix, document(1, HUGE))
    [link] = select(get(as_editor, "key", key=prefix), "[data-state=not-shown] a")
    whole = as_editor.get(link["href"])
    assert "••••••••" in texts(whole, "#shown")[0] and "hunter2" not in whole.text
    as_editor.get(reverse("edit_key", args=["one"]), {"key": show(prefix)})
    assert AuditRow.objects.filter(action="open secret in editor").exists()


def test_long_comparison_holds_no_read_slot(as_viewer, store, prefix, monkeypatch) -> None:
    old, new = (store.put(prefix, document(version, LARGE)) for version in (1, 2))
    read_slots_in_use = []

    class Occupied(queue.Queue):
        def put(self, *arguments, **options) -> None:
            read_slots_in_use.append(read_slots._taken.qsize())
            raise queue.Full

    monkeypatch.setattr(read_slots, "_taken_for_long_work", Occupied())
    query = {"key": show(prefix), "a": old, "b": new}
    assert as_viewer.get(reverse("key_history", args=["one"]), query).status_code == 503
    assert read_slots_in_use == [0]


def test_failed_long_work_restores_the_interpreter_settings() -> None:
    def fail(value: bytes) -> None:
        assert not gc.isenabled()
        raise ValueError

    interval = sys.getswitchinterval()
    with pytest.raises(ValueError):
        without_limit(fail, document(1, LARGE))
    assert gc.isenabled() and sys.getswitchinterval() == pytest.approx(interval, rel=0.01)


def test_review_does_not_compare_an_oversized_value(as_editor, store, prefix, monkeypatch) -> None:
    monkeypatch.setattr(views_write, "REQUEST_BYTES_MAX", 10_000)
    form = {"base": store.put(prefix, document(1)), "value": document(2, HUGE).decode()}
    page = as_editor.post(reverse("edit_key", args=["one"], query={"key": show(prefix)}), form)
    assert "oversized" in states(page) and not select(page, ".comparison")


def test_list_has_a_very_long_key_only_once(as_viewer, store, prefix) -> None:
    name = "n" * 100_000
    store.put(prefix + name.encode(), b"v")
    page = get(as_viewer, "keys", prefix=prefix)
    assert page.text.count(name) == 1
    assert select(page, "input[name=key][form=selection]")[0]["value"] == show(prefix) + name
