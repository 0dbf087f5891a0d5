import gzip
import itertools
import json

import msgpack
import pytest
import yaml

from console.domain.values.diff import LINES_MAX, compare, compare_bytes


def test_changed_line_is_shown_with_context() -> None:
    before = "".join(f"line {n}\n" for n in range(20))
    diff = compare(before, before.replace("line 10\n", "line ten\n"))
    assert (diff.added, diff.removed) == (1, 1)
    assert [row.kind for row in diff.rows] == [
        "gap",
        *["same"] * 3,
        "del",
        "add",
        *["same"] * 3,
        "gap",
    ]
    assert diff.rows[0].text == "7 unchanged lines"
    assert diff.rows[-1].text == "6 unchanged lines"


def test_equal_texts_have_no_difference() -> None:
    assert compare("a\nb\n", "a\nb\n").is_empty


def test_missing_newline_at_the_end_is_a_difference() -> None:
    diff = compare("a\n", "a")
    assert (diff.added, diff.removed) == (1, 1)


def test_diff_of_a_new_value_marks_every_line_as_added() -> None:
    assert [(row.kind, row.text) for row in compare("", "a\n").rows] == [("add", "a")]


@pytest.mark.integration
def test_few_changes_in_a_very_long_text_are_shown() -> None:
    lines = "".join(f"line {number}\n" for number in range(2 * LINES_MAX))
    diff = compare(f"a\n{lines}", f"b\n{lines}end\n")
    changed = [(row.kind, row.text) for row in diff.rows if row.kind in ("add", "del")]
    assert changed == [("del", "a"), ("add", "b"), ("add", "end")]


@pytest.mark.integration
def test_very_many_changed_lines_are_not_shown() -> None:
    long = "x\n" * (LINES_MAX + 1)
    assert compare(long, "y\n").is_too_long
    assert not compare(long, long).is_too_long


@pytest.mark.parametrize(
    ("before", "after", "noted"),
    [("true", "false", []), ("", "a", []), ("a\n", "a", ["add"]), ("a", "b\n", ["del"])],
)
def test_missing_newline_is_noted_only_if_it_differs(before: str, after: str, noted: list) -> None:
    assert [row.kind for row in compare(before, after).rows if row.lacks_newline] == noted


def test_changed_words_of_a_line_are_marked() -> None:
    diff = compare("host=db1 tls=on port=1", "host=db2 tls=on port=22")
    marked = [[row.text[start:end] for start, end in row.changed] for row in diff.rows]
    assert marked == [["db1", "1"], ["db2", "22"]]


def test_encoded_values_are_compared_by_their_masked_content() -> None:
    values = (gzip.compress(msgpack.packb({"size": n, "password": "hunter2"})) for n in (1, 2))
    rows = compare_bytes(*values).rows
    assert [row.text.strip() for row in rows if row.kind == "add"] == ['"size": 2,']
    assert not any("hunter2" in row.text for row in rows)


def test_values_that_differ_only_in_compression_are_different() -> None:
    assert not compare_bytes(*(gzip.compress(b"a", mtime=time) for time in (1, 2))).is_empty


def test_changed_secret_is_named_but_masked() -> None:
    diff = compare_bytes(b'{"password":"old","a":1}', b'{"password":"new","a":1}')
    assert list(map(str, diff.differences)) == ["password: hidden text changed"]


def test_change_behind_masks_is_not_called_formatting() -> None:
    before = b'[{"password":"a"},{"password":"b"}]'
    assert compare_bytes(before, b'[{"password":"a"}, {"password":"b"}]').is_formatting
    assert not compare_bytes(before, b'[{"password":"b"}, {"password":"a"}]').is_formatting


def test_secret_that_takes_the_value_of_another_is_reported() -> None:
    before = b'{"a":{"password":"x"},"b":{"password":"y"},"n":1}'
    after = b'{"a":{"password":"y"},"b":{"password":"y"},"n":2}'
    assert [one.path for one in compare_bytes(before, after).differences] == ["a.password", "n"]


@pytest.mark.parametrize(
    "shape", [b'{"login":{"pass":"%b"}}', b"passwords:\n  - a\n  - %b\nn: 1\n"]
)
def test_short_field_names_and_yaml_lists_of_secrets_are_masked(shape: bytes) -> None:
    assert "hunter" not in repr(compare_bytes(shape % b"hunter1", shape % b"hunter2"))


def test_change_from_json_to_yaml_is_not_called_formatting() -> None:
    assert not compare_bytes(b'{"a":1}', b"a: 1").is_formatting


def test_field_after_a_masked_yaml_list_keeps_its_name() -> None:
    diff = compare_bytes(b"passwords:\n- a\nx: 1\n", b"passwords:\n- a\nx: 2\n")
    assert list(map(str, diff.differences)) == ["x: 1 → 2"]


