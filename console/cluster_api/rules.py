"""Finds the prefix rules that apply to a key. A prefix rule is a Keydeck feature that restricts the
values that may be written under a key prefix (docs/guides/tools.md)."""

from __future__ import annotations

import atexit
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache

from console.cluster_api import ClusterError, Reader
from console.domain.byte_text import show
from console.domain.records import Key
from kvserver.client.key_ranges import prefix_range
from kvserver.errors import RequestError
from kvserver.rules import RULES_MAX, RULES_PREFIX
from kvserver.rules.checker import CheckAborted, RuleChecker
from kvserver.rules.rule import RULE_BYTES_MAX, Rule, check_rule, check_value, parse_rule

CHECK_SECONDS_MAX = 5.0
"""The time limit for validating the rules that restrict a key's value, before they are
displayed."""

_checker = RuleChecker()
atexit.register(_checker.stop)


@dataclass(frozen=True, slots=True)
class PrefixRule:
    """A prefix rule as pages show it. `parsed` is None if members ignore it as invalid."""

    key: bytes
    parsed: Rule | None

    @property
    def name(self) -> bytes:
        return self.key.removeprefix(RULES_PREFIX)

    @property
    def limits(self) -> str:
        return ", ".join(_limits(self.parsed)) if self.parsed else ""

    @property
    def owner(self) -> str:
        return (self.parsed and self.parsed.owner) or ""

    @property
    def note(self) -> str:
        return (self.parsed and self.parsed.note) or ""


def stored_rules(reader: Reader) -> list[PrefixRule]:
    """All rules. Schemas are checked only until the time limit. Raises `ClusterError`."""
    part = reader.part(prefix_range(RULES_PREFIX), RULES_MAX, has_values=True)
    deadline = time.monotonic() + CHECK_SECONDS_MAX
    return [
        PrefixRule(stored.key, _parse(stored, checks_schema=time.monotonic() < deadline))
        for stored in part.keys
    ]


def rules_for(reader: Reader, key: bytes) -> list[PrefixRule]:
    """Return the rules that restrict which values may be written to `key`. Invalid rules are left
    out. The list is empty if the rules can't be read."""
    if key.startswith(RULES_PREFIX):  # rules don't apply to rules
        return []
    try:
        part = reader.part(prefix_range(RULES_PREFIX), RULES_MAX, has_values=True)
    except ClusterError:
        return []
    found = []
    deadline = time.monotonic() + CHECK_SECONDS_MAX
    for stored in part.keys:
        rule = _parse(stored, checks_schema=False)
        is_relevant = rule and key.startswith(rule.prefix.encode())
        if is_relevant and _parse(stored, checks_schema=True):
            found.append(PrefixRule(stored.key, rule))
        if time.monotonic() > deadline:
            break
    return found


def _parse(stored: Key, *, checks_schema: bool) -> Rule | None:
    value = stored.value or b""
    with suppress(Exception):  # etcd stores any value; members ignore such a rule too
        rule = parse_rule(show(stored.key.removeprefix(RULES_PREFIX)), value)
        if rule.schema is None or not checks_schema or not problem_of_rule(value):
            return rule
    return None


@lru_cache(RULES_MAX)
def problem_of_rule(value: bytes) -> str:
    """Why members would reject a rule, or nothing. A child process with a time limit checks it."""
    try:
        _checker.run_blocking(check_rule, "", value)
    except (RequestError, CheckAborted) as error:
        return f"This rule is not valid: {str(error).removeprefix('keydeck:  is not a rule: ')}."
    return ""


def violation_of(reader: Reader, user: str, key: bytes, value: bytes) -> str:
    """Why a rule would reject a value, or nothing. Limits on counts and rates aren't checked."""
    if key.startswith(RULES_PREFIX):
        return problem_of_rule(value) if len(value) <= RULE_BYTES_MAX else "This rule is too large."
    for rule in (found.parsed for found in rules_for(reader, key)):
        if rule is None or rule.user not in (None, user):
            continue
        try:
            if rule.max_value_bytes is not None and len(value) > rule.max_value_bytes:
                raise rule.refuse(
                    f"the value has {len(value)} bytes, more than {rule.max_value_bytes}"
                )
            if rule.format or rule.schema is not None:
                _checker.run_blocking(check_value, rule, show(key), value)
        except RequestError as error:
            return str(error).replace("keydeck: rule", "Rule", 1)
        except CheckAborted:  # members allow more time
            break
    return ""


def rejected_keys(reader: Reader, user: str, values: Mapping[bytes, bytes]) -> set[bytes]:
    """Return the keys whose value a rule would reject. Values are checked until the time limit."""
    try:
        prefixes = tuple(r.parsed.prefix.encode() for r in stored_rules(reader) if r.parsed)
    except ClusterError:
        return set()
    deadline = time.monotonic() + CHECK_SECONDS_MAX
    ruled = (key for key in values if key.startswith(prefixes) and time.monotonic() < deadline)
    return {key for key in ruled if violation_of(reader, user, key, values[key])}


def _limits(rule: Rule) -> Iterator[str]:
    if rule.schema is not None:
        yield "matches a JSON Schema"
    elif rule.format:
        yield f"valid {rule.format.upper()}"
    for limit, template in (
        (rule.max_value_bytes, "at most {} bytes"),
        (rule.max_keys, "at most {} keys"),
        (rule.max_deletes, "at most {} deletions at once"),
        (rule.max_writes_per_second, "at most {} writes per second"),
        (rule.max_reads_per_second, "at most {} reads per second"),
    ):
        if limit is not None:
            yield template.format(limit)
    if rule.user:
        yield f"for requests of {rule.user}"
