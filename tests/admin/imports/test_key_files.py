"""The forms of files that an import reads, and the exports that it must read back."""

from __future__ import annotations

import io
import json
import random
import re
from types import SimpleNamespace

import pytest
import yaml
from hypothesis import example, given, settings
from hypothesis import strategies as st

from kvserver.admin.imports import key_syntax
from kvserver.admin.imports.key_files import (
    FORMATS,
    KeyFileError,
    encode_end,
    encode_entry,
    encode_error,
    encode_partial,
    encode_start,
    format_of_file,
    read_entries,
)

BYTES = st.one_of(
    st.binary(max_size=20),
    st.text(max_size=20).map(lambda text: text.encode(errors="ignore")),
    st.text(" \n\t#-:.'a\u00a0", max_size=8).map(str.encode),
    st.sampled_from(
        [b"\x00", b"~", b"null", b"- a: b", b"a\r\nb\n", b" x ", b"\xef\xbb\xbf", b"1", b"1e3"]
    ),
)


def exported(key: bytes, value: bytes, lease: int, kind: str) -> bytes:
    revisions = {"create_revision": 2, "mod_revision": 2**62 + 1, "version": 1}
    return encode_entry(SimpleNamespace(key=key, value=value, lease=lease, **revisions), kind)


def read(data: bytes, kind: str = "ndjson", **options: bool) -> dict[str, str]:
    entries = read_entries(io.BytesIO(data), kind, **options)
    return {entry.key.decode(): entry.value.decode() for entry in entries}


@pytest.mark.integration
@settings(max_examples=200, deadline=None)
@given(
    st.lists(
        st.tuples(BYTES.filter(bool), BYTES, st.just(0) | st.integers(-(2**63), 2**63 - 1)),
        unique_by=lambda item: item[0],
    )
)
@example([(b"a", b"blank line\n\n", 0), (b"b", b"\n", 0), (b"c", b"", 0x1E3)])
@pytest.mark.parametrize("kind", FORMATS)
def test_exported_keys_are_imported_unchanged(kind, items) -> None:
    file = io.BytesIO(b"".join(exported(*item, kind) for item in items))
    assert [(entry.key, entry.value, entry.lease) for entry in read_entries(file, kind)] == items


PIECES = [
    *" \n\n\n\t\r#-:.,?!&*%@`'\"\\|>{}[]~=a0ä\x00\x1b\x7f\x85\xa0\u2028\ufeff\ufffe\uffff😀",
    *("---", "...", "<<", "- ", ": ", " #", "null", "no", "1e3", "0x1", "2001-01-01", "a b " * 40),
    *("# Start of Keydeck export", "# End of Keydeck export"),
]


@pytest.mark.integration
@pytest.mark.parametrize("seed", range(3))
def test_yaml_export_of_random_syntax_is_read_back_by_both_parsers(seed: int) -> None:
    chance = random.Random(seed)

    def text() -> str:
        return "".join(chance.choices(PIECES, k=chance.randrange(7)))

    keys = {text() or "empty": text() for _ in range(1000)}
    entries = (exported(key.encode(), value.encode(), 0, "yaml") for key, value in keys.items())
    data = encode_start("yaml") + b"".join(entries) + encode_end("yaml")
    assert read(data, "yaml", must_be_complete=True) == keys
    assert {entry["key"]: entry["value"] for entry in yaml.safe_load(data)} == keys


@pytest.mark.parametrize("word", ["ä", "😀"])
def test_yaml_export_keeps_lines_and_characters_readable(word: str) -> None:
    expected = f"- key: k\n  value: |\n    {word}\n    b\n"
    assert exported(b"k", f"{word}\nb\n".encode(), 0, "yaml").decode() == expected


def test_export_writes_64_bit_numbers_as_strings() -> None:
    text = exported(b"k", b"v", 2**62 + 3, "ndjson")
    assert b'"mod_revision": "4611686018427387905"' in text
    assert b'"lease": "4000000000000003"' in text


def test_yaml_export_has_no_revisions() -> None:
    assert exported(b"k", b"v", 0, "yaml") == b"- key: k\n  value: v\n"


