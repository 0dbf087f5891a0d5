"""Finds the prefix rules that apply to a key. A prefix rule is a Keydeck feature that restricts the
values that may be written under a key prefix (README.md)."""

from __future__ import annotations

import atexit
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache

from console.cluster_api import ClusterError, Reader
from kvserver.client.key_ranges import prefix_range
from kvserver.errors import RequestError
from kvserver.rules import RULES_MAX, RULES_PREFIX
from kvserver.rules.checker import CheckAborted, RuleChecker
from kvserver.rules.rule import Rule, check_rule, parse_rule

CHECK_SECONDS_MAX = 5.0
"""The time limit for validating the rules that restrict a key's value, before they are
displayed."""

_checker = RuleChecker()
atexit.register(_checker.stop)


@dataclass(frozen=True, slots=True)
class PrefixRule:
    """A rule that restricts the values under a key prefix. `limits` describes it in words."""

    key: bytes
    limits: str
    owner: str
    note: str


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
        value = stored.value or b""
        with suppress(Exception):  # etcd stores any value; members ignore such a rule too
            rule = parse_rule("", value)
            if key.startswith(rule.prefix.encode()) and (rule.schema is None or _compiles(value)):
                limits = ", ".join(_limits(rule))
                found.append(PrefixRule(stored.key, limits, rule.owner or "", rule.note or ""))
        if time.monotonic() > deadline:
            break
    return found


@lru_cache(RULES_MAX)
def _compiles(value: bytes) -> bool:
    """Whether the schema in a stored value-validation rule compiles. A child process tries it."""
    try:
        _checker.run_blocking(check_rule, "", value)
    except (RequestError, CheckAborted):
        return False
    return True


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
