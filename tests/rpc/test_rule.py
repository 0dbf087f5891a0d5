"""Parsing of prefix rules and checking of values, without a member."""

from __future__ import annotations

import json
import re
from typing import Any

import pytest

from kvserver.errors import RequestError
from kvserver.rules.rule import BadRule, Rule, check_schema, check_value, parse_rule
from kvserver.rules.values import DEPTH_MAX, load_yaml

SELF = {"$ref": "#"}
DOUBLING = {f"d{n}": {"allOf": [{"$ref": f"#/$defs/d{n + 1}"}] * 2} for n in range(12)} | {
    "d12": {}
}


def check_result(value: bytes | str, **fields: Any) -> str:
    try:
        check_value(Rule("r", **fields), "k", value.encode() if isinstance(value, str) else value)
    except RequestError as error:
        return error.message
    return "ok"


@pytest.mark.parametrize(
    ("value", "reason"),
    [
        (b"[", "neither YAML nor JSON"),
        (b"\xff", "neither YAML nor JSON"),
        (b"a", "a rule is a mapping"),
        (b"{}", "a rule has a prefix, a user or both"),
        (b"{prefix: a, max_keys: -1}", "max_keys is a whole number"),
        (b"{prefix: a, max_keys: true}", "max_keys is a whole number"),
        (b"{prefix: a, max_keys: 9007199254740993}", "max_keys is a whole number"),
        (b"{prefix: a, max_keys: 1%s}" % (b"0" * 400), "a number is too large"),
        (b"{prefix: a, max_keys: !!bool x}", "is not of the type"),
        (b"{prefix: a, format: xml}", "format is json or yaml"),
        (b"{prefix: a, [1]: 2}", "a key is a list"),
        (b"{prefix: a, schema: {x: &x [1], y: [*x, *x]}}", "aliases are not supported"),
        (b"{prefix: a, note: %s}" % (b"x" * 65536), "at most 65536 bytes"),
        (b"{prefix: a, schema: {enum: [%s]}}" % (b"1," * 5000), "more than 5000 keys and values"),
        (b'{"prefix": "a", "schema": {"enum": [%s1]}}' % (b"1," * 5000), "more than 5000 keys"),
        (rb'{"prefix": "\ud83d"}', "neither YAML nor JSON"),
        (b"%TAG ! x\n---\n{prefix: a}", "%TAG is not supported"),
        (b"- " * 32000 + b"x", "levels deep"),
    ],
    ids=lambda param: param if isinstance(param, str) else "",
)
def test_invalid_prefix_rule_is_rejected_with_an_explanation(value: bytes, reason: str) -> None:
    with pytest.raises(BadRule, match=reason):
        parse_rule("r", value)


@pytest.mark.parametrize(
    "fields",
    [{"prefix": "\U0001f600"}, {"prefix": "a", "schema": {"properties": {"k" * 1100: {}}}}],
)
def test_prefix_rule_may_be_written_in_json_that_is_not_valid_yaml(fields: dict[str, Any]) -> None:
    assert parse_rule("r", json.dumps(fields).encode()) == Rule("r", **fields)


@pytest.mark.parametrize(
    ("schema", "reason"),
    [
        ({"$ref": "file:///etc/passwd"}, "is supported only with #"),
        ({"$ref": "#/nowhere"}, "does not exist"),
        ({"$schema": "http://127.0.0.1:1/meta"}, "schema: "),
        ({"pattern": "(?=a)"}, 'not a "regex"'),
        ({"patternProperties": {r"(a)\1": {}}}, "regex"),
        ({"items": {"unevaluatedProperties": False}}, "unevaluatedProperties is not supported"),
        ({"$defs": {"a": {"$id": "other"}}}, "only at the top"),
        (SELF, "too many subschemas"),
        ({"$ref": "#/$defs/d0", "$defs": DOUBLING}, "too many subschemas"),
        ({"anyOf": [{"items": SELF}, {"items": SELF}]}, "too many subschemas"),
        ({"items": SELF, "contains": SELF}, "too many subschemas"),
        ({"prefixItems": [SELF], "not": {"items": SELF}}, "too many subschemas"),
        ({"properties": {"a": SELF}, "patternProperties": {"a": SELF}}, "too many subschemas"),
        ({"properties": {"a": SELF}, "if": {"additionalProperties": SELF}}, "too many subschemas"),
    ],
)
def test_schemas_that_cannot_be_checked_in_linear_time_are_rejected(
    schema: dict[str, Any], reason: str
) -> None:
    with pytest.raises(BadRule, match=reason):
        check_schema(schema)