KEYS = {"db/port": "5432", "db/ratio": "1.10", "on": "true", "hosts/0": "ä"}
KEYS |= {"hosts/1": "1.50", "hosts/2/a/0": "NO"}
ENTRIES = [{"key": key, "value": value} for key, value in KEYS.items()]
FORMS = [
    (
        "a.json",
        '{"db/": {"port": 5432, "ratio": 1.10}\n, "on": true, '
        '"hosts": ["ä",1.50,{"a":["NO"]}],"none":[]}',
    ),
    (
        "a.YAML",
        "---\ndb:\n  port: 5432\n  ratio: 1.10\non: true\n"
        "hosts: [ä, 1.50, {a: [NO]}]\nno: []\n---\n",
    ),
    ("a.JSON", json.dumps(ENTRIES, indent=2)),
    ("a.Yml", json.dumps(ENTRIES)),
    ("a.ndjson", "\n" + "\n\n".join(json.dumps(entry, ensure_ascii=False) for entry in ENTRIES)),
]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize(("name", "text"), FORMS, ids=[name for name, _ in FORMS])
def test_usual_forms_give_the_same_keys(name, text, line_end, encoding) -> None:
    assert read(text.replace("\n", line_end).encode(encoding), format_of_file(name)) == KEYS


def test_yaml_scalars_are_stored_as_written() -> None:
    assert read(b"a: 0755\nb: no\nc: 1_000\n", "yaml") == {"a": "0755", "b": "no", "c": "1_000"}


@pytest.mark.parametrize("kind", FORMATS)
@pytest.mark.parametrize("name", ["version", "key", "value", "error", "partial", "count"])
def test_mapping_may_use_the_field_names_of_an_export(name, kind) -> None:
    text = json.dumps({name: "1", "header": {"color": "red"}})
    assert read(text.encode(), kind) == {name: "1", "header/color": "red"}


@pytest.mark.parametrize("indent", [None, 2])
def test_etcdctl_output_is_read_with_its_leases(indent) -> None:
    kvs = [{"key": "YQ==", "version": 1, "value": "/w==", "lease": 255}, {"key": "Yg=="}]
    text = json.dumps({"header": {"revision": 3}, "kvs": kvs, "count": 2}, indent=indent)
    entries = read_entries(io.BytesIO(text.encode()), "ndjson", must_be_complete=True)
    found = [(entry.key, entry.value, entry.lease) for entry in entries]
    assert found == [(b"a", b"\xff", 255), (b"b", b"", 0)]


@pytest.mark.parametrize(
    ("kind", "data"),
    [
        *((kind, encode_partial("why", kind) + exported(b"a", b"b", 0, kind)) for kind in FORMATS),
        ("ndjson", b'{"header": {}, "kvs": [{"key": "YQ==", "value": "Yg=="}], "more": true}'),
    ],
)
def test_partial_file_is_refused_only_if_it_must_be_complete(kind, data) -> None:
    assert read(data, kind) == {"a": "b"}
    with pytest.raises(KeyFileError, match="the file is partial"):
        read(data, kind, must_be_complete=True)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("padding", [0, *range(16_280, 16_340, 10)])  # parsers read 16 KiB at once
def test_yaml_export_may_be_edited_but_needs_its_end(encoding, padding) -> None:
    start = "# Start of Keydeck export\n"
    end = "# End of Keydeck export\n"
    entry = f"- key: a\n  value: |\n    {end}#{' ' * padding}\n"
    added = "- {key: b, value: c}\n"
    for text in (
        start + entry + end + added,
        entry + added,
        start + entry + end + start + added + end,
    ):
        assert read(text.encode(encoding), "yaml", must_be_complete=True) == {"a": end, "b": "c"}
    with pytest.raises(KeyFileError, match="ends early"):
        read((start + entry).encode(encoding), "yaml")


def test_error_about_an_ambiguous_value_does_not_show_it() -> None:
    with pytest.raises(KeyFileError, match="line 1: the field 'password'") as raised:
        read(b"- {key: users, value: [{password: 0123456}]}", "yaml")
    assert "123456" not in str(raised.value)


KV = {"key": "YQ==", "create_revision": 2, "mod_revision": 2, "version": 1, "value": "Yg=="}
HEADER = {"cluster_id": 1, "member_id": 2, "revision": 2, "raft_term": 2, "leader_id": 2}


@pytest.mark.parametrize(
    ("document", "keys"),
    [
        ({"header": HEADER, "kvs": [KV], "count": 1, "future": 1}, {"a": "b"}),
        ({"kvs": [KV]}, {"a": "b"}),
        ({"header": HEADER}, {}),
        (HEADER, {}),
        ([KV | {"key": "db/port", "value": "5432"}], {"db/port": "5432"}),
        ([KV | {"create_revision": "2", "mod_revision": "2"}], {"YQ==": "Yg=="}),
        ({"kvs": ["a"], "revision": 1}, {"kvs/0": "a", "revision": "1"}),
    ],
)
def test_output_of_etcdctl_is_told_from_similar_files(document, keys) -> None:
    assert read(json.dumps(document).encode()) == keys


