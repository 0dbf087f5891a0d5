"""The rules that Keydeck's members enforce for a key: keys under `keydeck/rules/` (README.md)."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

import yaml

from console.cluster_api import ClusterError, Reader
from kvserver.client.key_ranges import prefix_range

RULES = b"keydeck/rules/"
RULES_MAX = 200
RULE_BYTES_MAX = 64 * 1024


@dataclass(frozen=True, slots=True)
class PrefixRule:
    """`limits`: what it demands, in words."""

    key: bytes
    limits: str
    owner: str
    note: str


def rules_for(reader: Reader, key: bytes) -> list[PrefixRule]:
    """Empty if there are none or they may not be read: they are an addition to a page."""
    if key.startswith(RULES):  # rules don't apply to rules
        return []
    try:
        part = reader.part(prefix_range(RULES), RULES_MAX, has_values=True)
    except ClusterError:
        return []
    found = []
    for rule in part.keys:
        if len(rule.value or b"") > RULE_BYTES_MAX:
            continue
        try:
            content = yaml.safe_load(rule.value or b"")
            # Lists of aliases could be endless as text; members refuse them, etcd stores them.
            fields = {name: str(it) for name, it in content.items() if isinstance(it, (str, int))}
            prefix = fields.get("prefix", "").encode()
        except Exception:  # the value may be anything; members ignore such a rule, too
            continue
        if key.startswith(prefix):
            limits = ", ".join(_limits(fields, has_schema=bool(content.get("schema"))))
            owner, note = fields.get("owner", ""), fields.get("note", "")
            found.append(PrefixRule(rule.key, limits, owner, note))
    return found


def _limits(fields: dict[str, str], *, has_schema: bool) -> Iterator[str]:
    if has_schema:
        yield "matches a JSON Schema"
    elif fields.get("format"):
        yield f"valid {fields['format'].upper()}"
    for name, words in (
        ("max_value_bytes", "at most {} bytes"),
        ("max_keys", "at most {} keys"),
        ("max_deletes", "at most {} deletions at once"),
        ("max_writes_per_second", "at most {} writes per second"),
        ("max_reads_per_second", "at most {} reads per second"),
    ):
        if name in fields:
            yield words.format(fields[name])
    if fields.get("user"):
        yield f"for requests of {fields['user']}"
