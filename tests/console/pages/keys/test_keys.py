"""Listing, reading and writing keys against a real cluster."""

from __future__ import annotations

import html
import re

import pytest
from django.test import Client as Browser
from django.urls import reverse

from console.cluster_api import Reader, Writer
from console.domain.byte_text import show
from console.domain.paging import PAGE_KEYS
from console.models import AuditRow, Cluster
from kvserver.client import CallFailed
from kvserver.client.transport import Transport
from kvserver.errors import Code
from tests.console.support.hostile import HOSTILE
from tests.console.support.keys import page_of, page_url, post_to
from tests.console.support.pages import (
    compact,
    errors,
    fact,
    hidden,
    links,
    numbers,
    plain,
    select,
    states,
    text_of,
    texts,
    toast,
)
from tests.console.support.store import Store

pytestmark = pytest.mark.integration


def listed(browser: Browser, prefix: bytes = b"", **params: object) -> str:
    query = {"prefix": show(prefix), **params}
    response = browser.get(reverse("keys", args=["one"]), query)
    assert response.status_code == 200
    return response.text


def keys_on(text: str) -> list[str]:
    return [
        html.unescape(found)
        for found in re.findall(
            r'<th scope="row"><a class="mono" href="[^"]*" title="([^"]*)"', compact(text)
        )
    ]


# --- listing ----------------------------------------------------------------------------------


def test_keys_without_a_slash_are_listed_too(as_viewer, store, prefix) -> None:
    store.put(b"\x00" + prefix, b"v")
    store.put(b"no-slash" + prefix, b"v")
    text = listed(as_viewer)
    assert show(b"\x00" + prefix) in keys_on(text)
    assert show(b"no-slash" + prefix) in keys_on(listed(as_viewer, b"no-slash"))


def test_later_pages_of_a_key_list_are_live_and_repeat_no_key(as_viewer, store, prefix) -> None:
    names = [prefix + b"%03d" % number for number in range(PAGE_KEYS + 1)]
    store.put_all(dict.fromkeys(names, b"v"))
    [link] = select(
        as_viewer.get(reverse("keys", args=["one"]), {"prefix": show(prefix)}), "[rel=next]"
    )
    store.put_all({prefix + b"050-late": b"v", prefix + b"zzz": b"v"})
    second = as_viewer.get(link["href"] + "&reveal=1")
    assert keys_on(second.text) == [show(names[-1]), show(prefix + b"zzz")]
    assert select(second, "#live")


def test_all_pages_of_a_key_list_at_a_past_revision_show_that_revision(as_viewer, store, prefix):
    store.put_all({prefix + b"%03d" % number: b"v" for number in range(PAGE_KEYS + 1)})
    query = {"prefix": show(prefix), "rev": store.revision()}
    store.put(prefix + b"zzz", b"v")
    [link] = select(as_viewer.get(reverse("keys", args=["one"]), query), "[rel=next]")
    second = as_viewer.get(link["href"])
    assert "101–101 of 101" in plain(second.text)
    assert not select(second, "#live")


@pytest.mark.also_on_etcd
def test_key_list_shows_an_explanation_when_its_revision_is_compacted(
    as_viewer, store: Store, prefix
) -> None:
    for number in range(3):
        store.put(prefix + b"%d" % number, b"v")
    old = store.revision() - 1
    store.compact(store.revision())
    response = as_viewer.get(
        reverse("keys", args=["one"]),
        {"prefix": show(prefix), "after": show(prefix + b"0"), "rev": old},
    )
    assert response.status_code == 410
    assert "required revision" in response.text
    [restart] = select(response, "#failure a.primary")
    assert "rev=" not in restart["href"]


def test_key_list_shows_the_range_bounds_and_key_count_of_a_prefix(
    as_viewer, store, prefix
) -> None:
    stem = prefix + b"app"
    for name in (stem, stem + b"/x", stem + b"le"):
        store.put(name, b"v")
    text = listed(as_viewer, stem)
    assert f'title="[{show(stem)}, {show(stem[:-1])}q)"' in text
    assert f"3 keys under {show(stem)}" in plain(text)
    assert "1 key under" in plain(listed(as_viewer, stem + b"/"))