@pytest.mark.parametrize("kind", FORMATS)
def test_mapping_or_list_in_an_entry_is_one_json_document(kind) -> None:
    values = {"a": {"b": [1, True, None, "2", {}]}, "empty": [], "long": list(range(1000))}
    lines = [json.dumps({"key": key, "value": value}) for key, value in values.items()]
    keys = read(("\n---\n" if kind == "yaml" else "\n").join(lines).encode(), kind)
    assert {key: json.loads(value) for key, value in keys.items()} == values


def test_unquoted_yaml_in_an_entry_keeps_its_types() -> None:
    data = b"- key: a\n  value: {host: 192.0.2.8, 80: 1.10, tls: True, day: 2001-01-01}"
    expected = '{"host": "192.0.2.8", "80": 1.10, "tls": true, "day": "2001-01-01"}'
    assert read(data, "yaml") == {"a": expected}


@pytest.mark.parametrize("text", ["1e3", "089", "0o17", "-.5", "+1E-3", "12e03", "0X1F", "1_0e1"])
def test_yaml_export_quotes_the_numbers_of_yaml_1_2(text: str) -> None:
    expected = f"- key: '{text}'\n  value: '{text}'\n  lease: '1e3'\n"
    assert exported(text.encode(), text.encode(), 0x1E3, "yaml").decode() == expected


@pytest.mark.parametrize("text", ["1.2.3", "e3", "10s", "0x", "1e"])
def test_yaml_export_does_not_quote_other_text(text: str) -> None:
    assert exported(b"k", text.encode(), 0, "yaml").decode() == f"- key: k\n  value: {text}\n"


