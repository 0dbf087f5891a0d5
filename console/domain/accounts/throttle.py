"""Computes the delay before the next sign-in attempt after failures.

Failures are counted per account and source, so a client elsewhere doesn't lock
the owner out. Higher limits for a source alone and for an account alone protect against guesses
that are spread over many accounts or sources.
"""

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

    The first `free_attempts` recent failures cause no delay. Each further failure doubles the
    delay, which starts at the latest failure."""
    recent = [at for at in failures if now - at < WINDOW_SECONDS]
    over = len(recent) - free_attempts
    if over < 0:
        return 0.0
    wait = min(WAIT_SECONDS_FIRST * 2.0 ** min(over, 10), WAIT_SECONDS_MAX)
    return max(0.0, max(recent) + wait - now)
