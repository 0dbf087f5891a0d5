"""Measures the event loop of a member that has this directory in its PYTHONPATH (../cost.py).

A timer stores the most processor time that the loop's thread has used between two of its runs in
the file `KEYDECK_PROBE`. Unlike elapsed time, this doesn't depend on the load of the machine.

The member also sees only `KEYDECK_PROBE_MEMORY` bytes of memory, as in a container."""

import asyncio
import mmap
import os
import resource
import time

import uvloop

INTERVAL_SECONDS = 0.01
DATA_BYTES_MAX = 1024**3
"""A member that exceeds a bound by far ends with a MemoryError, before it harms the machine."""

_new_event_loop = uvloop.new_event_loop
_sysconf = os.sysconf


def _limited_sysconf(name: str | int) -> int:
    if name == "SC_PHYS_PAGES":
        return int(os.environ["KEYDECK_PROBE_MEMORY"]) // mmap.PAGESIZE
    return _sysconf(name)


def _new_measured_loop() -> asyncio.AbstractEventLoop:
    loop = _new_event_loop()
    with open(os.environ["KEYDECK_PROBE"], "r+b") as file:
        longest = memoryview(mmap.mmap(file.fileno(), 0)).cast("d")

    def measure(before: float) -> None:
        now = time.thread_time()
        longest[0] = max(longest[0], now - before)
        loop.call_later(INTERVAL_SECONDS, measure, now)

    loop.call_soon(lambda: measure(time.thread_time()))
    return loop


resource.setrlimit(resource.RLIMIT_DATA, (DATA_BYTES_MAX, DATA_BYTES_MAX))
uvloop.new_event_loop = _new_measured_loop  # type: ignore[assignment]
os.sysconf = _limited_sysconf