TOML_OR_INI = [b"[db]\nport = 1\n", b"[[a.b]]\nc = 1\n", b"# a\nb = 1\n", b'title = "a: b"\n']
FIRST = b'{"key": "a", "value": "v"}\n'
BAD = [
    ("ndjson", b"{", "line 1: invalid JSON"),
    ("ndjson", b'\n{\n\n"a": 1,,\n}', "line 4: invalid JSON"),
    ("ndjson", b"- key: a\n  value: b\n", "--format yaml"),
    ("ndjson", '{"a": "ä"}'.encode("cp1252"), "save it as UTF-8"),
    ("ndjson", FIRST + b"[1]\n", "line 2: an entry must be an object"),
    ("ndjson", b'[{"key": "a", "flags": 0, "value": "Yg=="}]', "entry 1: unknown field 'flags'"),
    ("ndjson", b'{"key": "a"}', "either value or value_base64"),
    ("ndjson", b'{"key": "a", "key_base64": "YQ==", "value": ""}', "either key or key_base64"),
    ("ndjson", b'{"key": "", "value": "v"}', "key must not be empty"),
    ("ndjson", b'{"key_base64": "?", "value": "v"}', "not valid base64"),
    ("ndjson", b'{"key": 5, "value": "v"}', "key must be a quoted string"),
    ("ndjson", b'{"key": "\\ud800", "value": "v"}', "key is not valid UTF-8"),
    ("ndjson", b'{"key": "a", "value": "v", "lease": "xyz"}', "ID in hexadecimal"),
    ("ndjson", b'{"key": "a", "value": "v", "lease": 255}', "lease must be a quoted string"),
    ("ndjson", b'{"ttl": "5", "key": "a", "value": "v"}', "unknown field 'ttl'"),
    ("ndjson", FIRST + b'{"key": ' + b"[" * 300_000, "line 2: too many fields"),
    ("ndjson", b'{"a": ' + b"[" * 5000 + b"]" * 5000 + b"}", "nested too deeply"),
    ("ndjson", b'{"a": {"b": null}}', "'a/b' has no value"),
    ("ndjson", b'{"a": {"b": {}}}', "'a/b' is an empty mapping"),
    ("ndjson", b'{"/a": "1", "/a": "2"}', "duplicate key '/a'"),
    ("ndjson", b'{"a/b": "1", "a": {"b": "2"}}', "duplicate key 'a/b'"),
    ("ndjson", b'{"header": {}, "kvs": [1]}', "a list of objects"),
    ("ndjson", b'{"header": {}, "kvs": [{"key": "YQ=="}]}', "without --keys-only"),
    ("ndjson", '{"key_base64": "é", "value": ""}'.encode(), "not valid base64"),
    ("ndjson", b'{"error": "\\ud800"}', "line 1: \\ud800"),
    ("ndjson", FIRST * 2, "line 2: duplicate key 'a'"),
    ("ndjson", b'{"key": "a", "value": "", "key": "b"}', "line 1: duplicate field 'key'"),
    ("ndjson", encode_error("UNAVAILABLE: gone", "ndjson"), "is not complete"),
    ("yaml", encode_error("UNAVAILABLE: gone", "yaml"), "is not complete"),
    ("yaml", b'- key: "\\UFFFFFFFF"', "invalid YAML"),
    ("yaml", b"A=1\nB=2\n", "expected a mapping, or a list of entries"),
    ("yaml", b"key: a\nvalue: {countries: [SE, NO]}", "'countries' has an ambiguous value"),
    ("yaml", b"key: a\nvalue: {mode: 0o755}", "'mode' has an ambiguous value"),
    ("ndjson", b'{"key": "a", "value": [NaN]}', "'value' has an ambiguous value"),
    ("yaml", b"key: a\nvalue: {b: 1, b: 2}", "duplicate field 'b' in the value"),
    ("ndjson", b'{"key": "a", "value": %b}' % (b"[" * 600 + b"]" * 600), "nested too deeply"),
    ("yaml", b"tls: {}", "for Traefik, that is true"),
    ("yaml", b"a: [{}]", "'a/0' is an empty mapping"),
    ("yaml", b"a: [1, ~]", "'a/1' has no value"),
    ("yaml", b"a: 1\n---\nprofile: dev\n", "line 3: a second YAML document"),
    ("yaml", b"a:\n\tb: 1\n", "not with tabs"),
    ("yaml", b"a:\n  b: 1\n\tc: 1\n", "tab"),
    ("yaml", "a:\n  b:\u00a01\n".encode(), "line 2: A colon is followed by a no-break space"),
    ("yaml", "a:\n  b:\u00a01\n  c: 2\n".encode(), "no-break space"),
    ("ndjson", b'{"a": 1,\n}', "a comma after the last item"),
    ("yaml", b"a: @file\n", "token. Text that begins with @"),
    ("ndjson", b'// a\n{"a": 1}', "line 1: JSON can't have comments"),
    ("ndjson", b'# a\n{"a": 1}', "line 1: JSON can't have comments"),
    ("ndjson", b'{\n"a": 1 /* b */\n}', "line 2: invalid JSON in column 8: JSON can't have comm"),
    *((kind, text, "To convert TOML, INI") for kind in FORMATS for text in TOML_OR_INI),
    ("ndjson", json.dumps([KV]).encode(), "entry 1: this is a part of etcdctl's output"),
    *((kind, json.dumps(KV).encode(), "a part of etcdctl's output") for kind in FORMATS),
    ("yaml", b"a:\n  <<: {b: 1}\n", "line 2: YAML merges"),
    ("yaml", b"partial: eu\n", "To store a key with this name"),
    ("yaml", b"a:\n  b: 1\na:\n  c: 1\n", "duplicate key 'a'"),
    ("yaml", b"[a]: 1\n", "isn't text"),
    ("yaml", b"a: " + b"[" * 200 + b"]" * 200, "nested too deeply"),
    ("yaml", b"- key: [a]\n  value: 1\n", "line 1: key must be a quoted string"),
    ("yaml", b"- key: a\n  value:\n", "value must not be null"),
    ("yaml", b"- key: *x\n  value: v\n", "aliases"),
    ("yaml", b"- key: a\n  value: v\n  key: b\n  value: w\n", "line 1: duplicate field 'key'"),
    ("yaml", b"- key: a\n  value: !!binary /w==\n", "line 2: YAML tags are not supported"),
    ("yaml", b"- {key: a", "invalid YAML"),
    ("yaml", b"- {" + b"a: b, " * 300_001 + b"}", "too many fields"),
    ("yaml", b"- a\n", "an entry must be an object"),
    ("yaml", b"\xff\xfe\xff", "YAML"),
]


@pytest.mark.integration
@pytest.mark.parametrize(("kind", "text", "message"), BAD, ids=range(len(BAD)))
def test_invalid_file_is_refused_with_the_place_and_the_cause(kind, text, message) -> None:
    with pytest.raises(KeyFileError, match=re.escape(message)):
        read(text, kind)


@pytest.mark.parametrize("data", [b" " * 5000, b"[\n" + b"1,\n" * 500])
def test_line_or_document_above_the_size_limit_is_refused(monkeypatch, data) -> None:
    monkeypatch.setattr(key_syntax, "LINE_CHARACTERS_MAX", 1000)
    with pytest.raises(KeyFileError, match="longer than 1000"):
        read(data)


def test_long_name_that_many_keys_repeat_is_refused() -> None:
    data = json.dumps({"a": "1", "k" * 100_000: [[]] * 4000}).encode()
    with pytest.raises(KeyFileError, match="Shorten the names"):
        read(data)


@pytest.mark.integration
def test_deep_mapping_and_one_long_name_are_read() -> None:
    assert read(b'{"level":' * 900 + b"1" + b"}" * 900) == {"/".join(["level"] * 900): "1"}
    assert len(read(json.dumps({"k" * 100_000: [1, 2]}).encode())) == 2
