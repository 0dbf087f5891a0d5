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
