"""Export and import: round trips between clusters, size limits, previews and conflicts."""

from __future__ import annotations

import io
import json
import re
from base64 import b64encode

import pytest
from django.core.files.uploadedfile import SimpleUploadedFile
from django.urls import reverse

from console.cluster_api import Compacted
from console.domain.byte_text import show
from console.domain.records import Key
from console.jobs.transfer.plan import directory
from console.models import AuditRow, Job
from console.pages.transfer import forms, views_preview
from kvserver.admin.imports import key_files
from kvserver.admin.imports.key_files import KeyFileError, encode_entry, read_entries
from kvserver.admin.values.size_limit import TooLarge
from tests.console.support.html_forms import form_with
from tests.console.support.pages import counts, errors, fact, numbers, plain, states, text_of
from tests.console.support.previews import (
    apply,
    ask,
    effect,
    fields_of,
    follow,
    listed,
    press,
    problem,
    upload,
    values,
)
from tests.console.support.store import Store

pytestmark = pytest.mark.integration


def export(browser, prefix: bytes, kind: str, **more: object) -> bytes:
    params = {"prefix": show(prefix), "format": kind, **more}
    response = browser.get(reverse("export_keys", args=["one"]), params)
    assert response.status_code == 200
    assert response["Content-Disposition"].startswith("attachment; filename=")
    assert response["Content-Security-Policy"] == "default-src 'none'; sandbox"
    return b"".join(response.streaming_content)


@pytest.mark.parametrize("kind", key_files.FORMATS)
def test_export_can_be_imported_into_another_cluster(
    as_editor, store: Store, prefix, kind, monkeypatch
) -> None:
    monkeypatch.setattr("console.pages.transfer.views_export.PAGE_KEYS", 7)
    lease = store.grant_lease(3600)
    values = {prefix + b"%02d\xff" % n: bytes([n, 255]) for n in range(20)}
    values |= {prefix + b"text": "größe\n".encode(), prefix + b"empty": b""}
    for key, value in values.items():
        store.put(key, value, lease)
    data = export(as_editor, prefix, kind)
    for key in values:
        store.delete(key)
    before = store.revision()
    plan = upload(as_editor, data, kind)
    assert plan.status_code == 200
    assert (counts(plan), effect(plan)) == ({"create": 22}, "No key is selected")
    plan = press(as_editor, plan, "Include")
    assert store.revision() == before  # a dry run writes nothing
    assert AuditRow.objects.get().action == "export keys"
    done = apply(as_editor, plan)
    assert effect(done) == "Created 22 keys"
    for key, value in values.items():
        found = store.get(key)
        assert (found.value, found.lease) == (value, lease)
    row = AuditRow.objects.exclude(action="export keys").get()
    assert (row.action, row.outcome) == ("import keys", "done")
    assert fact(upload(as_editor, data, kind), "same") == "22"


@pytest.mark.also_on_etcd
def test_export_reads_keys_at_one_revision(as_viewer, store: Store, prefix, monkeypatch) -> None:
    monkeypatch.setattr("console.pages.transfer.views_export.PAGE_KEYS", 2)
    for number in range(6):
        store.put(prefix + b"%d" % number, b"old")
    url = reverse("export_keys", args=["one"])
    pages = iter(as_viewer.get(url, {"prefix": show(prefix)}).streaming_content)
    data = next(pages)
    for number in range(6):
        store.put(prefix + b"%d" % number, b"new")
    data += b"".join(pages)
    assert data.count(b'"old"') == 6
    assert b"new" not in data


