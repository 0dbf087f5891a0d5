"""Computes the changes that undo one revision, without touching other keys."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice
from typing import Any

from console.domain.paging import EVERYTHING
from console.domain.records import Event, Key
from console.domain.transfer.rewind import VALUES_AT_ONCE, Difference, Rewind, Values


@dataclass(frozen=True, slots=True)
class Revert(Rewind):
    """A rewind of only those keys that the revision after `to` has changed. Keys that have changed
    again since then are skipped, unless `overwrites` is set."""

    only_deleted: bool = False
    overwrites: bool = False

    @property
    def revision(self) -> int:
        return self.to + 1

    @property
    def description(self) -> str:
        deleted = "the deletions of " if self.only_deleted else ""
        return f"Revert {deleted}revision {self.revision}"

    def to_json(self) -> dict[str, Any]:
        options = {"only_deleted": self.only_deleted, "overwrites": self.overwrites}
        return Rewind.to_json(self) | {"revert": options}

    def differences(self, values: Values, base: int) -> Iterator[Difference | None]:
        # Only keys are kept, and the replay ends before the first write, so that it can't time out.
        touched = iter(
            sorted(
                (event.key, event.is_delete)
                for event in values.events_at(self.keys, self.revision)
                if self._includes(event)
            )
        )
        while block := dict(islice(touched, VALUES_AT_ONCE)):
            before, current = (values.keys_at(list(block), at) for at in (self.to, base))
            for was_deleted, old, now in zip(block.values(), before, current, strict=True):
                yield self._difference(old, now, was_deleted=was_deleted)

    def is_partial(self, values: Values) -> bool:
        """Whether the revision also changed keys outside the range, as a move does. Restoring only
        deleted keys loses nothing, so it doesn't count."""
        events = () if self.only_deleted else values.events_at(EVERYTHING, self.revision)
        return any(event.key not in self.keys for event in events)

    def _includes(self, event: Event) -> bool:
        return event.is_delete or not self.only_deleted

    def _difference(
        self, old: Key | None, now: Key | None, *, was_deleted: bool
    ) -> Difference | None:
        if (old and old.value) == (now and now.value):
            return None
        is_untouched = now.mod_revision == self.revision if now else was_deleted
        return Difference(old, now, is_skipped=not (is_untouched or self.overwrites))


def rewind_of(data: dict[str, Any]) -> Rewind:
    """Decode the output of `to_json`."""
    rewind = Rewind.from_json(data)
    return Revert(rewind.keys, rewind.to, **data["revert"]) if "revert" in data else rewind
