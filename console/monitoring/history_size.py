"""Samples a cluster's keys to estimate the size of its history. It uses only Range calls, because a
replay of the history would delay etcd's writes."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import cache, cached_property, lru_cache
from random import Random

from console.cluster_api import Reader
from console.domain.maintenance.reclaim import KeySample, Reclaim, mean_stored_bytes
from console.domain.paging import EVERYTHING
from console.domain.records import Key

LISTED_KEYS_MAX = 200_000
"""The sample is drawn from at most so many keys."""
SAMPLE_KEYS = 1_000
SMALL_SAMPLE_KEYS = 200
"""For old versions. Only the current values decide whether a compaction can make enough room."""
SAMPLE_BYTES_MAX = 16 * 1024 * 1024
KEYS_PER_READ = 25
RECENT_SECONDS = 300.0
RECENT_GROWTH_MAX = 0.01
"""The last sample is used again until it is this old, or the database or the number of keys has
changed by this share."""


@dataclass(slots=True)
class _LastSample:
    lock: threading.Lock = field(default_factory=threading.Lock)
    sample: KeySample | None = None
    totals: tuple[int, int] = (0, 0)
    """The bytes in use and the number of keys when it was taken."""
    expires_at: float = 0.0

    def fits(self, totals: tuple[int, int]) -> bool:
        pairs = zip(self.totals, totals, strict=True)
        is_similar = all(abs(now - then) <= then * RECENT_GROWTH_MAX for then, now in pairs)
        return is_similar and time.monotonic() < self.expires_at


@lru_cache(8)
def _last_sample(*connection: object) -> _LastSample:
    return _LastSample()


def estimate_history(reader: Reader, in_use_bytes: int) -> Reclaim:
    """Estimate what compactions free. This function and the result raise `ClusterError`."""
    cluster = reader.cluster
    newest, compacted = reader.retained(EVERYTHING)
    totals = in_use_bytes, reader.count(EVERYTHING)
    last = _last_sample(cluster.pk, cluster.changed_at, hash(cluster.credentials), compacted)
    sampler = _Sampler(reader, compacted)
    with last.lock:
        if last.sample is None or not last.fits(totals):
            last.sample = sampler.sample(newest, SAMPLE_KEYS)
            last.totals, last.expires_at = totals, time.monotonic() + RECENT_SECONDS
        return Reclaim(compacted, newest, last.sample, cache(sampler.sample))


class _Sampler:
    """Takes the samples of one request."""

    def __init__(self, reader: Reader, compacted: int) -> None:
        self._reader, self._compacted = reader, compacted

    @cached_property
    def _oldest_versions(self) -> dict[bytes, int]:
        if not self._compacted:
            return {}
        return self._reader.version_numbers(self._compacted, LISTED_KEYS_MAX)[0]

    def sample(self, revision: int, size: int = SMALL_SAMPLE_KEYS) -> KeySample:
        """List the keys at a revision without their values, and read the values of `size` keys."""
        versions, total = self._reader.version_numbers(revision, LISTED_KEYS_MAX)
        names, random = list(versions), Random(0)
        drawn = random.sample(names, min(len(names), size))
        current_bytes = total * mean_stored_bytes(_read(self._reader, drawn, revision))
        replaced = [max(0, versions[name] - self._oldest_versions.get(name, 1)) for name in names]
        if not any(replaced):
            return KeySample(round(current_bytes), 0)
        # A few keys often have most versions, so a key's chance grows with its replaced versions.
        drawn = random.choices(names, weights=replaced, k=SMALL_SAMPLE_KEYS)
        replaced_bytes = sum(replaced) * mean_stored_bytes(_read(self._reader, drawn, revision))
        return KeySample(round(current_bytes), round(replaced_bytes))


def _read(reader: Reader, names: Sequence[bytes], revision: int) -> Iterator[Key]:
    """Yield the named keys until `SAMPLE_BYTES_MAX` is reached. A repeated name is read once."""
    known: dict[bytes, Key] = {}
    size_bytes = 0
    for start in range(0, len(names), KEYS_PER_READ):
        batch = names[start : start + KEYS_PER_READ]
        for key in filter(None, reader.keys_at(list(set(batch) - known.keys()), revision)):
            known[key.key] = key
            size_bytes += key.size_bytes or 0
        yield from (known[name] for name in batch if name in known)
        if size_bytes > SAMPLE_BYTES_MAX:
            return