def test_failed_export_is_marked_as_incomplete_and_aborted(
    as_viewer, store: Store, prefix, monkeypatch
) -> None:
    monkeypatch.setattr("console.pages.transfer.views_export.PAGE_KEYS", 2)
    for number in range(4):
        store.put(prefix + b"%d" % number, b"v")
    url = reverse("export_keys", args=["one"])
    pages = iter(as_viewer.get(url, {"prefix": show(prefix)}).streaming_content)
    data = next(pages)
    store.put(prefix + b"x", b"v")
    store.compact(store.revision())
    data += next(pages)
    with pytest.raises(Compacted):
        next(pages)
    with pytest.raises(KeyFileError, match="not complete: etcdserver: mvcc"):
        list(read_entries(io.BytesIO(data), "ndjson"))
    row = AuditRow.objects.get(action="export keys")
    assert row.outcome == "failed" and "only a part was sent" in row.detail


def test_import_keeps_the_lease_of_a_key_and_attaches_none_that_has_ended(
    as_editor, store: Store, prefix
) -> None:
    lease = store.grant_lease(3600)
    store.put(prefix + b"held", b"mine", lease)
    keys = (Key(prefix + b"held", b"file", 1, 1, 1, 0), Key(prefix + b"gone", b"", 1, 1, 1, 2**62))
    plan = upload(as_editor, b"".join(encode_entry(key, "ndjson") for key in keys))
    assert effect(plan) == "No key is selected" and "−mine" in plain(plan.text)
    apply(as_editor, press(as_editor, plan, "Include"))
    found = store.get(prefix + b"held")
    assert (found.value, found.lease, store.get(prefix + b"gone")) == (b"file", lease, None)


def test_rejected_import_file_is_deleted(as_editor, prefix, monkeypatch) -> None:
    entry = encode_entry(Key(prefix, b"v", 1, 1, 1, 0), "ndjson")
    assert numbers(problem(upload(as_editor, entry * 2))) == [2]  # the line
    assert errors(upload(as_editor, b"\n")) == {"file"}
    monkeypatch.setattr(forms, "FILE_BYTES_MAX", 10)
    assert errors(upload(as_editor, entry)) == errors(upload(as_editor, b"")) == {"file"}
    assert list(directory().iterdir()) == []


@pytest.mark.parametrize("is_selected", [False, True])
def test_large_values_are_exported_in_small_pages(
    as_viewer, store: Store, prefix, is_selected: bool
) -> None:
    values = {prefix + b"%d" % n: bytes(n % 2 * 400_000) for n in range(7)}  # 2.4 MB as JSON
    for key, value in values.items():
        store.put(key, value)
    if is_selected:
        form = {"key": [show(key) for key in values]}
        pages = list(as_viewer.post(reverse("export_selected", args=["one"]), form))
    else:
        pages = list(as_viewer.get(reverse("export_keys", args=["one"]), {"prefix": show(prefix)}))
    assert max(map(len, pages)) < 3_000_000
    entries = read_entries(io.BytesIO(b"".join(pages)), "ndjson")
    assert {entry.key: entry.value for entry in entries} == values


def test_selected_keys_are_exported_as_a_partial_file(as_editor, store: Store, prefix) -> None:
    store.put_all({prefix + b"a": b"1", prefix + b"b": b"2"})
    keys = [show(prefix + name) for name in (b"b", b"gone")]
    response = as_editor.post(reverse("export_selected", args=["one"]), {"key": keys})
    data = response.getvalue()
    [entry] = read_entries(io.BytesIO(data), "ndjson")
    assert (entry.key, entry.value) == (prefix + b"b", b"2")
    refused = import_with(as_editor, data, prefix=show(prefix), deletes="on")
    assert "the file is partial" in plain(refused.text)


@pytest.mark.parametrize("kind", key_files.FORMATS)
def test_no_keys_are_deleted_for_a_cut_export_or_an_unrelated_file(
    as_editor, store: Store, prefix, kind, monkeypatch
) -> None:
    monkeypatch.setattr("console.pages.transfer.views_export.PAGE_KEYS", 2)
    store.put_all({prefix + b"k%d" % number: b"v" for number in range(4)})
    data = export(as_editor, prefix, kind)
    fields = {"prefix": show(prefix), "deletes": "on"}
    assert fact(import_with(as_editor, data, f"a.{kind}", **fields), "same") == "4"
    for missing in (b"k1", b"k2"):  # within a page, and after one
        cut = data[: data.rindex(b"\n", 0, data.index(prefix + missing)) + 1]
        assert "ends early" in plain(import_with(as_editor, cut, f"a.{kind}", **fields).text)
    unrelated = import_with(as_editor, b'{"message": "404"}', **fields)
    assert "4 of 4 keys" in text_of(unrelated, "[data-state=unusual]")
    assert effect(press(as_editor, unrelated, "Select all")) == "No key is selected"
    apply(as_editor, press(as_editor, unrelated, "Accept"))
    assert values(prefix) == {b"message": b"404"}


