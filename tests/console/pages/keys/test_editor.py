"""The editor's files, taken names and new leases, its review, and what Copy and downloads give."""

from __future__ import annotations

import gzip
import json
from urllib.parse import quote

import pytest
from django.core.files.uploadedfile import SimpleUploadedFile
from django.urls import reverse

from console.cluster_api import ClusterError, OutcomeUnknown, Writer
from console.domain.byte_text import show
from console.models import AuditRow
from tests.console.support.html_forms import forms_of
from tests.console.support.keys import page_of, post_to
from tests.console.support.pages import errors, hidden, links, select, states, text_of, texts, toast

pytestmark = pytest.mark.integration

NEW_LEASE = {"choice": "ttl", "lasts": "30d"}
FLAG = "\U0001f3f4\U000e0067\U000e0062\U000e0073\U000e0063\U000e0074\U000e007f"


def create(browser, key: bytes, **fields: object):
    return browser.post(reverse("new_key", args=["one"]), {"key": show(key), **fields})


def submit(browser, page, **entered):
    """Press the first button of the editor's or the review's last form."""
    return forms_of(page)[-1].submit(browser, entered)


def as_file(content: bytes) -> dict[str, object]:
    return {"source": "file", "file": SimpleUploadedFile("name", content)}


def granted_lease() -> int:
    return int(AuditRow.objects.get(action="grant lease").target, 16)


@pytest.mark.parametrize("content", [b"\x89PNG\r\n\x00", b"a\r\nb\n", b""])
def test_file_is_stored_unchanged_with_its_lease(as_editor, store, prefix, content) -> None:
    create(as_editor, prefix, **as_file(content), **NEW_LEASE)
    assert (store.get(prefix).value, store.get(prefix).lease) == (content, granted_lease())


def test_taken_name_is_corrected_and_the_file_is_asked_for_again(as_editor, store, prefix) -> None:
    store.put(prefix, b"theirs")
    page = create(as_editor, prefix, **as_file(b"mine"))
    assert errors(page) == {"key"}
    assert links(select(page, "#key_error")[0]) == [f"/c/one/key?key={show(prefix)}"]
    assert errors(submit(as_editor, page, key=show(prefix + b"2"))) == {"file"}
    assert store.get(prefix + b"2") is None
    create(as_editor, prefix + b"2", **hidden(page.text) | as_file(b"mine"))
    assert (store.get(prefix).value, store.get(prefix + b"2").value) == (b"theirs", b"mine")


@pytest.mark.parametrize("is_deleted", [False, True])
def test_file_is_saved_at_the_second_try_after_a_conflict(
    as_editor, store, prefix, is_deleted: bool
) -> None:
    lease = store.grant_lease(3600)
    store.put(prefix, b"\xff", lease)
    page = page_of(as_editor, prefix, "edit_key")
    store.put(prefix, b"theirs")
    if is_deleted:
        store.delete(prefix)
    page = submit(as_editor, page, file=b"\xfe")
    assert (page.status_code, errors(page)) == (409, {"file"})
    assert select(page, "#file[required]") and not select(page, "textarea")
    submit(as_editor, page, file=b"\xfe")
    kept = lease if is_deleted else 0
    assert (store.get(prefix).value, store.get(prefix).lease) == (b"\xfe", kept)


@pytest.mark.parametrize("is_attached", [False, True])
def test_merge_after_two_conflicts_keeps_their_lease(as_editor, store, prefix, is_attached) -> None:
    lease = store.grant_lease(3600)
    old_lease, their_lease = (0, lease) if is_attached else (lease, 0)
    store.put(prefix, b"one", old_lease)
    page = page_of(as_editor, prefix, "edit_key")
    store.put(prefix, b"one", their_lease)
    conflict = submit(as_editor, page, value="two")
    assert "other-lease" in states(conflict)
    store.put(prefix, b"one", their_lease)
    merge, _ = forms_of(submit(as_editor, submit(as_editor, conflict)))[-2:]
    submit(as_editor, merge.submit(as_editor, {}))
    assert (store.get(prefix).value, store.get(prefix).lease) == (b"two", their_lease)


