"""Lowers the sizes above which the server splits work into steps. A run has too few keys to reach
the real ones."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module

CHOICES = {
    "storage.mvcc.store.LONG_KEYS": (0, 0, 1, 2),
    "storage.mvcc.long_delete.STEP_KEYS": (1, 1, 2),
    "watch.long_revision.STEP_EVENTS": (1, 1, 2),
    "watch.history_batch.READ_EVENTS_FIRST": (1, 2, 8),
    "watch.history_batch.REVISION_EVENTS_MAX": (1, 2, 500),
    "watch.deletion_sender.QUEUED_DELETIONS_MAX": (1, 3, 128),
    "member.applying.apply_loop.LONG_DELETES_MAX": (1, 3, 64),
    "member.applying.apply_loop.DELETION_PAUSE_SECONDS": (0.001, 0.05, 0.5),
}
"""The values that a seed may choose for each constant. The constants must not be `Final`, or the
compiler would inline them."""

Thresholds = tuple[tuple[str, float], ...]


def low_thresholds(rng: random.Random) -> Thresholds:
    return tuple((name, rng.choice(values)) for name, values in CHOICES.items())


@contextmanager
def applied(thresholds: Thresholds) -> Iterator[None]:
    before = []
    try:
        for path, value in thresholds:
            module_name, _, name = path.rpartition(".")
            module = import_module(f"kvserver.{module_name}")
            before.append((module, name, getattr(module, name)))
            setattr(module, name, value)
        yield
    finally:
        for module, name, value in before:
            setattr(module, name, value)
