"""The console shows only the rules that members accept."""

from __future__ import annotations

import json
from types import SimpleNamespace
from typing import Any

import pytest

from console.cluster_api import rules


def shown(*values: bytes) -> list[str]:
    keys = [SimpleNamespace(key=b"keydeck/rules/r", value=value) for value in values]
    reader: Any = SimpleNamespace(part=lambda *_, **__: SimpleNamespace(keys=keys))
    return [rule.limits for rule in rules.rules_for(reader, b"a/key")]


def with_schema(schema: dict[str, Any]) -> bytes:
    return json.dumps({"prefix": "a/", "schema": schema}).encode()


@pytest.mark.parametrize(
    "value",
    [
        b"{prefix: a/, formt: json}",
        b"{prefix: a/, format: xml}",
        b"{prefix: a/, max_keys: -1}",
        b"{prefix: a/, max_keys: many}",
        b"{prefix: &p a/, owner: *p}",
        b"{format: json}",
        b"\xff",
    ],
)
def test_console_hides_an_invalid_prefix_rule(value: bytes) -> None:
    assert shown(value, b"{prefix: a/, max_keys: 0}") == ["at most 0 keys"]


@pytest.mark.processes
def test_console_shows_a_prefix_rule_only_if_its_schema_compiles() -> None:
    assert shown(with_schema({"type": "object"})) == ["matches a JSON Schema"]
    assert shown(with_schema({"type": "nothing"})) == []
    assert shown(with_schema({"allOf": [{"$ref": "#"}, {"$ref": "#"}]})) == []


@pytest.mark.processes
def test_schema_that_compiles_too_slowly_is_not_shown(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvserver.rules.checker.CHECK_SECONDS_BASE", 0.001)
    patterns = {f"p{number}": {"pattern": f"\\w{{50}}{number}"} for number in range(500)}
    assert shown(with_schema({"properties": patterns})) == []


def test_console_hides_the_remaining_prefix_rules_when_checking_them_times_out(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(rules, "CHECK_SECONDS_MAX", -1.0)
    assert shown(b"{prefix: a/, format: json}", b"{prefix: a/, max_keys: 1}") == ["valid JSON"]