def test_expiry_of_a_binary_value_changes_without_a_file(as_editor, store, prefix) -> None:
    store.put(prefix, b"\x89PNG")
    page = page_of(as_editor, prefix, "edit_key", source="text")
    assert not select(page, "textarea, #file[required]")
    assert errors(submit(as_editor, page)) == {"file"}
    assert "expiry" in toast(as_editor.get(submit(as_editor, page, **NEW_LEASE).url))
    assert (store.get(prefix).value, store.get(prefix).lease) == (b"\x89PNG", granted_lease())


@pytest.mark.parametrize("theirs", [b"\xfe", None])
def test_change_of_expiry_never_brings_back_an_old_value(as_editor, store, prefix, theirs) -> None:
    store.put(prefix, b"\xff")
    page = page_of(as_editor, prefix, "edit_key")
    store.put(prefix, theirs) if theirs else store.delete(prefix)
    page = submit(as_editor, page, **NEW_LEASE)
    assert page.status_code == 409
    assert submit(as_editor, page).status_code == (302 if theirs else 422)
    assert getattr(store.get(prefix), "value", None) == theirs


@pytest.mark.parametrize("step", ["review", "put"])
@pytest.mark.parametrize("value", ['{"a":5,}', '{"password":"••••••••"}'])
def test_conflict_checks_the_value(as_editor, store, prefix, step: str, value: str) -> None:
    base = store.put(prefix, b'{"a":1}')
    store.put(prefix, b'{"a":2}')
    page = post_to(as_editor, prefix, "edit_key", {"base": base, "value": value, "step": step})
    assert {"changed", "syntax-error"} <= set(states(page))
    assert texts(page, "button[value=put]") == ["Overwrite with yours anyway"]


def press(browser, page, label: str, **entered):
    for form in forms_of(page):
        for button in select(form.element, "button"):
            if button.get_text().strip() == label:
                own = {button["name"]: button["value"]} if button.has_attr("name") else {}
                return form.submit(browser, own | entered)
    raise AssertionError(f"no button {label!r} among {texts(page, 'main button')}")


@pytest.mark.parametrize("theirs", [b"a=1\n\nb=2\n", b"a=3\n\nb=1\n", None])
def test_conflict_stays_after_back_to_editing(as_editor, store, prefix, theirs) -> None:
    store.put(prefix, b"a=1\n\nb=1\n")
    page = page_of(as_editor, prefix, "edit_key")
    store.put(prefix, theirs) if theirs else store.delete(prefix)
    for _ in range(2):
        review = press(as_editor, page, "Review change", value="a=2\n\nb=1\n")
        label = "Overwrite with yours" if theirs else "Create it again"
        assert texts(review, "button[value=put]") == [label]
        page = press(as_editor, review, "Back to editing")
    press(as_editor, review, label)
    assert store.get(prefix).value == b"a=2\n\nb=1\n"


def test_conflict_stays_after_overwriting_was_refused(as_editor, store, prefix) -> None:
    store.put(prefix, b"old")
    page = page_of(as_editor, prefix, "edit_key")
    store.put(prefix, b"theirs")
    review = submit(as_editor, page, value="mine", choice="attach", lease="7f01")
    page = press(as_editor, review, "Overwrite with yours")
    assert errors(page) == {"lease"}
    assert "changed" in states(submit(as_editor, page, choice="keep"))


def test_merged_text_is_edited_and_saved_without_a_conflict(as_editor, store, prefix) -> None:
    store.put(prefix, b"a=1\n\nb=1\n")
    page = page_of(as_editor, prefix, "edit_key")
    store.put(prefix, b"a=1\n\nb=2\n")
    page = submit(as_editor, page, value="a=2\n\nb=1\n")
    for label in "Review merged version", "Back to editing", "Review change", "Save":
        page = press(as_editor, page, label)
    assert store.get(prefix).value == b"a=2\n\nb=2\n"


@pytest.mark.parametrize("value", ["old", "mine"])
def test_their_lease_is_replaced_only_by_overwriting(as_editor, store, prefix, value) -> None:
    store.put(prefix, b"old")
    page = page_of(as_editor, prefix, "edit_key")
    store.put(prefix, b"old", store.grant_lease(3600))
    review = submit(as_editor, page, value=value, **NEW_LEASE)
    assert texts(review, "main form button") == ["Back to editing", "Overwrite with yours"]