def test_deletions_outside_the_folder_of_an_export_are_not_selected(as_editor, put, prefix) -> None:
    put("prod/a prod/b prod/c stage/a")
    data = export(as_editor, prefix + b"prod/", "ndjson")
    page = import_with(as_editor, data, prefix=show(prefix), deletes="on")
    assert (listed(page, prefix), effect(page)) == (["stage/a"], "No key is selected")


def import_with(browser, data: bytes, name: str = "keys.json", **fields: str):
    return ask(browser, "import_keys", file=SimpleUploadedFile(name, data), **fields)


@pytest.mark.also_on_etcd
def test_import_makes_a_folder_equal_to_the_file(as_editor, store: Store, prefix) -> None:
    store.put_all({prefix + b"app/old": b"1", prefix + b"app-eu/a": b"2", prefix + b"app/j": b"{}"})
    store.put(prefix + b"app/lock", b"held", store.grant_lease(3600))
    folder = show(prefix + b"app")
    data = b"db:\n  port: 5432\nj: '{,}'\n"
    assert errors(import_with(as_editor, data, "a.yaml", deletes="on")) == {"prefix"}
    plan = import_with(as_editor, data, "a.YAML", prefix=folder, deletes="on")
    assert "app/j has invalid JSON in line 1" in text_of(plan, "[data-state=note]")
    assert fact(apply(as_editor, plan), "unselected") == "1"
    kept = {b"app-eu/a": b"2", b"app/lock": b"held"}
    assert values(prefix) == kept | {b"app/db/port": b"5432", b"app/j": b"{,}"}


@pytest.mark.also_on_etcd
def test_import_keeps_documents_whole_and_lists_consistent(as_editor, store: Store, prefix) -> None:
    store.put_all({prefix + b"www": b'{"a": 1}', prefix + b"l/0": b"a", prefix + b"l/1": b"b"})
    folder = show(prefix)
    split = import_with(as_editor, b'{"www": {"a": 2}}', prefix=folder)
    assert f"JSON document at {folder}www" in plain(split.text)
    shortened = import_with(as_editor, b'{"l": ["b"]}', prefix=folder)
    assert f"leave {folder}l/1 behind" in plain(shortened.text)
    data = b"l: [b]\n---\n- {key: www, value: {a: 2}}\n"
    apply(as_editor, import_with(as_editor, data, "a.yaml", prefix=folder, deletes="on"))
    assert values(prefix) == {b"www": b'{"a": 2}', b"l/0": b"b"}


def test_large_import_writes_each_folder_in_one_transaction(
    as_editor, store: Store, prefix, monkeypatch
) -> None:
    monkeypatch.setattr("kvserver.admin.batches.OPS_MAX", 4)
    data = json.dumps({name: {"rule": 1, "service": 2, "auth": [3]} for name in "abc"}).encode()
    apply(as_editor, import_with(as_editor, data, prefix=show(prefix)))
    revisions = {(name[:1], store.get(prefix + name).mod_revision) for name in values(prefix)}
    assert len(values(prefix)) == 9 and len(revisions) == 3


