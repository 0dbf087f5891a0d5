"""A sampling CPU profiler that writes the format of `go tool pprof`.

While a profile is taken, the system interrupts the process after each hundredth of a second of
processor time (SIGPROF). Each thread is charged with the time it has used since the last interrupt,
at its current position; a waiting thread costs nothing. A thread that samples the others wouldn't
work: it would only run while they wait.

Stacks contain function names and line numbers, never values.
"""

from __future__ import annotations

import gzip
import signal
import sys
import threading
from collections.abc import Callable, Iterable
from types import CodeType, FrameType
from typing import TypeVar

from kvserver.limits import PROFILE_DEPTH_MAX, PROFILE_SAMPLES_PER_SECOND, PROFILE_STACKS_MAX
from kvserver.proto import profile_pb2

T = TypeVar("T")
NANOSECONDS = 1_000_000_000
Location = tuple[CodeType, int]
"""A function, and the number of the current line in it."""
Stack = tuple[Location, ...]
"""A call stack, innermost call first."""
Cost = tuple[int, ...]
Unit = tuple[str, str]
CPU_UNITS: tuple[Unit, ...] = (("samples", "count"), ("cpu", "nanoseconds"))
THREAD_UNITS: tuple[Unit, ...] = (("threads", "count"),)


def stack_of(frame: FrameType | None) -> Stack:
    locations: list[Location] = []
    while frame is not None and len(locations) < PROFILE_DEPTH_MAX:
        locations.append((frame.f_code, frame.f_lineno))
        frame = frame.f_back
    return tuple(locations)


def thread_stacks() -> Iterable[tuple[threading.Thread, Stack]]:
    """The stacks of all Python threads, including the calling one."""
    frames = sys._current_frames()
    for thread in threading.enumerate():
        if thread.ident in frames:
            yield thread, stack_of(frames[thread.ident])


class Sampler:
    """A profiler that samples the CPU time of all threads. Used only in the main thread, where
    Python runs signal handlers."""

    _current: Sampler | None = None
    """The active profiler, which receives SIGPROF. The signal handler is never removed, because a
    late signal would then end the process."""

    def __init__(self, cpu_seconds: Callable[[int], float]) -> None:
        """Create a sampler. `cpu_seconds` returns a thread's CPU time by its native ID."""
        self._cpu_seconds = cpu_seconds
        self._used = {
            thread.native_id: cpu_seconds(thread.native_id)
            for thread in threading.enumerate()
            if thread.native_id is not None
        }
        self.costs: dict[tuple[str, Stack], list[int]] = {}
        """Maps (thread name, call stack) to [number of samples, CPU nanoseconds]."""

    def start(self) -> None:
        """Start sampling. Raises ValueError outside the main thread."""
        signal.signal(signal.SIGPROF, _interrupted)
        signal.siginterrupt(signal.SIGPROF, False)
        Sampler._current = self
        seconds = 1 / PROFILE_SAMPLES_PER_SECOND
        signal.setitimer(signal.ITIMER_PROF, seconds, seconds)

    def stop(self) -> None:
        signal.setitimer(signal.ITIMER_PROF, 0)
        Sampler._current = None

    def sample(self, frame: FrameType | None) -> None:
        """Take one profiling sample: add each thread's CPU time since the last sample to the
        thread's current call stack. `frame` is where the calling thread was interrupted."""
        current_id = threading.get_ident()
        frames = sys._current_frames()
        for thread in threading.enumerate():
            if thread.native_id is None or thread.ident not in frames:
                continue
            used = self._cpu_seconds(thread.native_id)
            spent = used - self._used.get(thread.native_id, 0.0)
            self._used[thread.native_id] = used
            if spent > 0:
                thread_frame = frame if thread.ident == current_id else frames[thread.ident]
                self._charge(thread.name, stack_of(thread_frame), spent)

    def _charge(self, thread: str, stack: Stack, spent_seconds: float) -> None:
        if (thread, stack) not in self.costs and len(self.costs) >= PROFILE_STACKS_MAX:
            stack = stack[-1:]  # the outermost function stands for what is left out
        cost = self.costs.setdefault((thread, stack), [0, 0])
        cost[0] += 1
        cost[1] += round(spent_seconds * NANOSECONDS)


def _interrupted(number: int, frame: FrameType | None) -> None:
    if Sampler._current is not None:
        Sampler._current.sample(frame)


def packed_profile(
    units: tuple[Unit, ...],
    costs: Iterable[tuple[str, Stack, Cost]],
    started_seconds: float,
    took_seconds: float,
) -> bytes:
    """Encode a pprof profile. `costs` are (thread name, stack, one value per unit); times are
    wall-clock seconds."""
    profile = profile_pb2.Profile(
        time_nanos=round(started_seconds * NANOSECONDS),
        duration_nanos=round(took_seconds * NANOSECONDS),
        period=NANOSECONDS // PROFILE_SAMPLES_PER_SECOND,
    )
    texts: _Numbers[str] = _Numbers(0)
    texts[""]  # number 0
    for name, unit in units:
        profile.sample_type.add(type=texts[name], unit=texts[unit])
    profile.period_type.CopyFrom(profile.sample_type[-1])
    locations: _Numbers[Location] = _Numbers(1)
    functions: _Numbers[CodeType] = _Numbers(1)
    for thread, stack, cost in costs:
        sample = profile.sample.add(location_id=[locations[item] for item in stack], value=cost)
        sample.label.add(key=texts["thread"], str=texts[thread])
    for (code, line), location in locations.items():
        profile.location.add(id=location).line.add(function_id=functions[code], line=line)
    for code, function in functions.items():
        function_name = texts[f"{_module(code)}.{code.co_qualname}"]
        profile.function.add(
            id=function,
            name=function_name,
            system_name=function_name,
            filename=texts[code.co_filename],
            start_line=code.co_firstlineno,
        )
    profile.string_table.extend(texts)
    return gzip.compress(profile.SerializeToString(), mtime=0)


def _module(code: CodeType) -> str:
    """Return a short form of the path of a function's source file, for display in a profile."""
    return code.co_filename.rpartition(".")[0].rpartition("/")[2] or "?"


def stack_lines(stack: Stack) -> str:
    return "".join(
        f"\t{_module(code)}.{code.co_qualname}\n\t\t{code.co_filename}:{line}\n"
        for code, line in stack
    )


class _Numbers(dict[T, int]):
    """Assigns consecutive numbers to keys, starting at `first`."""

    def __init__(self, first: int) -> None:
        super().__init__()
        self._first = first

    def __missing__(self, key: T) -> int:
        number = self[key] = self._first + len(self)
        return number