@pytest.mark.parametrize(("key", "value"), HOSTILE.items())
def test_keys_with_arbitrary_bytes_are_shown_and_found(
    as_viewer, store, prefix, key, value
) -> None:
    name = prefix + key
    store.put(name, value)
    text = compact(listed(as_viewer, prefix))
    assert keys_on(text) == [show(name)]
    assert "<script>alert" not in text
    assert "<img src=x" not in text
    link = re.search(r'<th scope="row"><a class="mono" href="([^"]*)"', text)[1]
    page = as_viewer.get(html.unescape(link))
    assert page.status_code == 200
    assert "<script>alert" not in page.text
    assert "<img src=x" not in page.text
    raw = page_of(as_viewer, name, "key_raw")
    assert raw.content == value


def test_empty_key_list_offers_key_creation_only_to_editors(
    as_viewer, as_editor, store, prefix
) -> None:
    text = listed(as_viewer, prefix)
    assert "No keys here" in text
    assert "create this key" not in text
    assert "create this key" in listed(as_editor, prefix)


def test_key_list_shows_an_error_for_an_invalid_prefix(as_viewer) -> None:
    response = as_viewer.get(reverse("keys", args=["one"]), {"prefix": "\\"})
    assert response.status_code == 400
    assert errors(response) == {"prefix"}


@pytest.mark.parametrize("rev", ["x", "-1", "99999999999999999999", "١"])
def test_invalid_revision_is_rejected(as_viewer, rev) -> None:
    assert as_viewer.get(reverse("keys", args=["one"]), {"rev": rev}).status_code == 400


@pytest.mark.also_on_etcd
def test_key_list_omits_values_if_they_are_too_large(as_viewer, store, prefix) -> None:
    for number in range(33):
        store.put(prefix + b"%02d" % number, b"x" * 1_040_000)
    text = listed(as_viewer, prefix)
    assert len(keys_on(text)) == 33
    assert "only keys are shown" in text
    by_change = as_viewer.get(
        reverse("keys", args=["one"]), {"prefix": show(prefix), "order": "changed"}
    )
    assert "only keys are shown" not in by_change.text
    for page in text, by_change:
        assert len(select(page, ".keys thead th")) == len(select(page, "tbody tr:first-child > *"))
    for number in range(33):
        store.delete(prefix + b"%02d" % number)


# --- one key ----------------------------------------------------------------------------------


@pytest.mark.also_on_etcd
def test_key_page_shows_metadata(as_viewer, server, store, prefix) -> None:
    is_keydeck = server.is_keydeck  # etcd doesn't record who changed a key
    created = store.put(prefix, b"one")
    modified = store.put(prefix, b'{"a": [1]}')
    text = page_of(as_viewer, prefix).text
    [changed] = select(text, ".meta .changed")
    assert modified in numbers(changed["title"])
    assert texts(changed, "b") == (["127.0.0.1"] if is_keydeck else [])
    assert (fact(text, "version"), fact(text, "size")) == ("2", "10 B")
    [version] = select(text, "[data-fact=version]")
    assert numbers(version["title"]) == [created, modified]
    assert '"a": [' in plain(text)


def test_key_page_shows_an_older_revision(as_viewer, as_editor, store, prefix) -> None:
    old = store.put(prefix, b"first")
    store.put(prefix, b"second")
    text = page_of(as_editor, prefix, rev=old).text
    assert "first" in text
    assert "second" not in text
    assert page_url(prefix, "key") in links(select(text, "[data-state=past-revision]")[0])
    assert page_url(prefix, "restore_key", rev=old) in links(text)
    assert reverse("delete_key", args=["one"]) not in text


def test_value_can_be_shown_with_another_decoder(as_viewer, store, prefix) -> None:
    store.put(prefix, b'{"a":1}')
    assert "7b 22 61" in page_of(as_viewer, prefix, **{"as": "hex"}).text
    assert '{"a":1}' in plain(page_of(as_viewer, prefix, **{"as": "text"}).text)


