"""Export and import: exact round trips, size limits, previews and conflicts."""

from __future__ import annotations

import io
import re

import pytest
from django.urls import reverse
from hypothesis import given, settings
from hypothesis import strategies as st

from console.domain.byte_text import show
from console.domain.records import Key
from console.jobs import runner as work
from console.jobs.transfer import import_file
from console.models import AuditRow, Cluster
from console.pages.transfer import views_import
from kvserver.admin import batches, key_files
from kvserver.admin.key_files import KeyFileError, encode_entry, read_entries
from tests.console.support.keys import apply, upload
from tests.console.support.pages import counts, errors, fact, numbers, plain, text_of
from tests.console.support.store import Store

BYTES = st.one_of(
    st.binary(max_size=20),
    st.text(max_size=20).map(lambda text: text.encode(errors="ignore")),
    st.sampled_from(
        [b"\x00", b"~", b"null", b"- a: b", b"a\r\nb\n", b" x ", b"\xef\xbb\xbf", b"1"]
    ),
)


@settings(max_examples=200, deadline=None, derandomize=True)
@given(st.lists(st.tuples(BYTES.filter(bool), BYTES, st.integers(0, 2**63 - 1))))
@pytest.mark.parametrize("kind", key_files.FORMATS)
def test_exported_keys_are_imported_unchanged(kind, items) -> None:
    keys = [Key(key, value, 2, 2**62 + 1, 1, lease) for key, value, lease in items]
    file = io.BytesIO(b"".join(encode_entry(key, kind) for key in keys))
    found = [(entry.key, entry.value, entry.lease) for entry in read_entries(file, kind)]
    assert found == items


def test_export_writes_64_bit_numbers_as_strings() -> None:
    text = encode_entry(Key(b"k", b"v", 1, 2**62 + 1, 1, 2**62 + 3), "ndjson")
    assert b'"mod_revision": "4611686018427387905"' in text
    assert b'"lease": "4000000000000003"' in text


BAD = [
    ("ndjson", b"{", "line 1: no JSON"),
    ("ndjson", b'{"key": "a", "value": "v"}\n[1]\n', "line 2: an entry is a mapping"),
    ("ndjson", b'{"key": "a"}', "either value or value_base64"),
    ("ndjson", b'{"key": "a", "key_base64": "YQ==", "value": ""}', "either key or key_base64"),
    ("ndjson", b'{"key": "", "value": "v"}', "at least one byte"),
    ("ndjson", b'{"key_base64": "?", "value": "v"}', "not what it says"),
    ("ndjson", b'{"key": 5, "value": "v"}', "is text, in quotes"),
    ("ndjson", b'{"key": "\\ud800", "value": "v"}', "not what it says"),
    ("ndjson", b'{"key": "a", "value": "v", "lease": "xyz"}', "id in hexadecimal"),
    ("ndjson", b'{"key": "a", "value": "v", "ttl": 5}', "'ttl' is no field"),
    ("ndjson", b"[" * 100_000, "line 1: no JSON"),
    ("yaml", b"key: a\nvalue: v\n", "a list of entries is expected"),
    ("yaml", b"- key: a\n  value: [1]\n", "each of plain fields"),
    ("yaml", b"- key: a\n  value:\n", "empty text is written ''"),
    ("yaml", b"- key: *x\n  value: v\n", "aliases"),
    ("yaml", b"- {key: a", "no YAML"),
    ("yaml", b"- a\n", "a list of entries is expected"),
    ("yaml", b"\xff\xfe\xff", "YAML"),
    ("ndjson", key_files.encode_error("UNAVAILABLE: gone", "ndjson"), "is not complete"),
    ("yaml", key_files.encode_error("UNAVAILABLE: gone", "yaml"), "is not complete"),
]


@pytest.mark.parametrize(("kind", "text", "message"), BAD, ids=range(len(BAD)))
def test_invalid_import_file_is_rejected_with_the_line_number(kind, text, message) -> None:
    with pytest.raises(KeyFileError, match=re.escape(message)):
        list(read_entries(io.BytesIO(text), kind))


def test_import_rejects_a_line_above_the_size_limit(monkeypatch) -> None:
    monkeypatch.setattr(key_files, "LINE_BYTES_MAX", 1000)
    with pytest.raises(KeyFileError, match="longer than 1000"):
        list(read_entries(io.BytesIO(b" " * 5000), "ndjson"))


# --- pages, against a real server -----------------------------------------------------------------


@pytest.fixture(autouse=True)
def temporary_directory(settings, tmp_path) -> None:
    settings.CONSOLE_DIR = tmp_path


@pytest.fixture(autouse=True)
def synchronous_jobs(monkeypatch) -> None:
    monkeypatch.setattr(work, "launch", lambda job: work.execute(job.pk))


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
    assert counts(plan) == {"created": 0, "changed": 0, "same": 0, "leased": 22}
    assert f"{show(prefix)}00" in plan.text
    plan = upload(as_editor, data, kind, leases="permanent")
    assert counts(plan) == {"created": 22, "changed": 0, "same": 0}
    assert store.revision() == before  # a dry run writes nothing
    assert AuditRow.objects.get().action == "export keys"
    done = apply(as_editor, plan)
    assert fact(done, "written") == "22"
    for key, value in values.items():
        found = store.get(key)
        assert (found.value, found.lease) == (value, 0)
    row = AuditRow.objects.exclude(action="export keys").get()
    assert (row.action, row.outcome) == ("import keys", "done")
    assert numbers(row.target)[-2:] == [1, 22]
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


