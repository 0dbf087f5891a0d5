"""Keys and ranges of keys."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

Text = str | bytes
"""A key or a value. A `str` stands for its UTF-8 encoding."""

FROM_NUL = b"\x00"
"""A single zero byte. As a key, it is the smallest possible key. As a range_end, it means that the
range is unbounded (spec/kv.md §3)."""


@dataclass(frozen=True, slots=True)
class KeyRange:
    """The key range `[start, end)`. An `end` of a zero byte means the end of the keyspace."""

    start: bytes
    end: bytes

    @classmethod
    def of(cls, key: bytes, range_end: bytes) -> KeyRange:
        """Convert the `key` and `range_end` of a request or a permission. An empty key gives an
        empty range, because servers reject such a request and ignore such a permission."""
        if not key:
            return cls(b"", b"")
        return cls(key, range_end or after(key))

    @property
    def is_empty(self) -> bool:
        return self.has_end and self.start >= self.end

    @property
    def is_everything(self) -> bool:
        return self.start == FROM_NUL and self.end == FROM_NUL

    @property
    def has_end(self) -> bool:
        return self.end != FROM_NUL

    @property
    def is_prefix(self) -> bool:
        """Whether the range contains exactly the keys that begin with `start`."""
        return not self.is_everything and prefix_end(self.start) == self.end

    @property
    def range_end(self) -> bytes:
        """The `range_end` for a request. It is empty if the range is a single key, because
        servers watch a single key faster than a range."""
        return b"" if self.end == after(self.start) and self.has_end else self.end

    def __contains__(self, key: bytes) -> bool:
        return self.start <= key and (not self.has_end or key < self.end)

    def intersection(self, other: KeyRange) -> KeyRange:
        """Return the keys that are in both ranges. The result may be empty."""
        ends = [keys.end for keys in (self, other) if keys.has_end]
        return KeyRange(max(self.start, other.start), min(ends, default=FROM_NUL))

    def overlaps(self, other: KeyRange) -> bool:
        return not self.intersection(other).is_empty

    def covers(self, other: KeyRange) -> bool:
        return self.intersection(other) == other


def union(ranges: Iterable[KeyRange]) -> tuple[KeyRange, ...]:
    """Sort ranges, and merge those that overlap or touch, as a server's permission check does
    (spec/auth.md §4)."""
    merged: list[KeyRange] = []
    for keys in sorted((keys for keys in ranges if not keys.is_empty), key=lambda keys: keys.start):
        last = merged[-1] if merged else None
        if last is None or (last.has_end and last.end < keys.start):
            merged.append(keys)
        elif not last.covers(keys):
            merged[-1] = KeyRange(last.start, keys.end)
    return tuple(merged)


def prefix_range(prefix: bytes) -> KeyRange:
    """Return the range of the keys with `prefix`; for an empty prefix, the whole keyspace."""
    if not prefix:
        return KeyRange(FROM_NUL, FROM_NUL)
    return KeyRange(prefix, prefix_end(prefix))


def one_key(key: bytes) -> KeyRange:
    """The range that holds this key only."""
    return KeyRange(key, after(key))


def prefix_end(prefix: bytes) -> bytes:
    """Return the smallest key after all keys with this prefix, or a zero byte if there is none."""
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1]) if stem else FROM_NUL


def after(key: bytes) -> bytes:
    """The least key greater than `key`."""
    return key + b"\x00"


def to_bytes(text: Text) -> bytes:
    """Encode a `str` as UTF-8. Raises TypeError for anything but `str` and `bytes`."""
    if not isinstance(text, str | bytes):
        raise TypeError(f"keys and values must be str or bytes, not {type(text).__name__}")
    return text.encode() if isinstance(text, str) else text


def bounds(key: Text, end: Text, is_prefix: bool) -> tuple[bytes, bytes]:
    """Return the `key` and `range_end` of a request for a key, a range or a prefix. Raises
    ValueError if both `end` and `is_prefix` are given."""
    if not is_prefix:
        return to_bytes(key), to_bytes(end)
    if end:
        raise ValueError("give either a prefix or an end, not both")
    keys = prefix_range(to_bytes(key))
    return keys.start, keys.end