PEM = "key: |\n  -----BEGIN PRIVATE KEY-----\n  hunter\n  -----END PRIVATE KEY-----\n"
FORMATS = [
    lambda content: json.dumps(content, separators=(",", ":")),
    lambda content: json.dumps(content, indent=2, sort_keys=True),
    yaml.safe_dump,
    lambda content: yaml.safe_dump(content, default_style="'"),
    lambda content: yaml.safe_dump(content, default_style="|"),
    lambda content: yaml.safe_dump(content, default_flow_style=True, explicit_start=True),
]


@pytest.mark.integration
@pytest.mark.parametrize("changed", [["n"], ["token"], ["n", "password"], ["password", "token"]])
def test_exactly_the_changed_fields_are_reported_in_any_formatting(changed: list[str]) -> None:
    before = {"token": "hunter1", "password": "hunter2", "n": "a"}
    later = {"token": "hunter2", "password": "hunter1", "n": "b"}
    after = before | {name: later[name] for name in changed}
    for first, second in itertools.product(FORMATS, FORMATS):
        diff = compare_bytes(first(before).encode(), second(after).encode())
        assert sorted(one.path for one in diff.differences) == changed
        assert "hunter" not in repr(diff)


def test_spacing_in_a_list_of_secrets_is_formatting() -> None:
    before = b'{"passwords":["a","b"]}'
    assert compare_bytes(before, b'{"passwords":["a", "b"]}').is_formatting
    assert compare_bytes(before, b'{"passwords":["a"," b"]}').differences


@pytest.mark.parametrize(
    ("before", "after", "paths"),
    [
        ("db: {password: hunter, port: 1}", "db: {password: hunter, port: 2}", ["db.port"]),
        ("db: {password: hunter, n: 1}", "db:\n  password: hunter\n  n: 2", ["db.n"]),
        (
            "a: &a {pwd: &p hunter}\nb: *a\nc: *p\nn: 1",
            "a: &a {pwd: &p hunter}\nb: *a\nc: *p\nn: 2",
            ["n"],
        ),
        ("a: &a 1\nb: &b 2\nc: *a", "a: &a 1\nb: &b 2\nc: *b", ["c"]),
        ("pwd: !vault |\n  hunter1\n", "pwd: !vault |\n  hunter2\n", ["pwd"]),
        ("ref: {kind: Secret}\nn: 1", "ref: {kind: Secret}\nn: 2", ["n"]),
        (
            '{"kind" : "Secret", "data": {"name": "hunter"}}',
            '{"kind":"Secret","data":{"name":"hunter"}}',
            [],
        ),
        (f"{PEM}n: 1", f"{PEM}n: 2", ["n"]),
        ("- {name: a, n: 1}", "- {name: b, n: 9}\n- {name: a, n: 5}", ["[a].n", "[b]"]),
        ("token: hunter$", 'token: "hunter$"', []),
        ("token: hunter # a", "token: hunter    # a", []),
        ("api_key: |\n  hunter\nn: 1", "api_key: |\n    hunter\nn: 2", ["n"]),
        ('{"token": "hunter\\u0026"}', '{"token": "hunter&"}', []),
        ('{"token": 1}', '{"token": "1"}', ["token"]),
        ("password: a", "password:\n  hunter", ["password"]),
        ("password: a", "password: >- # new\n  hunter", ["password"]),
        ("password: a", "password: 'it''s\n  hunter'", ["password"]),
        ("é😀: 1\r\npwd: hunter1\r\n", "\ufeffé😀: 1\r\npwd: hunter1 # pwd=hunter\r\n", None),
        ("é😀: 1\r\npwd: hunter1\r\nn: 1", "é😀: 1\r\npwd: hunter1\r\nn: 2", ["n"]),
        ('{"url": "a://u:x@h"}', '{"url": "a:\\/\\/u:hunter@h"}', ["url"]),
        (
            '[{"value": "a", "name": "PWD"}]',
            '[{"value": "hunter", "name": "PWD"}]',
            ["[PWD].value"],
        ),
    ],
)
def test_secrets_are_found_and_compared_as_parsed_fields(before: str, after: str, paths) -> None:
    diff = compare_bytes(before.encode(), after.encode())
    assert paths is None or [one.path for one in diff.differences] == paths
    assert diff.is_formatting == (paths == [])
    assert "unte" not in repr(diff)


@pytest.mark.parametrize("separator", [b";", b"&", b" "])
def test_setting_after_a_password_in_a_connection_string_is_compared(separator: bytes) -> None:
    before, after = (b"password=hunter%bport=%d" % (separator, port) for port in (1, 2))
    [difference] = compare_bytes(before, after).differences
    assert (difference.old, difference.new) == ("1", "2")


def test_marks_follow_the_escapes_of_invisible_characters() -> None:
    [_, added] = compare("\u202e a\r\n", "\u202e b\r\n").rows
    assert added.text == "\\u202e b\r"
    assert [added.text[start:end] for start, end in added.changed] == ["b"]


def test_change_at_the_end_of_a_long_binary_value_is_not_called_equal() -> None:
    assert not compare_bytes(bytes(70_000) + b"a", bytes(70_000) + b"b").is_empty
