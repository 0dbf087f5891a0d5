"""Computes how long a user must wait after failed sign-in attempts.

Failures are counted per pair of account and client address, so an attacker at another address can't
quickly lock the account's owner out. An attacker could spread guesses over many accounts or
addresses, so failures are also counted per address and per account, with higher limits."""

from __future__ import annotations

from collections.abc import Sequence

WINDOW_SECONDS = 900.0
FREE_ATTEMPTS = 5
FREE_ATTEMPTS_ADDRESS = 30
FREE_ATTEMPTS_ACCOUNT = 60
WAIT_SECONDS_FIRST = 10.0
WAIT_SECONDS_MAX = 300.0


def wait_seconds(
    failures: Sequence[float], now: float, free_attempts: int = FREE_ATTEMPTS
) -> float:
    """Return the seconds until the next sign-in attempt is allowed, given the times of `failures`.

    There is no delay until `free_attempts` recent attempts have failed. Each further failure
    doubles the delay, which starts at the latest failure. Failures that a wrong clock dated more
    than WINDOW_SECONDS ahead are ignored."""
    recent = [at for at in failures if -WINDOW_SECONDS <= now - at < WINDOW_SECONDS]
    excess_failures = len(recent) - free_attempts
    if excess_failures < 0:
        return 0.0
    wait = min(WAIT_SECONDS_FIRST * 2.0 ** min(excess_failures, 10), WAIT_SECONDS_MAX)
    return max(0.0, max(recent) + wait - now)
