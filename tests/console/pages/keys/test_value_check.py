"""The editor warns before it saves invalid JSON, YAML or TOML."""

from __future__ import annotations

import pytest
from django.core.files.uploadedfile import SimpleUploadedFile

from console.models import AuditRow
from kvserver.admin.values.value_check import problem_of
from tests.console.support.keys import page_of, post_to
from tests.console.support.pages import counts, fact, select, states
from tests.console.support.store import Store

pytestmark = pytest.mark.integration


@pytest.mark.parametrize(
    ("key", "before", "after", "expected"),
    [
        (b"/a", b'{"a": 1}', '{"a": 1,b}', ("JSON", 1, 9)),
        (b"/a", b"text", '{"a": 1,b}', ("JSON", 1, 9)),
        (b"/a", None, '[{"a": 1,b}]', ("JSON", 1, 10)),
        (b"/a", None, "{{ template }} [text]", None),
        (b"/a", b"db:\n  host: a\n", "db:\n  host: a\n   port: 1\n", ("YAML", 3, 8)),
        (b"/a", b'\xef\xbb\xbf{"a": 1}', '\ufeff{"a": 2}', None),
        (b"/a", b"\xef\xbb\xbf[1]", "\ufeff[1,", ("JSON", 1, 4)),
        (b"/a.json", None, '\ufeff{"a": 2}', None),
        (b"/a.json", None, "{\n  nope\n}", ("JSON", 2, 3)),
        (b"/a.yaml", None, "a: 1\nb: [1\n", ("YAML", 3, 1)),
        (b"/a.yml", None, "a: 1\n", None),
        (b"/a.toml", None, "a = 1\nb =\n", ("TOML", 2, 4)),
        (b"/a.toml", None, "a = 1\n", None),
        (b"/a.json", b"{}", "", ("JSON", 1, 1)),
        (b"/a.yaml", b"a: 1", "", None),
        (b"/a.json", None, '{"NaN": "NaN {", "n": NaN}', ("JSON", 1, 23)),
        (b"/a.json", None, '{"a": {"a": 1, "b": 2}, "b": "a",\n"\\u0061": 3}', ("JSON", 2, 1)),
        (b"/a.yaml", None, "a: &x 1\nb: *x\n---\nlog: *x\n", ("YAML", 4, 6)),
        (b"/a.yaml", None, "a: [a, a, a]\nb: {a: b}\nc: c\n'b': 2\n", ("YAML", 4, 1)),
        (b"/a.yaml", None, 'a: "\\UFFFFFFFF"', ("YAML", 1, 7)),
        pytest.param(b"/a.json", None, f"[{'9' * 5000}]", None, id="long JSON number"),
        pytest.param(b"/a.toml", None, f"a = {'9' * 5000}", ("TOML", 1, 1), id="long TOML number"),
        pytest.param(b"/a.toml", None, "a = " + "[" * 5000, ("TOML", 1, 1), id="deep TOML"),
        pytest.param(b"/a.yaml", None, "[" * 200 + "]" * 200, ("YAML", 1, 100), id="deep YAML"),
    ],
)
def test_syntax_error_in_a_value_has_a_line_and_column(
    key: bytes, before: bytes | None, after: str, expected
) -> None:
    problem = problem_of(key, before, after)
    assert (problem and (problem.format, problem.line, problem.column)) == expected


def test_deeply_nested_json_is_reported_as_a_problem() -> None:
    problem = problem_of(b"/a.json", None, "[" * 1_000_000)
    assert problem and problem.message == "Nested too deeply"


@pytest.mark.parametrize("part", ["a.", '"\\"=" . ', "'a'\t."])
def test_toml_name_with_very_many_parts_is_not_parsed(part: str) -> None:
    assert problem_of(b"/a.toml", None, part * 10 + "a = ")
    assert problem_of(b"/a.toml", None, part * 1000 + "a = ") is None


def test_yaml_check_does_not_expand_aliases() -> None:
    levels = (f"- &a{level + 1} [*a{level}, *a{level}]\n" for level in range(100))
    assert problem_of(b"/a.yaml", None, "- &a0 x\n" + "".join(levels)) is None


def test_edit_that_breaks_json_shows_a_warning_before_saving(
    as_editor, store: Store, prefix
) -> None:
    key = prefix + b"config"
    base = store.put(key, b'{"a": 1}')
    fields = {"value": '{"a": 1,b}', "base": str(base), "step": "review"}
    page = post_to(as_editor, key, "edit_key", fields)
    assert (fact(page, "format"), counts(page)) == ("JSON", {"line": 1, "column": 9})
    assert select(page, "button.danger[value=put]")
    assert not AuditRow.objects.exists()
    fields["value"] = '{"a": 2}'
    assert "syntax-error" not in states(post_to(as_editor, key, "edit_key", fields))


@pytest.mark.parametrize(
    ("name", "value"), [(b"new.json", "{"), (b"new.yaml", "{"), (b"new", "password=••••••••")]
)
def test_new_key_with_a_syntax_error_or_mask_is_saved_only_after_confirmation(
    as_editor, store: Store, prefix, name: bytes, value: str
) -> None:
    key = prefix + name
    url = page_of(as_editor, key).request["PATH_INFO"].removesuffix("/key") + "/keys/new"
    fields = {"key": key.decode(), "value": value}
    response = as_editor.post(url, fields)
    assert (response.status_code, "Save anyway" in response.text) == (422, True)
    assert store.get(key) is None
    assert as_editor.post(url, fields | {"anyway": "yes"}).status_code == 302
    assert store.get(key).value == value.encode()


def test_uploaded_file_with_a_syntax_error_is_saved_only_after_confirmation(
    as_editor, store: Store, prefix
) -> None:
    key = prefix + b"routes"
    fields = {"source": "file", "base": store.put(key, b"[1]")}

    def upload(**more: str):
        file = SimpleUploadedFile("routes", b"[1,")
        return post_to(as_editor, key, "edit_key", fields | more | {"file": file})

    assert "syntax-error" in states(upload())
    assert store.get(key).value == b"[1]"
    assert upload(anyway="yes").status_code == 302
    assert store.get(key).value == b"[1,"


def test_json_with_a_byte_order_mark_is_shown_as_json(as_editor, store: Store, prefix) -> None:
    store.put(prefix, b'\xef\xbb\xbf{"password": "hunter2",\n"port": 1}')
    page = page_of(as_editor, prefix)
    assert select(page, "#shown")[0]["aria-label"] == "Value as JSON"
    assert "hunter2" not in page.text