def test_failed_export_is_marked_as_incomplete(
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
    data += b"".join(pages)
    with pytest.raises(KeyFileError, match="not complete: OUT_OF_RANGE"):
        list(read_entries(io.BytesIO(data), "ndjson"))


def test_import_option_keeps_or_overwrites_existing_keys(as_editor, store: Store, prefix) -> None:
    lease = store.grant_lease(3600)
    store.put(prefix + b"held", b"mine", lease)
    lines = [f'{{"key": "{show(prefix)}{name}", "value": "file"}}' for name in ("held", "new")]
    data = "\n".join(lines).encode()
    kept = upload(as_editor, data, existing="keep")
    assert counts(kept) == {"created": 1, "changed": 0, "same": 0, "skipped": 1}
    plan = upload(as_editor, data)
    assert counts(plan) == {"created": 1, "changed": 1, "same": 0}
    assert "−mine" in plain(plan.text)  # the diff sample
    apply(as_editor, plan)
    found = store.get(prefix + b"held")
    assert (found.value, found.lease) == (b"file", lease)


def test_import_attaches_leases_only_if_they_exist(as_editor, store: Store, prefix) -> None:
    lease = store.grant_lease(3600)
    data = b""
    for name, number in ((b"alive", lease), (b"gone", 0x7F00_0000_0000_0001)):
        data += encode_entry(Key(prefix + name, b"v", 1, 1, 1, number), "ndjson")
    apply(as_editor, upload(as_editor, data, leases="attach"))
    assert store.get(prefix + b"alive").lease == lease
    assert store.get(prefix + b"gone") is None


def test_import_of_a_key_changed_since_the_plan_is_a_conflict(
    as_editor, store: Store, prefix, monkeypatch
) -> None:
    monkeypatch.setattr(batches, "OPS_MAX", 2)
    data = b"".join(
        encode_entry(Key(prefix + b"%d" % n, b"v", 1, 1, 1, 0), "ndjson") for n in range(4)
    )
    plan = upload(as_editor, data)
    store.put(prefix + b"1", b"theirs")
    done = apply(as_editor, plan)
    assert "2 keys written" in plain(done.text)
    assert f"changed: {show(prefix)}1" in plain(done.text)
    assert store.get(prefix + b"0") is None
    assert store.get(prefix + b"1").value == b"theirs"
    assert store.get(prefix + b"3").value == b"v"


def test_import_requires_typing_the_name_of_a_production_cluster(
    as_editor, store, prefix, cluster: Cluster
) -> None:
    cluster.environment = Cluster.Environment.PRODUCTION
    cluster.save()
    plan = upload(as_editor, encode_entry(Key(prefix, b"v", 1, 1, 1, 0), "ndjson"))
    assert apply(as_editor, plan, confirm="no").status_code == 422
    assert store.get(prefix) is None
    assert apply(as_editor, plan, confirm="one").status_code == 200
    assert store.get(prefix).value == b"v"
    assert "no longer available" in apply(as_editor, plan, confirm="one").text  # file deleted


def test_rejected_import_file_is_deleted(as_editor, prefix, tmp_path, monkeypatch) -> None:
    key = show(prefix)
    twice = f'{{"key": "{key}", "value": "a"}}\n{{"key": "{key}", "value": "b"}}'.encode()
    response = upload(as_editor, twice)
    assert response.status_code == 422
    assert numbers(text_of(response, "#file-error")) == [2]  # the line
    monkeypatch.setattr(import_file, "ENTRIES_MAX", 1)
    other = f'{{"key": "{key}", "value": "a"}}\n{{"key": "{key}x", "value": "b"}}'.encode()
    assert errors(upload(as_editor, other)) == {"file"}
    monkeypatch.setattr(import_file, "ENTRIES_MAX", 2)
    monkeypatch.setattr(views_import, "FILE_BYTES_MAX", 10)
    assert errors(upload(as_editor, other)) == {"file"}
    assert upload(as_editor, b"").status_code == 422
    assert errors(upload(as_editor, b"\n")) == {"file"}
    assert list((tmp_path / "imports").iterdir()) == []


def test_session_cannot_import_a_file_that_another_session_uploaded(
    as_editor, as_admin, store, prefix
) -> None:
    plan = upload(as_editor, encode_entry(Key(prefix, b"v", 1, 1, 1, 0), "ndjson"))
    assert apply(as_admin, plan).status_code == 422
    assert store.get(prefix) is None


@pytest.mark.parametrize("base", ["", "0", "x", "²", "9" * 30])
def test_import_writes_nothing_when_the_forms_base_revision_is_missing_or_invalid(
    as_editor, store, prefix, base
) -> None:
    plan = upload(as_editor, encode_entry(Key(prefix, b"v", 1, 1, 1, 0), "ndjson"))
    assert apply(as_editor, plan, base=base).status_code == 422
    assert store.get(prefix) is None


def test_old_import_files_are_deleted(as_editor, tmp_path, prefix) -> None:
    import os

    directory = import_file.spool()
    assert directory.stat().st_mode & 0o777 == 0o700
    old = directory / "old"
    old.write_bytes(b"x")
    os.utime(old, (1, 1))
    upload(as_editor, encode_entry(Key(prefix, b"v", 1, 1, 1, 0), "ndjson"))
    [waiting] = directory.iterdir()
    assert waiting.name != "old"
    assert waiting.stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize("params", [{"format": "xml"}, {"prefix": "\\"}, {"rev": "x"}])
def test_invalid_export_parameters_are_rejected(as_viewer, params) -> None:
    assert as_viewer.get(reverse("export_keys", args=["one"]), params).status_code == 400
