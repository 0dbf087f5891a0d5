"""Commands such as `keydeck init` first plan their changes as a list of steps. This module runs the
steps, or prints them for `--dry-run`, and retries temporary failures."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import NamedTuple, TypeVar

from kvserver.client import CallFailed
from kvserver.platform.clock import SystemClock
from kvserver.tools.cli.arguments import CommandFailed

T = TypeVar("T")
POLL_SECONDS = 0.5
SETTLE_SECONDS = 20.0
"""How long `retry` waits by default. A cluster needs time to elect a leader, to notice a dead
member, or to accept the next membership change."""


class Step(NamedTuple):
    """One change of the machine or the cluster. `text` is an imperative: "Start the member"."""

    text: str
    run: Callable[[], object]


class NotYet(CommandFailed):
    """A failure that may be temporary, such as a missing leader. `retry` tries again after it."""


def run_steps(steps: Iterable[Step]) -> None:
    for step in steps:
        print(f"- {step.text}")
        step.run()


def print_steps(steps: Iterable[Step]) -> None:
    print("Nothing was changed. Without --dry-run, the steps are:")
    for step in steps:
        print(f"- {step.text}")


def retry(attempt: Callable[[], T], seconds: float = SETTLE_SECONDS) -> T:
    """Call `attempt` until it succeeds, and return its result. `NotYet` and `CallFailed` cause
    another attempt; once `seconds` have passed, they are raised."""
    deadline = SystemClock.monotonic() + seconds
    while True:
        try:
            return attempt()
        except (NotYet, CallFailed):
            if SystemClock.monotonic() > deadline:
                raise
        SystemClock.sleep(POLL_SECONDS)