def test_64_bit_numbers_keep_all_digits(as_viewer, store, prefix) -> None:
    lease = store.grant_lease(3600, 0x7FFF_FFFF_FFFF_FFF1)
    store.put(prefix, b'{"id":9007199254740993}', lease)
    text = page_of(as_viewer, prefix).text
    assert "7ffffffffffffff1" in text
    assert "9007199254740993" in plain(text)


def test_remaining_time_of_a_lease_is_shown(as_viewer, store, prefix) -> None:
    store.put(prefix, b"v", store.grant_lease(3600))
    assert re.search(r"(59\smin \d\d\ss|1\sh 00\smin) of 1\sh", page_of(as_viewer, prefix).text)


def test_missing_key_page_suggests_a_next_step(as_viewer, prefix) -> None:
    response = page_of(as_viewer, prefix)
    assert response.status_code == 404
    assert "not-found" in states(response)
    assert f"/c/one/keys?prefix={show(prefix)}" in links(
        select(response, "[data-state=not-found]")[0]
    )


def test_value_download_is_sent_as_an_attachment_with_a_sandbox_csp(
    as_viewer, store, prefix
) -> None:
    store.put(prefix + b'a"b\r\n<x>.html', b"<script>alert(1)</script>")
    response = page_of(as_viewer, prefix + b'a"b\r\n<x>.html', "key_raw")
    assert response["Content-Disposition"] == 'attachment; filename="a_b___x_.html"'
    assert response["Content-Type"] == "application/octet-stream"
    assert response["Content-Security-Policy"] == "default-src 'none'; sandbox"
    assert response["X-Content-Type-Options"] == "nosniff"


def test_page_shows_the_equivalent_etcdctl_command(as_viewer, server, store, prefix) -> None:
    store.put(prefix, b"v")
    text = plain(page_of(as_viewer, prefix).text)
    assert f"etcdctl --endpoints={server.client_url} get {show(prefix)}" in text


# --- writing ----------------------------------------------------------------------------------


@pytest.mark.also_on_etcd
def test_rejected_form_keeps_its_input(as_editor, store, prefix) -> None:
    value = "x" * 1_600_000
    response = as_editor.post(
        reverse("new_key", args=["one"]), {"key": show(prefix), "value": value}
    )
    assert response.status_code == 422
    assert "too large" in text_of(response, "#value_error")
    assert value in response.text
    assert AuditRow.objects.get().outcome == "refused"


def test_put_without_a_response_has_an_unknown_outcome(as_editor, prefix, monkeypatch) -> None:
    """The put may have been applied. Retrying is safe, because the txn compares the revision."""

    def fail_write(self, pick, request, seconds, extra):
        raise CallFailed(
            Code.DEADLINE_EXCEEDED, "Deadline Exceeded", "h", was_sent=True, is_write=True
        )

    monkeypatch.setattr(Transport, "write", fail_write)
    fields = {"key": show(prefix), "value": "typed"}
    response = as_editor.post(reverse("new_key", args=["one"]), fields)
    assert response.status_code == 504
    assert "timed out" in text_of(response, "#failure")
    assert "typed" in response.text
    assert AuditRow.objects.get().outcome == "sent"


FORMS = {
    "rename_key": {"new": "/typed", "choice": "keep"},
    "duplicate_key": {"new": "/typed", "choice": "keep"},
    "grant_lease": {"ttl": "4711", "id": b"typed".hex()},
    "new_user": {"name": "typed", "password": "long enough", "again": "long enough"},
    "new_role": {"name": "typed"},
}


@pytest.mark.parametrize(("was_sent", "status"), [(False, 503), (True, 504)])
@pytest.mark.parametrize("view", FORMS)
def test_form_keeps_its_input_when_the_cluster_is_unavailable(
    as_admin, store, prefix, monkeypatch, view: str, was_sent: bool, status: int
) -> None:
    """This happens during a leader election, for example."""
    base = store.put(prefix, b"v")
    address = reverse(view, args=["one"])
    if view.endswith("_key"):
        address += f"?key={show(prefix)}"

    def fail_write(self, pick, request, seconds, extra):
        raise CallFailed(Code.UNAVAILABLE, "no leader", "e", was_sent=was_sent, is_write=True)

    monkeypatch.setattr(Transport, "write", fail_write)
    response = as_admin.post(address, {**FORMS[view], "base": base})
    assert response.status_code == status
    for name, text in FORMS[view].items():
        if name not in ("choice", "password", "again"):
            assert f'value="{text}"' in response.text
    assert "no leader" in response.text
    assert AuditRow.objects.latest("id").outcome == ("sent" if was_sent else "failed")


