"""Failpoints: places where a test can make the member crash, stall or misbehave.

A failpoint is a call such as `failpoints.hit("raftBeforeSave")`. It does nothing until a test
"arms" it with an action, called a "term". The terms are the same as in etcd:

- `panic` kills the process.
- `sleep("1s")` or `sleep(100)` (milliseconds) delays the caller.
- `return("text")` returns the text to the caller.
- `off` disarms the failpoint.

A prefix limits the number of hits: `2*sleep(100)` sleeps only the first two times.

To arm failpoints, set `GOFAIL_FAILPOINTS` to `name=term;name=term`, or call the HTTP endpoint at
the address in `GOFAIL_HTTP` (see `handle_request`). A test in the same process can use `arm_call`.

Any thread may call `hit`, but a `sleep` blocks that thread. To keep the event loop running, use
`pause`, which returns the delay, or `wait` in a coroutine."""

from __future__ import annotations

import asyncio
import os
import re
import signal
import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

NAMES: Final = (
    "afterCommit",
    "applyAfterOpenSnapshot",
    "applyBeforeOpenSnapshot",
    "beforeApplyOneConfChange",
    "beforeApplyOneEntryNormal",
    "beforeCheckpointInLeaseRenew",
    "beforeCommit",
    "beforeLookupWhenForwardLeaseTimeToLive",
    "beforeLookupWhenLeaseTimeToLive",
    "beforeRangeStreamChunk",
    "beforeSendWatchResponse",
    "beforeServeHTTPLeaseRenew",
    "beforeSyncWatchers",
    "beforeWritebackBuf",
    "compactAfterAcquiredBatchTxLock",
    "compactAfterCommitBatch",
    "compactAfterCommitScheduledCompact",
    "compactAfterSetFinishedCompact",
    "compactBeforeCommitBatch",
    "compactBeforeCommitScheduledCompact",
    "compactBeforeSetFinishedCompact",
    "defragBeforeCopy",
    "defragBeforeRename",
    "raftAfterApplySnap",
    "raftAfterSave",
    "raftAfterSaveSnap",
    "raftAfterWALRelease",
    "raftBeforeApplySnap",
    "raftBeforeFollowerSend",
    "raftBeforeLeaderSend",
    "raftBeforeSave",
    "raftBeforeSaveSnap",
    "raftBeforeWALSaveSnaphot",
    "raftDropHeartbeat",
    "walAfterSync",
    "walBeforeSync",
)
"""The names of etcd's failpoints. One of them is misspelled in etcd, and therefore here too."""

_TERM: Final = re.compile(
    r"""\s*(?:(?P<count>\d+)\*)?
    (?P<action>panic|sleep|return|off)
    (?:\(\s*(?:"(?P<text>[^"]*)"|(?P<number>\d+))?\s*\))?\s*$""",
    re.VERBOSE,
)
_DURATION: Final = re.compile(r"(\d+(?:\.\d+)?)(ms|us|s|m|h)")
_UNIT_SECONDS: Final = {"us": 1e-6, "ms": 1e-3, "s": 1.0, "m": 60.0, "h": 3600.0}


def _kill_process() -> None:
    """End the process as a power failure would: nothing is flushed, and no handler runs."""
    os.kill(os.getpid(), signal.SIGKILL)


def _sleep(seconds: float) -> None:
    threading.Event().wait(seconds)


@dataclass(slots=True)
class _Term:
    """The action that a test has set for a failpoint, such as `2*sleep(100)`, and its hit
    counts."""

    text: str
    action: str
    argument: str
    hits_left: int | None = None
    hits: int = 0
    call: Callable[[], None] | None = None
    lock: threading.Lock = field(default_factory=threading.Lock)

    def take(self) -> bool:
        """Count one hit of the failpoint. Return False if its limit of hits (`N*`) is used up."""
        with self.lock:
            if self.hits_left == 0:
                return False
            self.hits += 1
            if self.hits_left is not None:
                self.hits_left -= 1
            return True


_armed: Final[dict[str, _Term]] = {}


def hit(name: str) -> str | None:
    """Run the action that a test has set for the failpoint `name`, if any. If the action is
    `return("text")`, return that text."""
    if not _armed:
        return None
    return _trigger(name)


def is_armed(name: str) -> bool:
    """Whether a test has activated this failpoint."""
    return name in _armed