def test_recursive_schema_with_a_backtracking_regex_rejects_a_long_mismatching_value() -> None:
    schema = {
        "$schema": "https://json-schema.org/draft/2020-12/schema",
        "properties": {"name": {"pattern": "^([a-z]+-?)+$"}, "child": SELF, "other": SELF},
        "additionalProperties": SELF,
        "items": SELF,
    }
    assert check_result('{"child": {"name": "a-b"}}', schema=schema) == "ok"
    reason = check_result(json.dumps({"child": {"name": "a" * 60_000 + "!"}}), schema=schema)
    assert reason.startswith("keydeck: rule r: k: child.name: ")
    assert "does not match" in reason and len(reason) < 1000


def test_value_and_schema_both_at_the_nesting_limit_can_be_validated() -> None:
    schema: dict[str, Any] = {"type": "array", "items": SELF}
    for _ in range(31):
        schema = {"anyOf": [schema]}
    assert check_result("[" * DEPTH_MAX + "]" * DEPTH_MAX, schema=schema) == "ok"
    assert "does not match" in check_result("[" * DEPTH_MAX + "1" + "]" * DEPTH_MAX, schema=schema)


def test_schema_keyword_unique_items_compares_items_as_json_values() -> None:
    schema = {"uniqueItems": True}
    assert check_result(json.dumps([2**70 + n for n in range(30_000)]), schema=schema) == "ok"
    assert check_result('[1, true, "1", [1], 1.5]', schema=schema) == "ok"
    assert "not unique" in check_result('[{"a": 1, "b": 2}, {"b": 2.0, "a": 1}]', schema=schema)


@pytest.mark.parametrize(
    "value",
    [
        b"NaN",
        b"[-Infinity]",
        "{}".encode("utf-16"),
        "1".encode("utf-16-le"),
        b'"\xed\xa0\x80"',
        b"",
    ],
)
def test_nonstandard_json_is_rejected(value: bytes) -> None:
    assert "is not valid JSON" in check_result(value, format="json")


@pytest.mark.parametrize("format_", ["json", "yaml"])
def test_deeply_nested_values_are_always_rejected_but_huge_numbers_only_if_there_is_a_schema(
    format_: str,
) -> None:
    assert check_result("[" * DEPTH_MAX + "]" * DEPTH_MAX, format=format_) == "ok"
    for depth in (DEPTH_MAX + 1, 500_000):
        assert re.search(
            "levels deep|nesting", check_result("[" * depth + "]" * depth, format=format_)
        )
    for number in ("9" * 100_000, "1e999"):
        assert check_result(number, format=format_) == "ok"
        assert "too large" in check_result(number, format=format_, schema={})


def test_yaml_aliases_are_accepted_without_being_expanded() -> None:
    lines = [f"a{n + 1}: &a{n + 1} {{<<: [*a{n}, *a{n}]}}" for n in range(100)]
    bomb = "\n".join(["a0: &a0 {x: 1}", *lines])
    assert check_result(bomb, format="yaml") == "ok"
    assert "aliases are not supported" in check_result("[&a 1, *a]", format="yaml", schema={})
    assert "not supported" in check_result(bomb, format="yaml", schema={})
    assert "undefined alias" in check_result("a: *b", format="yaml")
    assert "more than one document" in check_result("a\n---\nb", format="yaml")


def test_yaml_merge_key_does_not_hide_fields_from_schema() -> None:
    schema = {"properties": {"port": {"type": "integer"}}}
    for key in ("<<", "!!merge m"):
        assert "merge keys" in check_result(f"{key}: {{port: x}}", format="yaml", schema=schema)
    assert check_result("'<<': {port: x}", format="yaml", schema=schema) == "ok"


def test_yaml_value_is_converted_to_json_types_for_validation() -> None:
    text = b"{1: 2020-01-01, b: [1e3, 0x10, ~, true, '1', !!str 2, {}]}"
    assert load_yaml(text) == {"1": "2020-01-01", "b": [1000.0, 16, None, True, "1", "2", {}]}