def test_new_key_is_written_and_audited(as_editor, store, prefix) -> None:
    before = store.revision()
    fields = {"key": show(prefix), "value": "one\r\ntwo\r\n"}
    response = as_editor.post(reverse("new_key", args=["one"]), fields, follow=True)
    assert store.get(prefix).value == b"one\ntwo\n"
    assert show(prefix) in toast(response) and before + 1 in numbers(toast(response))
    row = AuditRow.objects.get()
    assert (row.account_name, row.cluster_name, row.action) == ("eddie", "one", "put key")
    assert (row.target, row.outcome) == (show(prefix), "done")
    assert (row.revision_before, row.revision_after) == (None, before + 1)
    assert row.command.startswith("# etcdctl ")


def test_new_key_can_have_any_bytes(as_editor, store, prefix) -> None:
    name = prefix + b"\xff\x00\\x"
    as_editor.post(reverse("new_key", args=["one"]), {"key": show(name), "value": "v"})
    assert store.get(name).value == b"v"


def test_creating_a_key_never_overwrites_one(as_editor, store, prefix) -> None:
    store.put(prefix, b"theirs")
    fields = {"key": show(prefix), "value": "mine"}
    response = as_editor.post(reverse("new_key", args=["one"]), fields)
    assert response.status_code == 409
    assert errors(response) == {"key"}
    assert store.get(prefix).value == b"theirs"
    assert AuditRow.objects.get().outcome == "conflict"


@pytest.mark.parametrize(
    ("fields", "field"),
    [
        ({"key": "", "value": "v"}, "key"),
        ({"key": "a\\", "value": "v"}, "key"),
        ({"key": "a", "value": "v", "choice": "attach", "lease": "xyz"}, "lease"),
        ({"key": "a", "value": "v", "choice": "attach", "lease": "7f00000000000001"}, "lease"),
        ({"key": "a", "value": "v", "choice": "ttl"}, "lasts"),
        ({"key": "a", "value": "v", "choice": "ttl", "lasts": "9999999999d"}, "lasts"),
    ],
)
def test_new_key_form_with_an_invalid_key_or_lease_is_rejected(
    as_editor, fields, field: str
) -> None:
    response = as_editor.post(reverse("new_key", args=["one"]), fields)
    assert response.status_code == 422
    assert errors(response) == {field}


def edit(browser: Browser, key: bytes, value: str, base: int, step: str = "put", **more: object):
    fields = {"value": value, "base": base, "step": step, **more}
    return post_to(browser, key, "edit_key", fields)


def test_edit_shows_a_diff_before_it_writes_the_value(as_editor, store, prefix) -> None:
    base = store.put(prefix, b"one\ntwo\n")
    form = page_of(as_editor, prefix, "edit_key").text
    assert f'name="base" value="{base}"' in form
    review = edit(as_editor, prefix, "one\r\nthree\r\n", base, "review")
    assert "two" in review.text
    assert "three" in review.text
    assert store.get(prefix).value == b"one\ntwo\n"  # the review writes nothing
    assert edit(as_editor, prefix, "one\r\nthree\r\n", base).status_code == 302
    assert store.get(prefix).value == b"one\nthree\n"


@pytest.mark.parametrize(
    "value", [b"\nleading newline", b"</textarea><script>", b"&amp; &lt;", b"\t"]
)
def test_saving_an_unchanged_value_keeps_every_byte(as_editor, store, prefix, value) -> None:
    base = store.put(prefix, value)
    form = page_of(as_editor, prefix, "edit_key").text
    area = re.search(r"<textarea[^>]*>\n(.*?)</textarea>", form, re.DOTALL)[1]
    edit(as_editor, prefix, html.unescape(area).replace("\n", "\r\n"), base)
    assert store.get(prefix).value == value