def test_export_goes_to_another_folder_except_its_secret(as_editor, store: Store, prefix) -> None:
    staging = {b"stage/a": b"1", b"stage/secret": b"test"}
    before = staging | {b"prod/a": b"0", b"prod/old": b"0", b"prod/secret": b"real"}
    store.put_all({prefix + name: value for name, value in before.items()})
    data = export(as_editor, prefix + b"stage/", "ndjson")
    fields = {"stripped": show(prefix + b"stage/"), "prefix": show(prefix + b"prod/")}
    page = press(as_editor, import_with(as_editor, data, deletes="on", **fields), text="secret")
    apply(as_editor, press(as_editor, page, "Deselect these"))
    assert values(prefix) == staging | {b"prod/a": b"1", b"prod/secret": b"real"}


@pytest.mark.parametrize("kind", [*key_files.FORMATS, "json"])
def test_export_is_never_put_under_a_second_prefix(as_editor, put, prefix, kind: str) -> None:
    put("prod/a", b"old")
    if kind == "json":  # from etcdctl
        kv = {"key": b64encode(prefix + b"prod/a").decode(), "value": "b2xk", "mod_revision": 2}
        data = json.dumps({"kvs": [kv]}).encode()
    else:
        data = export(as_editor, prefix + b"prod/", kind)
    put("prod/a", b"new")
    elsewhere = import_with(as_editor, data, f"a.{kind}", prefix=show(prefix + b"stage/"))
    assert "Prefix in the file" in problem(elsewhere)
    for fields in ({}, {"prefix": show(prefix + b"prod/")}, {"stripped": show(prefix + b"prod")}):
        page = import_with(as_editor, data, f"a.{kind}", **fields)
        assert listed(page, prefix) == ["prod/a"], fields


def test_import_from_a_folder_has_that_folder_as_its_target(as_editor, put, prefix) -> None:
    put("a")
    folder = as_editor.get(reverse("keys", args=["one"]), {"prefix": show(prefix)})
    form = form_with(follow(as_editor, folder, "Import keys"), "prefix")
    assert form.values()["prefix"] == show(prefix)


def test_import_leads_back_to_the_folder_of_its_keys(as_editor, store, put, prefix) -> None:
    put("prod/a/x prod/b/x")
    data = export(as_editor, prefix, "ndjson")
    put("prod/a/x prod/b/x", b"new")
    result = apply(as_editor, upload(as_editor, data))
    assert follow(as_editor, result, "Back").wsgi_request.GET["prefix"] == show(prefix + b"prod/")


@pytest.mark.parametrize("data", [b'{"a": 1}', b'{"a": 1}{'], ids=["preview", "error"])
def test_large_import_leads_back_to_its_form(as_editor, prefix, monkeypatch, data: bytes) -> None:

    def too_large(comparison):
        raise TooLarge

    monkeypatch.setattr(views_preview, "_limited", too_large)
    page = import_with(as_editor, data, prefix=show(prefix), deletes="on")
    assert Job.objects.get().kind == Job.Kind.COMPARE
    shown = form_with(follow(as_editor, page, "Edit"), "prefix").values()
    assert (shown["prefix"], shown["deletes"]) == (show(prefix), "on")


OLD_ROUTES = b"routes: [{path: /health, public: 'true', timeout: 1s}, {path: /admin, timeout: 3s}]"


def tick(browser, page, prefix: bytes, *names: str):
    """Select exactly the rows with these names, and apply the preview."""
    numbers = dict(zip(listed(page, prefix), fields_of(page)["listed"], strict=True))
    page = press(browser, page, ticked=[numbers[name] for name in names])
    return apply(browser, page)


def test_objection_holds_back_all_rows_until_it_is_answered(as_editor, prefix) -> None:
    fields = {"prefix": show(prefix), "deletes": "on"}
    apply(as_editor, import_with(as_editor, OLD_ROUTES, "a.yaml", **fields))
    before = values(prefix)
    page = import_with(as_editor, b"routes: [{path: /admin}]\nother: 1", "a.yaml", **fields)
    assert effect(page) == "No key is selected"
    for names in ([], ["other"], listed(page, prefix)):
        refused = tick(as_editor, page, prefix, *names)
        assert "click Accept" in text_of(refused, "#selection-error") and values(prefix) == before
    apply(as_editor, press(as_editor, refused, "Accept"))
    assert values(prefix) == {b"routes/0/path": b"/admin", b"other": b"1"}


