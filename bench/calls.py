"""Counts the Python functions of kvserver that one request enters: `python -m bench.calls`.

Unlike a timing, the number doesn't depend on the machine or its load. A member with one voter runs
in this process; requests are sent one at a time over one gRPC connection.
"""

from __future__ import annotations

import asyncio
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from types import CodeType, FrameType

import kvserver
from kvserver.proto import rpc_pb2
from tests.support.in_process import running

SOURCE = str(Path(kvserver.__file__).parent)
WARM_UP_SECONDS = 0.5
"""The warm-up time. It exceeds a heartbeat interval, so that the member has noticed the reads."""
SECONDS = 2.0
Functions = Counter[CodeType]
Request = Callable[[], Awaitable[object]]


class CallCounter:
    """A profiler hook for all threads that counts function calls between `start` and `stop`."""

    def __init__(self) -> None:
        self._functions: Functions | None = None

    def start(self) -> None:
        self._functions = Functions()

    def stop(self) -> Functions:
        functions, self._functions = self._functions, None
        assert functions is not None
        return functions

    def __call__(self, frame: FrameType, event: str, argument: object) -> None:
        functions = self._functions
        if event == "call" and functions is not None:
            code = frame.f_code
            if code.co_filename.startswith(SOURCE):
                functions[code] += 1


async def count_calls() -> dict[str, Functions]:
    """Return the functions that each kind of request calls, by the name of the request."""
    counter = CallCounter()
    threading.setprofile(counter)
    sys.setprofile(counter)
    try:
        with tempfile.TemporaryDirectory() as directory:
            async with running(Path(directory)) as member:
                put = rpc_pb2.PutRequest(key=b"key", value=b"value")
                get = rpc_pb2.RangeRequest(key=b"key")
                requests: dict[str, Request] = {
                    "Put": lambda: member.kv.Put(put),
                    "Range of one key": lambda: member.kv.Range(get),
                }
                return await fewest_calls(counter, requests)
    finally:
        sys.setprofile(None)
        threading.setprofile(None)  # type: ignore[arg-type]


async def fewest_calls(
    counter: CallCounter, requests: Mapping[str, Request]
) -> dict[str, Functions]:
    """Repeat a request and return the run with the fewest calls. Timers add calls to the other
    runs."""
    fewest: dict[str, Functions] = {}
    began = time.monotonic()
    while time.monotonic() - began < SECONDS:
        for name, request in requests.items():
            counter.start()
            await request()
            functions = counter.stop()
            is_warm = time.monotonic() - began > WARM_UP_SECONDS
            if is_warm and (name not in fewest or functions.total() < fewest[name].total()):
                fewest[name] = functions
    return {name: fewest[name] for name in requests}


def main() -> None:
    """Print one line per request; with `--functions` also the functions and their files."""
    for name, functions in asyncio.run(count_calls()).items():
        print(f"{name}: {functions.total()} Python calls")
        if "--functions" in sys.argv:
            for code, count in functions.items():
                path = code.co_filename.removeprefix(SOURCE)
                print(f"  {count:3} {path}:{code.co_firstlineno} {code.co_qualname}")


if __name__ == "__main__":
    main()