@pytest.mark.parametrize("value", [b"\xff", b"a\x00b", b"a\rb"])
def test_value_that_does_not_round_trip_as_text_is_not_editable(
    as_editor, store, prefix, value
) -> None:
    store.put(prefix, value)
    assert "not-editable" in states(page_of(as_editor, prefix))
    response = page_of(as_editor, prefix, "edit_key")
    assert "not-editable" in states(response)
    assert select(response, "#file") and not select(response, "textarea")


def test_edit_keeps_the_lease(as_editor, store, prefix) -> None:
    lease = store.grant_lease(3600)
    base = store.put(prefix, b"one", lease)
    edit(as_editor, prefix, "two", base)
    found = store.get(prefix)
    assert (found.value, found.lease) == (b"two", lease)


def test_edit_detaches_the_lease_only_when_the_user_asks_for_it(as_editor, store, prefix) -> None:
    lease = store.grant_lease(3600)
    base = store.put(prefix, b"one", lease)
    assert "detach the lease" in page_of(as_editor, prefix, "edit_key").text
    review = edit(as_editor, prefix, "two", base, "review", choice="detach")
    assert "Detaches lease" in review.text
    edit(as_editor, prefix, "two", base, choice="detach")
    assert store.get(prefix).lease == 0


def test_existing_key_is_given_a_time_to_live(as_editor, store, prefix) -> None:
    base = store.put(prefix, b"one")
    review = edit(as_editor, prefix, "one", base, "review", choice="ttl", lasts="2h")
    assert "expires" in states(review)
    post_to(as_editor, prefix, "edit_key", hidden(review.text) | {"value": "one", "step": "put"})
    assert page_of(as_editor, prefix).context["lease"].granted_seconds == 7200


def test_separator_is_kept_and_a_deletion_leads_to_the_folder(as_editor, store, prefix) -> None:
    base, keys = store.put(prefix + b"a:b", b"v"), reverse("keys", args=["one"])
    as_editor.get(keys, {"sep": ":"})
    assert as_editor.get(keys).url == f"{keys}?sep=:"
    deleted = post_to(as_editor, prefix + b"a:b", "delete_key", {"base": base})
    assert deleted.url == f"{keys}?prefix={show(prefix)}a:&show=list"
    as_editor.get(keys, {"sep": "/"})
    assert as_editor.get(keys).status_code == 200


def test_numbers_in_names_sort_naturally_in_the_list_and_the_tree(as_viewer, store, prefix) -> None:
    names = ["n1", "n02", "n2", "n10", "n" + "9" * 5000]
    for name in names:
        store.put(prefix + name.encode(), b"v")
    page = as_viewer.get(reverse("keys", args=["one"]), {"prefix": show(prefix)})
    shown = [*names[:-1], f"{names[-1][:100]}…{'9' * 100}"]
    assert texts(page, ".keys .name") == texts(page, "#tree .nm")[-5:] == shown


def test_switching_the_cluster_keeps_the_open_key(as_admin, prefix) -> None:
    Cluster.objects.create(slug="two", name="two", endpoints="http://127.0.0.1:1")
    assert f"/c/two/key?key={show(prefix)}" in links(page_of(as_admin, prefix))


def test_future_revision_is_not_reported_as_a_failure_of_the_cluster(as_viewer, prefix) -> None:
    assert page_of(as_viewer, prefix, rev=2**62).status_code == 404


def test_edit_conflict_shows_the_old_current_and_edited_value(as_editor, store, prefix) -> None:
    base = store.put(prefix, b"base line\n")
    theirs = store.put(prefix, b"their line\n")
    response = edit(as_editor, prefix, "your line\n", base)
    assert response.status_code == 409
    assert store.get(prefix).value == b"their line\n"
    text = plain(response.text)
    for line in ("base line", "their line", "your line"):
        assert line in text
    assert "changed" in states(response)
    assert fact(response, "their-revision") == str(theirs)
    row = AuditRow.objects.get()
    assert (row.outcome, row.revision_before) == ("conflict", base)