def test_selection_changes_a_list_as_a_whole_or_not_at_all(as_editor, store, prefix) -> None:
    fields = {"prefix": show(prefix), "deletes": "on"}
    apply(as_editor, import_with(as_editor, b'{"l": ["a", "b"], "x": 1, "y": 1}', **fields))
    store.put(prefix + b"l/7", b"registered", store.grant_lease(3600))
    before = values(prefix)
    data = b'{"l": ["b"], "x": 2, "y": 2}'
    page = import_with(as_editor, data, **fields)
    for names in (["l/0", "x"], ["l/1"]):
        refused = tick(as_editor, page, prefix, *names)
        assert f"the list or item {show(prefix)}l/ " in text_of(refused, "#selection-error")
    tick(as_editor, page, prefix, "x")
    assert values(prefix) == before | {b"x": b"2"}
    result = tick(as_editor, import_with(as_editor, data, **fields), prefix, "l/0", "l/1")
    after = {b"l/0": b"b", b"l/7": b"registered", b"x": b"2", b"y": b"1"}
    assert values(prefix) == after
    assert tick(as_editor, follow(as_editor, result, "Undo"), prefix, "l/1").status_code == 422
    assert values(prefix) == after


@pytest.mark.parametrize("kind", key_files.FORMATS)
def test_export_without_its_marks_replaces_its_own_folder(as_editor, put, prefix, kind) -> None:
    put("prod/a prod/b")
    data = re.sub(
        rb'#.*|, "create_revision".*(?=})', b"", export(as_editor, prefix + b"prod/", kind)
    )
    put("prod/later")
    page = import_with(as_editor, data, f"a.{kind}", prefix=show(prefix + b"prod/"), deletes="on")
    assert (listed(page, prefix), effect(page)) == (["prod/later"], "Delete 1 key")
    elsewhere = import_with(as_editor, data, f"a.{kind}", prefix=show(prefix + b"test/"))
    assert "Prefix in the file" in problem(elsewhere)


def test_key_in_another_folder_does_not_join_the_lease_of_its_source(
    as_editor, store: Store, prefix
) -> None:
    store.put(prefix + b"a/lock", b"held", store.grant_lease(3600))
    data = export(as_editor, prefix + b"a/", "ndjson")
    page = import_with(as_editor, data, stripped=show(prefix + b"a/"), prefix=show(prefix + b"b/"))
    assert "permanent" in states(page)
    apply(as_editor, press(as_editor, page, "Include"))
    assert store.get(prefix + b"b/lock").lease == 0


@pytest.mark.parametrize("params", [{"format": "xml"}, {"prefix": "\\"}, {"rev": "x"}])
def test_invalid_export_parameters_are_rejected(as_viewer, params) -> None:
    assert as_viewer.get(reverse("export_keys", args=["one"]), params).status_code == 400


@pytest.mark.also_on_etcd
@pytest.mark.parametrize("size_bytes", [1_600_000, 3_000_000])
@pytest.mark.parametrize("is_included", [False, True])
def test_oversized_value_is_named_and_does_not_stop_an_import(
    as_editor, prefix, size_bytes: int, is_included: bool
) -> None:
    entries = {"a": "v", "b": "v" * size_bytes, "c": "v"}
    data = json.dumps({prefix.decode() + name: value for name, value in entries.items()})
    page = upload(as_editor, data.encode(), "json")
    assert f"{prefix.decode()}b" in text_of(page, "[data-state=large]")
    if is_included:
        result = apply(as_editor, press(as_editor, page, "Include"))
        assert f"{prefix.decode()}b" in text_of(result, "[data-state=too-large]")
    else:
        assert states(apply(as_editor, page)) == ["done", "has-unselected"]
    assert values(prefix) == {b"a": b"v", b"c": b"v"}
