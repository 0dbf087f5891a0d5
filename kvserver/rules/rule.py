"""Parses the rule for a key prefix and checks values against it.

All functions take time linear in their input. That can still be seconds, so only `parse_rule` and
checks of short values without a schema run on the event loop (checker.py).
"""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

from kvserver import errors
from kvserver.rules.values import children, depth_of, load_json, load_yaml

RULE_BYTES_MAX: Final = 64 * 1024
RULE_NODES_MAX: Final = 5000
"""Maximum number of YAML nodes in a prefix rule, because rules are parsed on the event loop."""
NUMBER_MAX: Final = 2**53
MESSAGE_CHARACTERS_MAX: Final = 500
"""The maximum length of a validation error message. Clients limit the size of a gRPC status."""
EXPLAINED_BYTES_MAX: Final = 64 * 1024
EXPLAINED_DEPTH_MAX: Final = 16
"""If an invalid value is larger or nested deeper than these limits, the error message doesn't say
which part violates the JSON Schema. The validator's detailed report would be too large."""


class BadRule(ValueError):
    """Raised if the definition of a prefix rule is invalid. The message gives the reason."""


@dataclass(frozen=True, slots=True)
class Rule:
    """The limits that an admin has set for the keys under one prefix. None means no limit."""

    name: str
    prefix: str = ""
    user: str | None = None
    """The user whose requests the rule applies to; None for all users."""
    format: str | None = None
    """The required format of values: "json" or "yaml"."""
    schema: dict[str, Any] | None = None
    """The JSON Schema that values must match. If `format` isn't set, values are parsed as JSON."""
    max_value_bytes: int | None = None
    max_keys: int | None = None
    max_deletes: int | None = None
    """The maximum number of keys under the prefix that one request may delete."""
    max_writes_per_second: int | None = None
    """The write rate limit. Like `max_reads_per_second`, it applies to each member separately."""
    max_reads_per_second: int | None = None
    owner: str | None = None
    note: str | None = None

    def refuse(self, why: str) -> errors.RequestError:
        owner = f" (owner: {self.owner})" if self.owner else ""
        message = _short(f"keydeck: rule {self.name}{owner}: {why}")
        return errors.RequestError(message, errors.Code.FAILED_PRECONDITION)


KINDS: Final[dict[str, type]] = {
    "prefix": str,
    "user": str,
    "format": str,
    "schema": dict,
    "max_value_bytes": int,
    "max_keys": int,
    "max_deletes": int,
    "max_writes_per_second": int,
    "max_reads_per_second": int,
    "owner": str,
    "note": str,
}
KIND_NAMES: Final[dict[type, str]] = {
    str: "text",
    int: f"a whole number from 0 to {NUMBER_MAX}",
    dict: "a mapping",
}


def parse_rule(name: str, value: bytes) -> Rule:
    """Parse the YAML or JSON definition of a prefix rule. Raises `BadRule` if it is invalid. A JSON
    Schema in the rule isn't checked; `check_schema` does that."""
    if len(value) > RULE_BYTES_MAX:
        raise BadRule(f"a rule has at most {RULE_BYTES_MAX} bytes")
    try:
        content = _load_rule(value)
    except ValueError as error:
        raise BadRule(f"neither YAML nor JSON: {error}") from None
    if not isinstance(content, dict):
        raise BadRule("a rule is a mapping, such as {prefix: /config/, format: json}")
    for field, given in content.items():
        kind = KINDS.get(field)
        if kind is None:
            raise BadRule(f"{field!r} is unknown; there are {', '.join(KINDS)}")
        if type(given) is not kind or (isinstance(given, int) and not 0 <= given <= NUMBER_MAX):
            raise BadRule(f"{field} is {KIND_NAMES[kind]}")
    rule = Rule(name, **content)
    if not rule.prefix and rule.user is None:
        raise BadRule("a rule has a prefix, a user or both")
    if rule.format not in (None, "json", "yaml"):
        raise BadRule("format is json or yaml")
    return rule


def _load_rule(value: bytes) -> Any:
    """Parse a rule as JSON, or else as YAML. Raises ValueError. JSON is tried first because the
    YAML parser rejects surrogate pairs and long keys."""
    with suppress(ValueError):
        content = load_json(value)
        json.dumps(content, ensure_ascii=False).encode()  # fails for half of a surrogate pair
        if _nodes_of(content) <= RULE_NODES_MAX:
            return content
    return load_yaml(value, nodes_max=RULE_NODES_MAX)


def _nodes_of(content: Any) -> int:
    keys = len(content) if isinstance(content, dict) else 0
    return 1 + keys + sum(map(_nodes_of, children(content)))


def check_schema(schema: dict[str, Any]) -> Any:
    """Compile a schema and return its validator. Raises `BadRule`."""
    from kvserver.rules.schema import validator  # a large library

    try:
        return validator(json.dumps(schema))
    except Exception as error:
        raise BadRule(_short(f"schema: {getattr(error, 'message', error)}")) from None


def check_value(rule: Rule, key: str, value: bytes) -> None:
    """Check a value against a rule's format and schema. Raises `RequestError`, or `BadRule` for an
    invalid schema."""
    validator = None if rule.schema is None else check_schema(rule.schema)
    load = load_yaml if rule.format == "yaml" else load_json
    try:
        content = load(value, is_read=validator is not None)
    except ValueError as error:
        expected, where = (rule.format or "json").upper(), " ".join(str(error).split())
        raise rule.refuse(f"{key} is not valid {expected}: {where}") from None
    try:
        if validator is None or validator.is_valid(content):
            return
        if len(value) <= EXPLAINED_BYTES_MAX and depth_of(content) <= EXPLAINED_DEPTH_MAX:
            validator.validate(content)
    except ValueError as error:  # a ValidationError, or half of a surrogate pair
        place = ".".join(map(str, getattr(error, "instance_path", ())))
        why = getattr(error, "message", error)
        raise rule.refuse(f"{key}: {place}{': ' if place else ''}{why}") from None
    raise rule.refuse(f"{key} does not match the schema")


def check_rule(name: str, value: bytes, *, skips_schema: bool = False) -> Rule:
    """Validate the definition of a prefix rule before it is stored, and return the parsed rule.
    Raises `RequestError` if it is invalid."""
    try:
        rule = parse_rule(name, value)
        if rule.schema is not None and not skips_schema:
            check_schema(rule.schema)
    except BadRule as error:
        raise not_a_rule(name, str(error)) from None
    return rule


def not_a_rule(name: str, why: str) -> errors.RequestError:
    message = _short(f"keydeck: {name} is not a rule: {why}")
    return errors.RequestError(message, errors.Code.INVALID_ARGUMENT)


def _short(message: str) -> str:
    half = MESSAGE_CHARACTERS_MAX // 2
    if len(message) > MESSAGE_CHARACTERS_MAX:
        message = f"{message[:half]} ... {message[-half:]}"
    return message.encode(errors="backslashreplace").decode()
