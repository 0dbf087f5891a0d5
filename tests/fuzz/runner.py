"""Runs one input of one target, with limits for time and memory."""

from __future__ import annotations

import asyncio
import os
import pkgutil
import random
import re
import signal
import tempfile
from functools import partial
from importlib import import_module
from pathlib import Path
from types import FrameType, ModuleType
from unittest.mock import patch

from kvserver.storage.filesystem import RealFileSystem
from tests.fuzz import targets
from tests.fuzz.choices import Choices
from tests.fuzz.loop import VirtualLoop
from tests.support.members.cost import BUSY_SECONDS_MAX, GROWTH_BYTES_MAX

TARGETS = tuple(module.name for module in pkgutil.iter_modules(targets.__path__))
INPUT_BYTES = 4096
CPU_SECONDS_MAX = 20
"""The CPU time limit of one input; most take milliseconds. CPU time doesn't depend on machine
load."""
MEMORY_GROWTH_KILOBYTES_MAX = GROWTH_BYTES_MAX // 1024


class Hang(KeyboardInterrupt):
    """Raised when an input takes too long. Neither the server nor asyncio catches this exception
    type."""


def load(target: str) -> ModuleType:
    return import_module(f"{targets.__name__}.{target}")


def random_input(seed: int) -> bytes:
    return random.Random(seed).randbytes(INPUT_BYTES)


def run(target: str, data: bytes) -> None:
    """Run a target on one input. Raises the first unhandled exception of the target or its loop."""
    module, loop = load(target), VirtualLoop()
    Path("/proc/self/clear_refs").write_text("5")  # resets the peak, which earlier inputs raised
    memory_before = _peak_kilobytes()
    handler = signal.signal(signal.SIGPROF, partial(_hang, loop))
    signal.setitimer(signal.ITIMER_PROF, CPU_SECONDS_MAX, 1)
    try:
        with (
            tempfile.TemporaryDirectory(prefix="keydeck-fuzz-") as directory,
            patch.object(RealFileSystem, "allocate", _allocate_less),
            asyncio.Runner(loop_factory=lambda: loop) as runner,
        ):
            runner.run(module.run(Choices(data), Path(directory)))
    except (Exception, Hang) as error:
        loop.failures.append(error)
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)
        signal.signal(signal.SIGPROF, handler)
    if loop.failures:
        raise loop.failures[0]
    growth = _peak_kilobytes() - memory_before
    assert growth < MEMORY_GROWTH_KILOBYTES_MAX, f"the input takes {growth} kB of memory"
    busy = loop.clock.busy_seconds_max
    assert busy < BUSY_SECONDS_MAX, f"the input blocks the event loop for {busy:.2f} s"


def _allocate_less(fs: RealFileSystem, handle: int, size: int) -> None:
    """Allocate at most 64 KiB. Reserving and reading whole WAL segments would dominate the run
    time."""
    os.ftruncate(handle, max(fs.size(handle), min(size, 65_536)))


def _hang(loop: VirtualLoop, number: int, frame: FrameType | None) -> None:
    """Raise `Hang`. It is recorded first, because the interruption can cause other errors."""
    loop.failures.append(Hang(f"more than {CPU_SECONDS_MAX} s of processor time"))
    raise loop.failures[-1]


def _peak_kilobytes() -> int:
    return int(re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[0])
