"""Validates values against prefix rules in a child process, which is started on first use.

A thread would not do: the JSON parser and the schema validator hold the GIL, for seconds if the
value is large. The child also limits the processor time of each check, and a crash of a library
fails only that check. It reads pickled jobs from its standard input until the member closes it.
"""

from __future__ import annotations

import asyncio
import os
import pickle
import signal
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any, Final
from weakref import WeakValueDictionary

from kvserver import errors

CHECK_SECONDS_BASE: Final = 2.0
CHECK_SECONDS_PER_BYTE: Final = 5e-6
"""The CPU time that the validation of a value may take, per byte of the value."""
WAIT_SECONDS_MAX: Final = 60.0

_ABORTS: Final = {
    -signal.SIGPROF: "it takes too long",
    -signal.SIGSEGV: "it crashes the validator",
    -signal.SIGABRT: "it crashes the validator",
}


class CheckAborted(Exception):
    """Validating a value killed the child process that ran the check; the message says why."""


class RuleChecker:
    """Validates values against prefix rules in a child process. Used only on the event loop, except
    that a helper thread communicates with the child."""

    def __init__(self) -> None:
        self._thread = ThreadPoolExecutor(1, "rules")
        self._child: subprocess.Popen[bytes] | None = None
        self._is_stopped = False
        self._turns: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        """One lock per user, so that each user can queue only one validation at a time."""

    async def run(self, user: str, size: int, check: Callable[..., Any], *arguments: Any) -> None:
        """Run the validation function `check` in the child process, and re-raise any exception from
        it. `size` is the size of the validated data in bytes.

        Raises `CheckAborted` if the child dies, and `RequestError` if too many checks are
        waiting."""
        seconds = CHECK_SECONDS_BASE + CHECK_SECONDS_PER_BYTE * size
        loop = asyncio.get_running_loop()
        try:
            async with (
                asyncio.timeout(WAIT_SECONDS_MAX + seconds),
                self._turns.setdefault(user, asyncio.Lock()),
            ):
                await loop.run_in_executor(self._thread, self._run_job, (seconds, check, arguments))
        except TimeoutError:
            raise errors.RequestTooManyRequests from None

    def run_blocking(self, check: Callable[..., Any], *arguments: Any) -> None:
        """Run `check` on a small input in the child process, and block until done. Thread-safe."""
        self._thread.submit(self._run_job, (CHECK_SECONDS_BASE, check, arguments)).result()

    def stop(self) -> None:
        self._is_stopped = True
        if (child := self._child) is not None:
            child.kill()
        self._thread.shutdown(cancel_futures=True)
        self._end_child()

    def _run_job(self, job: tuple[Any, ...]) -> None:
        if self._child is None or self._child.poll() is not None:
            self._end_child()
            self._child = _start_child()
        requests, results = self._child.stdin, self._child.stdout
        assert requests is not None and results is not None
        if self._is_stopped:
            raise errors.Stopped
        try:
            requests.write(pickle.dumps(job))
            requests.flush()
            error = pickle.load(results)
        except (OSError, EOFError, pickle.UnpicklingError):
            status = self._end_child()
            if status in _ABORTS:
                raise CheckAborted(_ABORTS[status]) from None
            raise RuntimeError(f"the process that checks rules ended with {status}") from None
        if error is not None:
            raise error

    def _end_child(self) -> int:
        child, self._child = self._child, None
        if child is None:
            return 0
        with suppress(BrokenPipeError), child:  # closes the pipes
            child.kill()
        return child.wait()


def _start_child() -> subprocess.Popen[bytes]:
    """Start the child with this process's import path, without the working directory (`-P`)."""
    return subprocess.Popen(
        [sys.executable, "-P", "-m", __name__],
        env={**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, sys.path))},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        start_new_session=True,  # Ctrl-C is for the member
    )


def _serve() -> None:
    signal.signal(signal.SIGPROF, signal.SIG_DFL)  # ends the process
    while sys.stdin.buffer.peek(1):  # type: ignore[union-attr]
        seconds, check, arguments = pickle.load(sys.stdin.buffer)
        signal.setitimer(signal.ITIMER_PROF, seconds)
        answer: Exception | None = None
        try:
            check(*arguments)
        except Exception as error:
            answer = error
        signal.setitimer(signal.ITIMER_PROF, 0)
        sys.stdout.buffer.write(pickle.dumps(answer))
        sys.stdout.buffer.flush()


if __name__ == "__main__":
    _serve()