def test_overwriting_after_an_edit_conflict_fails_if_the_key_changed_again(
    as_editor, store, prefix
) -> None:
    base = store.put(prefix, b"base\n")
    store.put(prefix, b"theirs\n")
    text = edit(as_editor, prefix, "yours\n", base).text
    store.put(prefix, b"third\n")
    fields = hidden(text) | {"value": "yours\n", "step": "put"}
    assert post_to(as_editor, prefix, "edit_key", fields).status_code == 409
    assert store.get(prefix).value == b"third\n"


def test_edit_of_a_concurrently_deleted_key_does_not_recreate_it(as_editor, store, prefix) -> None:
    base = store.put(prefix, b"one")
    store.delete(prefix)
    response = edit(as_editor, prefix, "two", base)
    assert response.status_code == 409
    assert "deleted" in states(response)
    assert store.get(prefix) is None


@pytest.mark.also_on_etcd
def test_edit_conflict_is_shown_even_if_the_old_value_is_compacted(
    as_editor, store, prefix
) -> None:
    base = store.put(prefix, b"base")
    store.put(prefix, b"theirs")
    store.compact(store.revision())
    response = edit(as_editor, prefix, "yours", base)
    assert response.status_code == 409
    assert "not-compared" in states(response)


def test_key_deletion_requires_a_confirmation(as_editor, store, prefix) -> None:
    base = store.put(prefix, b"v")
    page = page_of(as_editor, prefix, "delete_key")
    assert show(prefix) in page.text
    assert f'name="base" value="{base}"' in page.text
    assert store.get(prefix) is not None
    assert post_to(as_editor, prefix, "delete_key", {}).status_code == 400
    assert store.get(prefix) is not None
    post_to(as_editor, prefix, "delete_key", {"base": base})
    assert store.get(prefix) is None
    assert AuditRow.objects.get().action == "delete key"


def test_deletion_of_a_concurrently_changed_key_is_a_conflict(as_editor, store, prefix) -> None:
    base = store.put(prefix, b"v")
    store.put(prefix, b"changed")
    response = post_to(as_editor, prefix, "delete_key", {"base": base})
    assert response.status_code == 409
    assert "Nothing was deleted" in response.text
    assert keys_on(listed(as_editor, prefix)) == [show(prefix)]
    assert post_to(as_editor, prefix, "delete_key", hidden(response.text)).status_code == 302
    repeated = post_to(as_editor, prefix, "delete_key", hidden(response.text))
    assert (repeated.status_code, states(repeated)) == (409, ["not-found"])


def undo(browser: Browser, page: str):
    """Press Undo in the toast on a page."""
    return browser.post(html.unescape(re.search(r'action="([^"]*/key/undo[^"]*)"', page)[1]))


def test_undoing_an_edit_puts_the_old_value_back(as_editor, store, prefix) -> None:
    lease = store.grant_lease(3600)
    base = store.put(prefix, b"one", lease)
    edit(as_editor, prefix, "two", base, choice="detach")
    undo(as_editor, page_of(as_editor, prefix).text)
    found = store.get(prefix)
    assert (found.value, found.lease) == (b"one", lease)


def test_undo_reverts_the_creation_and_the_deletion_of_a_key(as_editor, store, prefix) -> None:
    as_editor.post(reverse("new_key", args=["one"]), {"key": show(prefix), "value": "v"})
    undo(as_editor, page_of(as_editor, prefix).text)
    assert store.get(prefix) is None
    as_editor.get(reverse("keys", args=["one"]))  # consumes the pending messages
    base = store.put(prefix, b"\xff binary")
    post_to(as_editor, prefix, "delete_key", {"base": base})
    undo(as_editor, listed(as_editor))
    assert store.get(prefix).value == b"\xff binary"


