"""Lets a page about a single value or comparison exceed the size limit, without stalling others."""

from __future__ import annotations

import gc
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TypeVar

from console.cluster_api.read_slots import read_slot
from console.domain.values.page_budget import COMPARED_BYTES_MAX, if_small, timed

SWITCH_SECONDS = 0.0005

T = TypeVar("T")


def without_limit(function: Callable[..., T], *arguments: object) -> T:
    """Call a function that has no side effects. If its values are large, call it when no other
    view does such work. Raises `Busy` if that wait takes too long."""
    # The list tells a result of None from a refusal.
    results = if_small(lambda *given: [function(*given)], *arguments, bytes_max=COMPARED_BYTES_MAX)
    if results:
        return results[0]
    read_slot.exchange_for_long_work()
    with _sharing_the_interpreter(), timed():
        return function(*arguments)


@contextmanager
def _sharing_the_interpreter() -> Iterator[None]:
    """Keep a computation from holding the GIL for long. The settings apply to the whole process,
    so only the view with the slot for long work may change them.

    - A page needs the GIL again after each of its hundreds of system calls, and by default waits
      5 ms each time.
    - A parsed value has millions of objects without cycles. Each garbage collection would visit
      all of them in one call."""
    usual_seconds = sys.getswitchinterval()
    sys.setswitchinterval(SWITCH_SECONDS)
    gc.disable()
    try:
        yield
    finally:
        gc.enable()
        sys.setswitchinterval(usual_seconds)
