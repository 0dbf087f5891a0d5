"""Simple tokens (spec/auth.md §7.1) and the absence of tokens."""

from __future__ import annotations

import pytest

from kvserver import errors
from kvserver.auth.identity import Identity
from kvserver.auth.tokens import NoTokens, SimpleTokens, TokenAhead
from tests.auth.fakes import FakeClock

APPLIED = 50


@pytest.fixture
def now() -> FakeClock:
    return FakeClock()


@pytest.fixture
def tokens(now: FakeClock) -> SimpleTokens:
    return SimpleTokens(5, now)


def resolves(tokens: SimpleTokens, token: str) -> bool:
    try:
        return tokens.resolve(token, 9, APPLIED) == Identity("u", 9)
    except errors.InvalidAuthToken:
        return False


def test_token_contains_the_raft_index_of_its_login(tokens: SimpleTokens) -> None:
    token = tokens.assign("u", "QwErTyUiOpAsDfGh", 42)
    assert token == "QwErTyUiOpAsDfGh.42"
    assert tokens.resolve(token, 3, APPLIED) == Identity("u", 3)
    assert tokens.sign("u", 3) is None


def test_case_25_simple_token_expires_when_it_is_not_used(
    tokens: SimpleTokens, now: FakeClock
) -> None:
    used, idle = tokens.assign("u", "used", 1), tokens.assign("u", "idle", 2)
    for _ in range(6):
        now.seconds += 2
        assert resolves(tokens, used)
    assert not resolves(tokens, idle)
    now.seconds += 5
    assert not resolves(tokens, used)


def test_expired_tokens_are_deleted(tokens: SimpleTokens, now: FakeClock) -> None:
    for number in range(100):
        tokens.assign("u", "x", number)
    kept = "x.50"
    now.seconds += 4
    assert resolves(tokens, kept)
    now.seconds += 4
    tokens.assign("u", "y", 1)
    assert len(tokens) == 2 and resolves(tokens, kept)


@pytest.mark.parametrize(
    "token", ["", "x", "x.", ".", "x.y", "x.1.2", "x.-1", "x.+1", "x. 1", "x.٣", "x." + "9" * 30]
)
def test_malformed_tokens_are_refused_at_once(tokens: SimpleTokens, token: str) -> None:
    with pytest.raises(errors.InvalidAuthToken) as refused:
        tokens.resolve(token, 1, APPLIED)
    assert type(refused.value) is errors.InvalidAuthToken


def test_caller_can_wait_until_the_login_of_a_token_is_applied(
    tokens: SimpleTokens,
) -> None:
    """A caller that can't wait gets the error for an invalid token (spec/auth.md §9)."""
    for index, kind in ((APPLIED - 1, errors.InvalidAuthToken), (APPLIED, TokenAhead)):
        with pytest.raises(errors.InvalidAuthToken) as refused:
            tokens.resolve(f"x.{index}", 1, APPLIED)
        assert type(refused.value) is kind
        assert refused.value.message == "etcdserver: invalid auth token"


def test_invalidating_the_tokens_of_one_user_keeps_those_of_other_users(
    tokens: SimpleTokens,
) -> None:
    token_of_u, token_of_v = tokens.assign("u", "x", 1), tokens.assign("v", "y", 2)
    tokens.drop_user("v")
    assert resolves(tokens, token_of_u) and not resolves(tokens, token_of_v)
    tokens.clear()
    assert not resolves(tokens, token_of_u)


def test_login_fails_without_a_token_provider() -> None:
    # §7: an empty `--auth-token`.
    tokens = NoTokens()
    with pytest.raises(errors.AuthFailed):
        tokens.assign("u", "x", 1)
    with pytest.raises(errors.InvalidAuthToken):
        tokens.resolve("x.1", 1, APPLIED)
    tokens.drop_user("u")
    tokens.clear()
