"""Moves the keys of one prefix to another: each is put under its new name, with its value and
lease, and deleted in the same transaction.

All keys are read at one revision, so the two prefixes may overlap, as in /a/ to /a/old/.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import chain
from typing import Any, Protocol

from console.domain.byte_text import parse, show
from console.domain.records import Key, Part, read_parts
from kvserver.admin.batches import Change
from kvserver.client.key_ranges import KeyRange, prefix_range

KEYS_PER_CALL, VALUES_PER_CALL = 1000, 64
CHECKED_KEYS_MAX = 100_000
"""The maximum number of keys whose new names a preview looks up."""


class BadMove(ValueError):
    """The keys can't be moved; the text says why."""


class Store(Protocol):
    def part(
        self, keys: KeyRange, limit: int, revision: int = 0, *, has_values: bool = False
    ) -> Part: ...


@dataclass(frozen=True, slots=True)
class MovePlan:
    """The number of keys at revision `base`, and how many of their new names exist. `examples` are
    the first of these names."""

    base: int
    keys: int
    existing: int
    examples: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class Move:
    """A move between two prefixes. A key whose new name exists stays, unless `overwrites`."""

    source: bytes
    target: bytes
    overwrites: bool = False

    @classmethod
    def between(cls, source: bytes, target: bytes, *, overwrites: bool) -> Move:
        """Create a move. The new name of a folder gets its separator. Raises BadMove."""
        if not target:
            raise BadMove("enter the new name")
        if source.endswith((b"/", b":", b".")) and not target.endswith((b"/", b":", b".")):
            target += source[-1:]
        if target == source:
            raise BadMove("the new name is the same as the current one")
        return cls(source, target, overwrites)

    @property
    def description(self) -> str:
        return f"{show(self.source)} → {show(self.target)}"

    def new_name(self, key: bytes) -> bytes:
        return self.target + key[len(self.source) :]

    def plan(self, store: Store, base: int) -> MovePlan:
        """Count the keys and the conflicts; `base` 0 is the newest revision. Raises BadMove."""
        first = store.part(prefix_range(self.source), 1, base)
        base = base or first.newest
        taken: list[bytes] = []
        if store.part(prefix_range(self.target), 1, base).count:
            if first.count > CHECKED_KEYS_MAX:
                raise BadMove(
                    f"more than {CHECKED_KEYS_MAX:,} keys can only be moved to an empty folder"
                )
            taken = [old.key for _, old in self._pairs(store, base, has_values=False) if old]
        for name in taken:
            if name.startswith(self.source):
                raise BadMove(
                    f"{show(name)} would be both moved and replaced. Move the keys to a temporary "
                    "folder first"
                )
        return MovePlan(base, first.count, len(taken), tuple(taken[:5]))

    def moved(self, plan: MovePlan) -> int:
        return plan.keys if self.overwrites else plan.keys - plan.existing

    def changes(self, store: Store, base: int) -> Iterator[Change]:
        """A put and a delete for each key, both guarded by the state at `base`."""
        for key, replaced in self._pairs(store, base, has_values=True):
            if replaced is None or self.overwrites:
                guard = replaced.mod_revision if replaced else 0
                yield Change(self.new_name(key.key), guard, key.value, key.lease)
                yield Change(key.key, key.mod_revision, None)

    def _pairs(
        self, store: Store, base: int, *, has_values: bool
    ) -> Iterator[tuple[Key, Key | None]]:
        """Each key, with the key that already has its new name."""
        limit = VALUES_PER_CALL if has_values else KEYS_PER_CALL
        parts = read_parts(
            lambda rest: store.part(rest, limit, base, has_values=has_values),
            prefix_range(self.source),
        )
        known: dict[bytes, Key] = {}
        known_until: bytes | None = b""  # None: to the end of the target
        for key in chain.from_iterable(parts):
            name = self.new_name(key.key)
            if known_until is not None and name > known_until:
                rest = KeyRange(name, prefix_range(self.target).end)
                part = store.part(rest, KEYS_PER_CALL, base)
                known = {found.key: found for found in part.keys}
                known_until = part.keys[-1].key if part.has_more else None
            yield key, known.get(name)

    def to_json(self) -> dict[str, Any]:
        return {"from": show(self.source), "to": show(self.target), "overwrites": self.overwrites}

    @classmethod
    def from_json(cls, data: dict[str, Any]) -> Move:
        return cls(parse(data["from"]), parse(data["to"]), data["overwrites"])