def pause(name: str) -> float:
    """Trigger the failpoint `name` without blocking the event loop. If its action is `sleep`,
    return the duration in seconds; the caller must delay its work by that time."""
    if not _armed:
        return 0.0
    seconds: list[float] = []
    _trigger(name, sleep=seconds.append)
    return sum(seconds)


async def wait(name: str) -> None:
    """Evaluate a failpoint in a coroutine. A `sleep` delays only this coroutine."""
    if seconds := pause(name):
        await asyncio.sleep(seconds)


def fires(name: str) -> bool:
    """Trigger the failpoint `name`, without sleeping. Return True if a test has activated it; the
    caller then simulates a fault."""
    term = _count_hit(name)
    if term is None:
        return False
    _run(term, lambda seconds: None)
    return True


def _trigger(name: str, sleep: Callable[[float], None] = _sleep) -> str | None:
    term = _count_hit(name)
    return None if term is None else _run(term, sleep)


def _count_hit(name: str) -> _Term | None:
    term = _armed.get(name)
    return term if term is not None and term.take() else None


def _run(term: _Term, sleep: Callable[[float], None]) -> str | None:
    if term.call is not None:
        term.call()
    elif term.action == "panic":
        _kill_process()
    elif term.action == "sleep":
        sleep(_seconds(term.argument))
    elif term.action == "return":
        return term.argument
    return None


def _seconds(argument: str) -> float:
    if argument.isdigit():
        return int(argument) / 1000
    return sum(float(number) * _UNIT_SECONDS[unit] for number, unit in _DURATION.findall(argument))


def arm(name: str, text: str) -> None:
    """Activate the failpoint `name` with the action `text`, such as `sleep(100)`. Raises ValueError
    for an unknown name or an invalid action."""
    if name not in NAMES:
        raise ValueError(f"failpoint: unknown failpoint {name!r}")
    match = _TERM.match(text)
    if match is None:
        raise ValueError(
            f"failpoint: could not parse {text!r}; expected panic, sleep, return or off"
        )
    action = match["action"]
    argument = match["text"] or match["number"] or ""
    if action == "sleep" and not (argument.isdigit() or _DURATION.fullmatch(argument)):
        raise ValueError(f"failpoint: could not parse {text!r}; expected a time, as in sleep(100)")
    if action == "off":
        disarm(name)
        return
    count = match["count"]
    _armed[name] = _Term(text.strip(), action, argument, int(count) if count else None)


def arm_call(name: str, call: Callable[[], None]) -> None:
    """Make the failpoint `name` run the function `call`. Raises ValueError for an unknown name."""
    if name not in NAMES:
        raise ValueError(f"failpoint: unknown failpoint {name!r}")
    _armed[name] = _Term("call", "call", "", call=call)


def disarm(name: str) -> bool:
    """Deactivate a failpoint. Returns whether it was active."""
    return _armed.pop(name, None) is not None


def disarm_all() -> None:
    _armed.clear()


def arm_from_variable(value: str) -> None:
    """Arm the failpoints in the value of `GOFAIL_FAILPOINTS`: `name=term;name=term`. Raises
    ValueError for an unknown name or an invalid term."""
    for pair in filter(None, value.split(";")):
        name, _, text = pair.partition("=")
        arm(name.strip(), text)


def handle_request(method: str, path: str, body: str) -> tuple[int, str]:
    """Handle a request to the failpoint endpoint. Return the HTTP status and the body."""
    name = path.strip("/")
    if method == "GET" and not name:
        lines = [f"{point}={_armed[point].text if point in _armed else ''}\n" for point in NAMES]
        return 200, "".join(lines)
    if name.endswith("/count"):
        return _count_response(name.removesuffix("/count"))
    if name not in NAMES:
        return 404, "failpoint does not exist\n"
    if method == "GET":
        return (200, _armed[name].text + "\n") if name in _armed else (404, "failpoint is off\n")
    if method == "PUT":
        try:
            arm(name, body)
        except ValueError as error:
            return 400, f"{error}\n"
        return 204, ""
    if method == "DELETE":
        return (204, "") if disarm(name) else (404, "failpoint is off\n")
    return 405, "Method not allowed\n"


def _count_response(name: str) -> tuple[int, str]:
    term = _armed.get(name)
    return (404, "failpoint is off\n") if term is None else (200, str(term.hits))