@pytest.mark.also_on_etcd
def test_version_kept_by_compaction_is_used_by_conflicts_and_undo(as_editor, store, prefix) -> None:
    base = store.put(prefix, b"one")
    store.compact(store.put(prefix + b"x", b"v"))
    edit(as_editor, prefix, "two", base)
    page = page_of(as_editor, prefix).text
    assert "not-compared" not in states(edit(as_editor, prefix, "three", base))
    undo(as_editor, page)
    assert store.get(prefix).value == b"one"


def test_undo_writes_nothing_if_the_key_was_changed_again(as_editor, store, prefix) -> None:
    base = store.put(prefix, b"one")
    edit(as_editor, prefix, "two", base)
    page = page_of(as_editor, prefix).text
    store.put(prefix, b"three")
    undo(as_editor, page)
    assert store.get(prefix).value == b"three"
    assert "nothing was undone" in page_of(as_editor, prefix).text


def test_undo_of_a_deletion_explains_that_the_lease_has_ended(as_editor, store, prefix) -> None:
    lease = store.grant_lease(3600)
    post_to(as_editor, prefix, "delete_key", {"base": store.put(prefix, b"v", lease)})
    page = listed(as_editor)
    store.client.revoke_lease(lease)
    assert "lease has expired" in toast(as_editor.get(undo(as_editor, page).url), "error")
    assert store.get(prefix) is None


@pytest.mark.parametrize("is_held", [False, True])
def test_overwriting_after_a_conflict_keeps_their_lease_and_says_so(
    as_editor, store, prefix, is_held: bool
) -> None:
    held = store.grant_lease(3600) if is_held else 0
    base = store.put(prefix, b"one", held) if is_held else 0
    theirs = store.grant_lease(3600)
    store.put(prefix, b"theirs", theirs)
    page = edit(as_editor, prefix, "yours", base, held_lease=f"{held:x}" if held else "")
    assert f"Keeps lease {theirs:x}" in text_of(page, "#saving") and "other-lease" in states(page)
    post_to(as_editor, prefix, "edit_key", hidden(page.text) | {"value": "yours", "step": "put"})
    assert (store.get(prefix).value, store.get(prefix).lease) == (b"yours", theirs)


@pytest.mark.parametrize("has_ended", [False, True])
def test_leased_key_that_is_created_again_does_not_become_permanent(
    as_editor, store, prefix, has_ended: bool
) -> None:
    lease = store.grant_lease(3600)
    base = store.put(prefix, b"one", lease)
    store.delete(prefix)
    if has_ended:
        store.client.revoke_lease(lease)
    page = edit(as_editor, prefix, "two", base, held_lease=f"{lease:x}")
    again = post_to(
        as_editor, prefix, "edit_key", hidden(page.text) | {"value": "two", "step": "put"}
    )
    if has_ended:
        assert again.status_code == 422 and store.get(prefix) is None
    else:
        assert store.get(prefix).lease == lease


def test_get_requests_never_write(as_admin, store: Store, prefix) -> None:
    """GET requests don't even add a Raft entry, as an Alarm request would."""
    store.put(prefix, b"v")
    urls = [reverse("overview", args=["one"]), reverse("overview_live", args=["one"])]
    plain_views = ("keys", "new_key", "key_search", "import_keys", "export_keys")
    urls += [reverse(name, args=["one"]) for name in plain_views]
    key_views = ("key", "key_raw", "edit_key", "delete_key", "rename_key", "duplicate_key")
    urls += [page_url(prefix, name) for name in key_views]
    ranges = ("delete_keys", "restore_keys", "key_search")
    tail = f"?prefix={show(prefix)}&q=x&to={store.revision()}"
    urls += [reverse(name, args=["one"]) + tail for name in ranges]
    before = store.raft_index()
    for url in urls:
        assert as_admin.get(url, follow=True).status_code == 200
    assert store.raft_index() == before


def test_read_only_cluster_client_has_no_write_methods() -> None:
    writes = set(vars(Writer)) - set(vars(Reader)) - {"__doc__", "__module__"}
    assert {"put", "delete"} <= writes
    assert not any(hasattr(Reader, name) for name in ("put", "delete", "_guarded"))
    import inspect

    assert ".write(" not in inspect.getsource(Reader)
