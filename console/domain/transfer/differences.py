"""Describes the rows of the preview that is shown before many keys are changed. Each row has a
planned write, and any reasons why it isn't selected by default."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from enum import IntFlag

from console.domain.records import Key
from console.domain.transfer.prefixes import neighbour
from kvserver.admin.batches import Change, Leased
from kvserver.admin.imports.key_files import KeyFileEntry


class BadPlan(ValueError):
    """A preview can't be computed; the text says why."""


class Caution(IntFlag):
    """The reasons to leave a key alone unless the user selects it."""

    NEIGHBOUR = 1
    """The key matches the prefix, but is in another folder, like /prod-eu/a for /prod."""
    CHANGED = 2
    """The key no longer has the value or the lease that the change to undo gave it, or it was
    written after an earlier preview."""
    TAKEN = 4
    """A key with the new name already exists."""
    LEASED = 8
    """The key has a lease, or had one."""
    PERMANENT = 16
    """The key had a lease, and would be created without one."""
    LARGE = 32
    """The value is too large for a cluster with the default --max-request-bytes. The console can't
    read a cluster's actual limit."""
    UNUSUAL = 64
    """The plan has an objection, for example to unusual deletions. All of its rows have this
    caution, and none is written until the user accepts it."""


NO_CAUTION = Caution(0)
WITH_LEASE = Caution.LEASED | Caution.PERMANENT


@dataclass(frozen=True, slots=True)
class Difference:
    """A write that succeeds only if its key is unchanged.

    In a move, `change` writes the new key, and `origin` deletes the old key or restores its earlier
    value. Both are always selected together, and written in one transaction."""

    change: Change
    cautions: Caution = NO_CAUTION
    origin: Change | None = None

    @property
    def key(self) -> bytes:
        return (self.origin or self.change).key

    @property
    def kind(self) -> str:
        return "move" if self.origin else self.change.kind

    @property
    def changes(self) -> list[Change]:
        return [self.change, self.origin] if self.origin else [self.change]

    @property
    def is_permanent_put(self) -> bool:
        """Whether this is a put, not a move, that leaves the key without a lease."""
        return self.kind in ("create", "change") and not (
            self.change.lease or self.change.keeps_lease
        )

    def with_caution(self, caution: Caution, *, when: object) -> Difference:
        return replace(self, cautions=self.cautions | caution) if when else self

    def under(self, prefix: bytes) -> Difference:
        """Add the caution NEIGHBOUR if the key probably matches `prefix` by accident."""
        return self.with_caution(Caution.NEIGHBOUR, when=neighbour(prefix, self.key))


def difference(
    wanted: Key | KeyFileEntry | None,
    now: Key | None,
    may_attach: Callable[[int], bool],
    *,
    restores: bool = False,
) -> Difference | None:
    """Return the write that turns the key `now` into `wanted`, or None if they are the same.

    `wanted` or `now` is None for a key that doesn't exist. `may_attach` says whether a lease can be
    used. With `restores`, the key loses its current lease if `wanted` has none, because the lease's
    expiry would delete the restored value."""
    if wanted is None:
        if now is None:
            return None
        deletion = Difference(Change(now.key, now.mod_revision, None))
        return deletion.with_caution(Caution.LEASED, when=now.lease)
    base = now.mod_revision if now else 0
    # Attach the wanted lease if it can be used. Otherwise an existing key keeps its current lease.
    change = Leased.ATTACH.change(wanted.key, wanted.value or b"", wanted.lease, base, may_attach)
    if change is None:  # the key is new, and its lease can't be used
        return Difference(Change(wanted.key, 0, wanted.value or b""), Caution.PERMANENT)
    lease_now = now.lease if now else 0
    if restores and lease_now and not wanted.lease:
        return Difference(replace(change, keeps_lease=False), Caution.LEASED)
    if now and now.value == change.value and change.lease in (0, lease_now):
        return None
    change = replace(change, keeps_lease=change.keeps_lease and bool(lease_now))
    return Difference(change).with_caution(Caution.LEASED, when=wanted.lease or lease_now)


def move(key: Key, name: bytes, taken: Key | None) -> Difference:
    """Return the write that renames `key` to `name` and keeps its value and lease. `taken` is the
    existing key with that name, or None."""
    put = Change(name, taken.mod_revision if taken else 0, key.value, key.lease)
    moved = Difference(put, origin=Change(key.key, key.mod_revision, None))
    is_leased = key.lease or (taken and taken.lease)
    moved = moved.with_caution(Caution.TAKEN, when=taken)
    return moved.with_caution(Caution.LEASED, when=is_leased)


def with_old_key_restored(
    moved: Difference, previous: Key | KeyFileEntry | None, may_attach: Callable[[int], bool]
) -> Difference:
    """Change the move `moved` so that it writes `previous` to the old key instead of deleting that
    key. If `previous` is None, the move is returned unchanged."""
    restoring = difference(previous, None, may_attach)
    if not restoring or not moved.origin:
        return moved
    origin = replace(restoring.change, base=moved.origin.base)
    return Difference(moved.change, moved.cautions | restoring.cautions, origin)


def effect(counts: Mapping[str, int], *, is_past: bool = False) -> str:
    """Describe numbers of keys by kind: "Change 23 and delete 72 keys". Empty if all are 0."""
    kinds = [kind for kind in ("create", "change", "move", "delete") if counts.get(kind)]
    if not kinds:
        return ""
    ending = "d" if is_past else ""
    *first, last = (f"{kind}{ending} {counts[kind]:,}" for kind in kinds)
    text = f"{', '.join(first)} and {last}" if first else last
    noun = "key" if counts[kinds[-1]] == 1 else "keys"
    return f"{text.capitalize()} {noun}"
