"""Searches keys and values for a text by scanning them, because etcd has no search.

The scan runs in steps. Each step reads a limited number of keys, all at the same revision."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace

from console.domain.keys.view_options import bytes_of
from console.domain.records import Key, ReadPart
from console.domain.values.masking import masked
from kvserver.admin.kubernetes_objects.errors import ObjectError
from kvserver.admin.kubernetes_objects.objects import MAGIC, decode
from kvserver.admin.kubernetes_objects.yaml_text import to_yaml
from kvserver.admin.values.secret_masks import MASK
from kvserver.client.key_ranges import KeyRange, after

KEYS_PER_CALL, CALLS_PER_STEP = 5000, 4
"""etcd counts all remaining keys in each call, so a few large calls cost it less than many."""

VALUES_PER_CALL_MAX = 1000
VALUES_PER_CALL, VALUE_CALLS_PER_STEP = 100, 40
BYTES_PER_CALL = 2 * 1024 * 1024
"""After the first call, small values are read in larger pages of about this size."""

BYTES_PER_STEP = 64 * 1024 * 1024
"""The total size of values that one step of a key search may read."""

MATCHED_BYTES_PER_STEP = 4 * 1024 * 1024
"""Masking a matched value is slow, and other pages may be waiting for the step's read slot."""

EXCERPT_BYTES = 48
"""The number of bytes shown on each side of a match in a value."""

HIT_BYTES_MAX = 256
"""The number of bytes shown from the start of a match, which a wildcard can make very long."""


@dataclass(frozen=True, slots=True)
class Needle:
    """The bytes to search for, and the search options. `ignores_case` only affects ASCII
    letters."""

    data: bytes
    ignores_case: bool = False
    in_values: bool = False
    following: tuple[bytes, ...] = ()
    """The parts after each wildcard. They must follow `data` in this order."""

    @classmethod
    def parse(cls, text: str, ignores_case: bool = False, in_values: bool = False) -> Needle:
        """Parse byte text in which `*` stands for any bytes. Raises BadAddress."""
        first, *following = [bytes_of(part) for part in text.split("*") if part] or [b""]
        return cls(first, ignores_case, in_values, tuple(following))

    def find(self, key: Key) -> Excerpt | None:
        """Return the first match. A Kubernetes object is searched as YAML, and then as stored."""
        if not self.in_values:
            return self._excerpt(key.key)
        value = key.value or b""
        if value.startswith(MAGIC):
            with suppress(ObjectError):
                if excerpt := self._excerpt(to_yaml(decode(value)).encode()):
                    return excerpt
        return self._excerpt(value)

    def _excerpt(self, haystack: bytes) -> Excerpt | None:
        span = self._span(haystack)
        if span is None:
            return None
        at, end = span
        if not self.in_values:
            return Excerpt(haystack[:at], haystack[at:end], haystack[end:])
        start, stop = max(0, at - EXCERPT_BYTES), min(end + EXCERPT_BYTES, at + HIT_BYTES_MAX)
        return Excerpt(
            haystack[start:at],
            haystack[at : min(end, stop)],
            haystack[end:stop],
            start > 0,
            stop < len(haystack),
        )

    def _span(self, haystack: bytes) -> tuple[int, int] | None:
        """The start and end of the first match. Unlike a regular expression, it never
        backtracks."""
        if self.ignores_case:
            haystack = haystack.lower()
        start, end = None, 0
        for part in (self.data, *self.following):
            at = haystack.find(part.lower() if self.ignores_case else part, end)
            if at == -1:
                return None
            start, end = at if start is None else start, at + len(part)
        return start or 0, end


@dataclass(frozen=True, slots=True)
class Excerpt:
    """A match in a key or value, with the bytes around it."""

    before: bytes
    hit: bytes
    after: bytes
    is_cut_before: bool = False
    is_cut_after: bool = False


@dataclass(frozen=True, slots=True)
class Match:
    key: Key
    excerpt: Excerpt


@dataclass(frozen=True, slots=True)
class Progress:
    """How far a search is. It has read `scanned` keys up to `last_key`, and `found` of them
    match. `revision` 0 means the newest."""

    revision: int = 0
    last_key: bytes | None = None
    scanned: int = 0
    found: int = 0


@dataclass(frozen=True, slots=True)
class SearchStep:
    """The matches to show from one step, the progress after it, and the number of all keys."""

    matches: tuple[Match, ...]
    progress: Progress
    total: int

    @property
    def is_complete(self) -> bool:
        return self.progress.scanned >= self.total


def _without_secrets(excerpt: Excerpt, needle: Needle, key: Key) -> Excerpt:
    """Return the excerpt of the masked value, or just the mask if the match is inside a secret."""
    if not needle.in_values or not key.value or (shown := masked(key.value)) == key.value:
        return excerpt
    return needle.find(replace(key, value=shown)) or Excerpt(b"", MASK, b"")


def scan(
    read: ReadPart,
    keys: KeyRange,
    needle: Needle,
    before: Progress,
    shown: range,
    is_out_of_time: Callable[[], bool] = lambda: False,
) -> SearchStep:
    """Continue a search, up to a size or time limit. All matches are counted, from 0, and those
    whose numbers are in `shown` are returned."""
    limit = VALUES_PER_CALL if needle.in_values else KEYS_PER_CALL
    calls_max = VALUE_CALLS_PER_STEP if needle.in_values else CALLS_PER_STEP
    revision, last_key = before.revision, before.last_key
    scanned, found = before.scanned, before.found
    matches: list[Match] = []
    total = read_bytes = matched_bytes = 0
    for _ in range(calls_max):
        start = keys.start if last_key is None else after(last_key)
        part = read(KeyRange(start, keys.end), limit, revision)
        revision = revision or part.newest
        total = scanned + part.count
        for key in part.keys:
            is_slow = (key.value or b"").startswith(MAGIC)  # decoding takes milliseconds
            if is_slow and scanned > before.scanned and is_out_of_time():
                break
            scanned += 1
            read_bytes += key.size_bytes or 0
            last_key = key.key
            excerpt = needle.find(key)
            if excerpt is None:
                continue
            if found in shown:
                matches.append(Match(key, _without_secrets(excerpt, needle, key)))
                matched_bytes += key.size_bytes or 0
            found += 1
            if matched_bytes >= MATCHED_BYTES_PER_STEP:
                break
        is_full = matched_bytes >= MATCHED_BYTES_PER_STEP or read_bytes > BYTES_PER_STEP
        if scanned >= total or is_full or is_out_of_time():
            break
        if needle.in_values:
            fitting = BYTES_PER_CALL * (scanned - before.scanned) // max(1, read_bytes)
            limit = max(1, min(VALUES_PER_CALL_MAX, fitting))
    return SearchStep(tuple(matches), Progress(revision, last_key, scanned, found), total)