@pytest.mark.also_on_etcd
def test_rewrite_with_the_same_value_and_lease_is_no_conflict(as_editor, store, prefix) -> None:
    lease = store.grant_lease(3600)
    store.put(prefix, b"old", lease)
    page = page_of(as_editor, prefix, "edit_key")
    store.put(prefix, b"old", lease)
    review = submit(as_editor, page, value="mine")
    assert review.status_code == 200
    store.put(prefix, b"old", lease)
    press(as_editor, review, "Save")
    assert (store.get(prefix).value, store.get(prefix).lease) == (b"mine", lease)


def test_rewrite_during_the_save_is_reported(as_editor, store, prefix, monkeypatch) -> None:
    def put(self, *arguments, **options):
        store.put(prefix, b"old")
        return real(self, *arguments, **options)

    real = Writer.put
    monkeypatch.setattr(Writer, "put", put)
    fields = {"base": store.put(prefix, b"old"), "value": "mine", "step": "put"}
    assert "rewritten" in states(post_to(as_editor, prefix, "edit_key", fields))


def test_expiry_is_still_saved_if_the_key_has_the_value(as_editor, store, prefix) -> None:
    store.put(prefix, b"old")
    page = page_of(as_editor, prefix, "edit_key")
    store.put(prefix, b"mine")
    review = submit(as_editor, page, value="mine", choice="ttl", lasts="90m")
    assert "expiry-unsaved" in states(review) and "already-saved" not in states(review)
    assert text_of(review, "[data-state=expires]") == "Expires 1 hour 30 minutes after you save"
    press(as_editor, review, "Save")
    assert store.get(prefix).lease == granted_lease()


@pytest.mark.parametrize(("lasts", "is_refused"), [("3M", True), ("3m", False), ("3 Min", False)])
def test_capital_m_is_refused_as_a_unit(as_editor, prefix, lasts: str, is_refused: bool) -> None:
    page = create(as_editor, prefix, choice="ttl", lasts=lasts)
    assert page.status_code == (422 if is_refused else 302)


def test_file_overwrites_only_with_a_button_that_says_so(as_editor, store, prefix) -> None:
    store.put(prefix, b'{"a":1}')
    page = page_of(as_editor, prefix, "edit_key", source="file")
    store.put(prefix, b'{"a":2}')
    page = press(as_editor, page, "Save", file=b'{"a":3}')
    page = press(as_editor, page, "Overwrite with yours", file=b'{"a":3,}')
    assert texts(page, ".buttons button") == ["Overwrite with yours anyway"]
    press(as_editor, page, "Overwrite with yours anyway", file=b'{"a":3,}')
    assert store.get(prefix).value == b'{"a":3,}'


def test_repeated_save_of_a_file_says_that_it_is_saved(as_editor, store, prefix) -> None:
    store.put(prefix, b"\xff")
    page = page_of(as_editor, prefix, "edit_key")
    store.put(prefix, b"\xfe")
    assert submit(as_editor, page, file=b"\xfe", **NEW_LEASE).status_code == 409
    repeated = submit(as_editor, page, file=b"\xfe")
    assert "already saved" in toast(as_editor.get(repeated.url), "info")


@pytest.mark.parametrize("name", ["/files/cert.pem", "unfinished\\"])
def test_create_from_a_file_keeps_the_name_and_the_expiry(as_editor, name: str) -> None:
    page = as_editor.get(reverse("new_key", args=["one"]))
    page = press(as_editor, page, "Create from a file…", key=name, **NEW_LEASE)
    assert select(page, "#file") and not errors(page)
    assert (NEW_LEASE | {"key": name}).items() <= forms_of(page)[-1].values().items()


@pytest.mark.parametrize("header", ["HX-Request", "X-Refresh"])
def test_refresh_of_an_open_page_leaves_the_message_for_the_next_page(
    as_editor, prefix, header: str
) -> None:
    url = create(as_editor, prefix).url
    as_editor.get(url, headers={header: "true"})
    assert "Created" in toast(as_editor.get(url))


