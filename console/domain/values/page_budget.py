"""The two limits on the work that one page, or one message of Watch, does with values.

- A value above a size limit isn't formatted or compared. The page links to a page that handles
  only this value, and may take longer (console/web/long_work.py).
- The page has PAGE_SECONDS of CPU time for all values. It describes each row while it is filled,
  and ends when `is_spent`. So the time decides how many rows a page has, not what they say."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from time import thread_time
from typing import Any, TypeVar

from kvserver.admin.kubernetes_objects.objects import try_decompress
from kvserver.admin.values.size_limit import TooLarge, limited

VALUE_BYTES_MAX = 256 * 1024
COMPARED_BYTES_MAX = 64 * 1024
"""Lower, because a list compares at least ROWS_MIN pairs of values."""
PAGE_SECONDS = 0.4
ROWS_MIN = 10
LINES_MAX = 5000
"""The lines of changes are rendered after the page is filled, so they are counted, not timed."""

T = TypeVar("T")
Limit = Callable[..., Any]
"""`if_small` or `within_budget`."""


@dataclass(slots=True)
class _Used:
    seconds: float = 0.0
    lines: int = 0
    has_large_value: bool = False


_current: ContextVar[_Used] = ContextVar("page_budget")


@contextmanager
def page_scope() -> Iterator[None]:
    token = _current.set(_Used())
    try:
        yield
    finally:
        _current.reset(token)


def _used() -> _Used:
    return _current.get(None) or _Used()


@contextmanager
def timed() -> Iterator[None]:
    """Charge the CPU time of the block to the page. Nested blocks count once."""
    used = _used()
    offset = used.seconds - thread_time()
    try:
        yield
    finally:
        used.seconds = offset + thread_time()


def cpu_timer() -> Callable[[], bool]:
    """Return a function that tells whether this thread has used PAGE_SECONDS since now."""
    deadline = thread_time() + PAGE_SECONDS
    return lambda: thread_time() > deadline


def count_lines(count: int) -> None:
    _used().lines += count


def is_spent(rows: int = ROWS_MIN) -> bool:
    """Whether a page that already has this many rows should end. ROWS_MIN doesn't apply to a page
    with a value above the size limit."""
    used = _used()
    may_end = rows >= ROWS_MIN or used.has_large_value
    return used.lines > LINES_MAX or (may_end and used.seconds > PAGE_SECONDS)


def until_spent(items: Iterable[T]) -> Iterator[T]:
    """Yield the items that fit on the page. The caller describes each before it takes the next."""
    for count, item in enumerate(items):
        if is_spent(count):
            return
        yield item


def if_small(
    function: Callable[..., T], *arguments: object, bytes_max: int = VALUE_BYTES_MAX
) -> T | None:
    """Call a function, or return None if a text or value among its arguments is larger than
    `bytes_max`. Their decompressed content has the same limit, on average."""
    values = [argument for argument in arguments if isinstance(argument, bytes | str)]
    with timed(), suppress(TooLarge), limited(bytes_max * max(1, len(values))):
        plain = (try_decompress(one) if isinstance(one, bytes) else one for one in values)
        if all(len(value) <= bytes_max for value in plain):
            return function(*arguments)
    _used().has_large_value = True
    return None


def within_budget(function: Callable[..., T], *arguments: object) -> T | None:
    """Like `if_small`, but also return None once the page's time is used up. This is for a page
    that can't end early, such as the most recently changed keys."""
    return None if is_spent() else if_small(function, *arguments)
