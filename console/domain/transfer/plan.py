"""The preview of an import or a rollback of keys: counts of the changes, and some example keys."""

from __future__ import annotations

import base64
from collections import Counter
from dataclasses import dataclass, field
from typing import Any

from console.domain.byte_text import show
from console.domain.values.masking import labelled
from kvserver.admin.batches import Change

SAMPLE = 20
VALUE_BYTES_MAX = 64 * 1024
"""The size limit for an example value in the stored preview of an import or a rollback."""


@dataclass(frozen=True, slots=True)
class SampledKey:
    """One example key in the preview of an import or a rewind. `change` is None if the key's values
    haven't been read yet."""

    key: bytes
    kind: str
    change: Change | None = None


@dataclass(slots=True)
class Plan:
    """The preview of an import or a rollback of keys, computed at revision `base`. `counts` has the
    number of keys for each outcome: create, change, delete, same, skipped and leased."""

    base: int
    counts: Counter[str] = field(default_factory=Counter)
    sample: list[SampledKey] = field(default_factory=list)
    leased: list[str] = field(default_factory=list)
    """The first of the missing keys that are left out because they had a lease, as byte text."""

    @property
    def changes(self) -> int:
        return self.counts["create"] + self.counts["change"] + self.counts["delete"]

    def add(self, key: bytes, kind: str, change: Change | None = None) -> None:
        self.counts[kind] += 1
        if len(self.sample) < SAMPLE:
            self.sample.append(SampledKey(key, kind, change))

    def leave_out(self, key: bytes) -> None:
        self.counts["leased"] += 1
        self.leased += [show(key)][: SAMPLE - len(self.leased)]

    @property
    def first_batch(self) -> list[Change]:
        """Return the planned writes for the preview's example keys. Stops at the first key whose
        values haven't been read."""
        known: list[Change] = []
        for sampled in self.sample:
            if sampled.change is None:
                break
            known.append(sampled.change)
        return known

    def to_json(self) -> dict[str, Any]:
        return {
            "base": str(self.base),  # JSON may round 64-bit numbers
            "counts": dict(self.counts),
            "leased": self.leased,
            "sample": [_sampled_to_json(sampled) for sampled in self.sample],
        }

    @classmethod
    def from_json(cls, data: dict[str, Any]) -> Plan:
        return cls(
            int(data["base"]),
            Counter(data["counts"]),
            [_sampled_from_json(sampled) for sampled in data["sample"]],
            data["leased"],
        )


def _sampled_to_json(sampled: SampledKey) -> dict[str, Any]:
    found: dict[str, Any] = {"key": _text(sampled.key), "kind": sampled.kind}
    change = sampled.change
    if change is not None and len(change.value or b"") <= VALUE_BYTES_MAX:
        found["change"] = {
            "base": str(change.base),
            "value": None if change.value is None else _text(change.value),
            "lease": str(change.lease),
            "keeps_lease": change.keeps_lease,
        }
    return found


def _sampled_from_json(data: dict[str, Any]) -> SampledKey:
    key = base64.b64decode(data["key"])
    change = None
    if "change" in data:
        fields = data["change"]
        value = (
            None if fields["value"] is None else labelled(key, base64.b64decode(fields["value"]))
        )
        change = Change(
            key, int(fields["base"]), value, int(fields["lease"]), keeps_lease=fields["keeps_lease"]
        )
    return SampledKey(key, data["kind"], change)


def _text(data: bytes) -> str:
    return base64.b64encode(data).decode()