def test_repeated_save_says_that_the_value_is_saved(as_editor, store, prefix) -> None:
    fields = {"base": store.put(prefix, b"old"), "value": "mine"}
    store.put(prefix, b"mine")
    page = post_to(as_editor, prefix, "edit_key", fields)
    assert "already-saved" in states(page) and not select(page, ".diff, .btn.danger")


def test_repeated_rename_leads_to_the_new_name(as_editor, store, prefix) -> None:
    fields = {"base": store.put(prefix, b"v"), "new": show(prefix + b"new")}
    renamed = post_to(as_editor, prefix, "rename_key", fields)
    assert post_to(as_editor, prefix, "rename_key", fields).url == renamed.url
    assert "Nothing was written" in toast(as_editor.get(renamed.url), "info")
    assert post_to(as_editor, prefix, "rename_key", fields | {"new": "/other"}).status_code == 404


def test_conflict_with_a_binary_value_shows_no_diff(as_editor, store, prefix) -> None:
    fields = {"base": store.put(prefix, b"old"), "value": "mine"}
    store.put(prefix, b"\xff\n" * 1000)
    page = post_to(as_editor, prefix, "edit_key", fields)
    assert {"changed", "binary"} <= set(states(page)) and not select(page, ".diff")


@pytest.mark.also_on_etcd
@pytest.mark.parametrize("is_shared", [False, True])
@pytest.mark.parametrize("view", ["new_key", "edit_key", "duplicate_key"])
def test_undo_revokes_the_new_lease_unless_another_key_has_it(
    as_editor, store, prefix, view: str, is_shared: bool
) -> None:
    base = store.put(prefix, b"v")
    fields = {
        "new_key": {"key": show(prefix + b"new")},
        "edit_key": {"base": base, "step": "put"},
        "duplicate_key": {"base": base, "new": show(prefix + b"new")},
    }[view]
    page = as_editor.get(post_to(as_editor, prefix, view, fields | NEW_LEASE).url)
    if is_shared:
        store.put(prefix + b"other", b"v", granted_lease())
    undone = as_editor.post(select(page, ".toast form")[0]["action"], follow=True)
    assert "Undone" in toast(undone)
    assert (store.client.get_lease(granted_lease()).TTL > 0) == is_shared
    assert (store.get(prefix).value, store.get(prefix).lease) == (b"v", 0)


@pytest.mark.also_on_etcd
@pytest.mark.parametrize("size_bytes", [1_700_000, 5_000_000])
def test_too_large_file_gets_an_error_with_the_limit(as_editor, store, prefix, size_bytes) -> None:
    page = create(as_editor, prefix, **as_file(b"\xff" * size_bytes), **NEW_LEASE)
    assert "1.5 MiB" in text_of(page, "#file_error")
    assert store.client.get_lease(granted_lease()).TTL == -1


@pytest.mark.parametrize("view", ["new_key", "edit_key", "duplicate_key", "rename_key"])
def test_refused_write_leaves_no_lease(as_editor, store, prefix, view: str) -> None:
    base = store.put(prefix, b"v")
    store.put(prefix + b"taken", b"v")
    fields = {
        "new_key": {"key": show(prefix)},
        "edit_key": {"base": base - 1, "step": "put"},
    }.get(view, {"base": base, "new": show(prefix + b"taken")})
    page = post_to(as_editor, prefix, view, fields | NEW_LEASE)
    assert page.status_code == 409
    assert errors(page) == fields.keys() & {"key", "new"}
    assert store.client.get_lease(granted_lease()).TTL == -1


def test_lease_stays_after_a_write_with_an_unknown_outcome(
    as_editor, store, prefix, monkeypatch
) -> None:
    def txn(self, request):
        with self.sending() as client:
            client.put(prefix, b"v", lease=request.then[0].lease)
            raise OutcomeUnknown("DEADLINE_EXCEEDED", "timed out", "")

    monkeypatch.setattr(Writer, "txn", txn)
    assert create(as_editor, prefix, value="v", **NEW_LEASE).status_code == 504
    assert store.get(prefix).lease == granted_lease()


