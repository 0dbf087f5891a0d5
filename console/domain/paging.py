"""Paginates a list of keys.

The first page reads the newest revision. Each later page starts after the previous page's last key
and reads the same revision, so the pages are consistent."""

from __future__ import annotations

from dataclasses import dataclass

from kvserver.client.key_ranges import KeyRange, after, prefix_range

EVERYTHING = prefix_range(b"")
PAGE_KEYS = 100


@dataclass(frozen=True, slots=True)
class Page:
    """The position of a page in its listing. `seen` is the number of keys on earlier pages."""

    range: KeyRange
    last_key: bytes | None = None
    revision: int = 0
    seen: int = 0

    @property
    def is_first(self) -> bool:
        return self.last_key is None

    @property
    def start(self) -> bytes:
        return self.range.start if self.last_key is None else after(self.last_key)

    def following(self, last_key: bytes, shown: int, revision: int) -> Page:
        """Return the next page, given that this one showed `shown` keys up to `last_key`."""
        return Page(self.range, last_key, self.revision or revision, self.seen + shown)
