from console.domain.accounts.throttle import (
    FREE_ATTEMPTS,
    WAIT_SECONDS_FIRST,
    WAIT_SECONDS_MAX,
    WINDOW_SECONDS,
    wait_seconds,
)


def test_first_sign_in_attempts_have_no_delay() -> None:
    assert wait_seconds([100.0] * (FREE_ATTEMPTS - 1), now=100.0) == 0


def test_sign_in_delay_doubles_with_each_failure() -> None:
    assert wait_seconds([100.0] * FREE_ATTEMPTS, now=100.0) == WAIT_SECONDS_FIRST
    assert wait_seconds([100.0] * FREE_ATTEMPTS, now=104.0) == WAIT_SECONDS_FIRST - 4
    assert wait_seconds([100.0] * (FREE_ATTEMPTS + 1), now=100.0) == 2 * WAIT_SECONDS_FIRST


def test_sign_in_delay_has_a_maximum() -> None:
    assert wait_seconds([100.0] * 500, now=100.0) == WAIT_SECONDS_MAX
    assert wait_seconds([100.0] * 500, now=100.0 + WINDOW_SECONDS) == 0


def test_failures_are_ignored_only_if_they_are_further_ahead_than_the_window() -> None:
    failures = [10_000.0] * FREE_ATTEMPTS
    assert wait_seconds(failures, now=10_000.0 - WINDOW_SECONDS) > 0
    assert wait_seconds(failures, now=10_000.0 - WINDOW_SECONDS - 1) == 0