def test_lease_that_cannot_be_revoked_is_reported(as_editor, store, prefix, monkeypatch) -> None:
    def fail(self, *arguments):
        with self.sending():
            raise ClusterError("INTERNAL", "failed", "")

    monkeypatch.setattr(Writer, "txn", fail)
    monkeypatch.setattr(Writer, "revoke_lease", fail)
    page = create(as_editor, prefix, value="v", **NEW_LEASE)
    assert select(page, "#failure")[0]["data-outcome"] == "unchanged"
    assert f"{granted_lease():x}" in toast(page, "warning")


@pytest.mark.parametrize(
    ("before", "after", "summary"),
    [
        ("allow: all\ndeny: x\n", "deny: x\nallow: all\n", "allow"),
        ("a: '#1' # old\nb: 1\n", "a: '#2' # new\nb: 1\n", "(comments): # old → new"),
        ("a\u200db", "a\\u200db", "u200d"),
    ],
)
def test_review_shows_every_change(as_editor, store, prefix, before, after, summary) -> None:
    fields = {"base": store.put(prefix, before.encode()), "value": after}
    page = post_to(as_editor, prefix, "edit_key", fields)
    assert summary in text_of(page, ".what-changed")
    assert select(page, "details[open] .diff .add")
    assert "\u200d" not in text_of(page, ".comparison")


def copied(page) -> dict[str, str]:
    """The text that each Copy button of a key's page gives, by its label."""
    return {
        button.get_text().strip(): json.loads(source.string)
        for button in select(page, "[data-copy]")
        for source in select(page, f"script{button['data-copy']}")
    }


@pytest.mark.parametrize(
    "text",
    ['{"a":"\\u00e9",\r\n    "b":1}', f'["{FLAG}"]', "a: 1\nb: \u200d\n", "aGVsbG8gd29ybGQ="],
)
def test_copy_gives_the_stored_value_in_every_format(as_viewer, store, prefix, text) -> None:
    store.put(prefix, text.encode())
    for decoder in page_of(as_viewer, prefix).context["decoders"]:
        assert copied(page_of(as_viewer, prefix, **{"as": decoder.name}))["Copy"] == text


def test_json_with_invisible_characters_is_shown_as_valid_json(as_viewer, store, prefix) -> None:
    store.put(prefix, f'["{FLAG}\x7f"]'.encode())
    shown = text_of(page_of(as_viewer, prefix), "#shown")
    assert json.loads(shown) == [FLAG + "\x7f"] and "\U000e0067" not in shown


def test_binary_value_is_copied_only_in_its_decoded_form(as_viewer, store, prefix) -> None:
    store.put(prefix + b"\xff", gzip.compress(b'{"a":1}'))
    assert copied(page_of(as_viewer, prefix + b"\xff")) == {
        "Copy escaped key": show(prefix + b"\xff"),
        "Copy decoded": '{"a":1}',
    }


@pytest.mark.parametrize("encode", [bytes, gzip.compress])
def test_key_is_copied_unescaped_and_a_masked_value_not_at_all(
    as_viewer, store, prefix, encode
) -> None:
    key = prefix + b"C:\\dir \r"
    store.put(key, encode(b'{"password": "hunter2"}'))
    page = page_of(as_viewer, key)
    assert copied(page) == {"Copy key": key.decode()}
    assert "hunter2" not in page.text


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("日本語.png", "filename*=utf-8''" + quote("日本語.png")),
        ("Отчёт 2026.pdf", "filename*=utf-8''" + quote("Отчёт 2026.pdf")),
        (".env", 'filename=".env"'),
        ("a\u202eb\n", 'filename="a_b_"'),
        ("..", 'filename="value"'),
        ("я" * 200 + ".json", "filename*=utf-8''" + quote("я" * 40 + "…" + "я" * 37 + ".json")),
    ],
)
def test_download_keeps_the_name_of_its_key(as_viewer, store, prefix, name, expected) -> None:
    store.put(prefix + name.encode(), b"v")
    response = page_of(as_viewer, prefix + name.encode(), "key_raw")
    assert response["Content-Disposition"] == f"attachment; {expected}"


def test_favourite_is_removed_after_its_key_is_gone(as_viewer, prefix) -> None:
    post_to(as_viewer, prefix, "favourite", {})
    [form] = select(page_of(as_viewer, prefix), "form[action*=favourite]")
    assert not texts(as_viewer.post(form["action"], follow=True), "form[action*=favourite]")
