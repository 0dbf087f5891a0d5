"""The interface of all kinds of tokens, and simple tokens (spec/auth.md §6, §7)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from kvserver import errors
from kvserver.auth.identity import Identity

UINT64_DIGITS_MAX = 20


class TokenAhead(errors.InvalidAuthToken):
    """The entry that creates this token isn't applied here yet. Callers that can wait should do so;
    others reject the token."""


class RevisionAhead(TokenAhead):
    """A signed token from a later revision of users and roles than the one applied here: this
    member lags, or the data was restored from an older backup. etcd refuses only reads with it."""

    code = errors.AuthOldRevision.code
    message = errors.AuthOldRevision.message


class Tokens(Protocol):
    def assign(self, username: str, prefix: str, index: int) -> str:
        """Return the token that an applied Authenticate entry creates, or "" if `sign` creates the
        tokens."""

    def sign(self, username: str, revision: int) -> str | None:
        """Return a signed token, or None if `assign` creates the tokens. Called on the member that
        serves the login, outside the event loop."""

    def resolve(self, token: str, revision: int, applied_index: int) -> Identity:
        """Return the identity for a token, or raise `InvalidAuthToken`. `revision` is the current
        auth revision."""

    def drop_user(self, username: str) -> None: ...

    def clear(self) -> None: ...


class NoTokens:
    """The provider for an empty `--auth-token`. Logins fail, and only certificates identify
    users."""

    def assign(self, username: str, prefix: str, index: int) -> str:
        raise errors.AuthFailed

    def sign(self, username: str, revision: int) -> str | None:
        return None

    def resolve(self, token: str, revision: int, applied_index: int) -> Identity:
        raise errors.InvalidAuthToken

    def drop_user(self, username: str) -> None: ...

    def clear(self) -> None: ...


class SimpleTokens:
    """The provider of etcd's simple tokens, which exist only in memory. A token consists of random
    letters, a dot and a log index: that of the entry that created it, or the one before.

    Each use on this member renews the token's lifetime (§7.1) and moves it to the end of the table.
    So expired tokens are always at the beginning, and no timer is needed.
    """

    def __init__(self, ttl_seconds: float, monotonic: Callable[[], float]) -> None:
        self._ttl_seconds = ttl_seconds
        self._monotonic = monotonic
        self._tokens: dict[str, tuple[Identity, float]] = {}
        """User and expiry of each token, the least recently used one first."""

    def __len__(self) -> int:
        return len(self._tokens)

    def assign(self, username: str, prefix: str, index: int) -> str:
        now = self._monotonic()
        self._sweep(now)
        token = f"{prefix}.{index}"
        self._tokens[token] = Identity(username, 0), now + self._ttl_seconds
        return token

    def sign(self, username: str, revision: int) -> str | None:
        return None

    def resolve(self, token: str, revision: int, applied_index: int) -> Identity:
        found = self._tokens.pop(token, None)
        if found is None:
            raise self._rejection(token, applied_index)
        identity, deadline = found
        now = self._monotonic()
        if deadline <= now:
            raise errors.InvalidAuthToken
        if identity.revision != revision:
            identity = Identity(identity.username, revision)
        self._tokens[token] = identity, now + self._ttl_seconds
        return identity

    def _rejection(self, token: str, applied_index: int) -> errors.InvalidAuthToken:
        parts = token.split(".")
        digits = parts[-1]
        is_index = digits.isascii() and digits.isdigit() and len(digits) <= UINT64_DIGITS_MAX
        if len(parts) == 2 and is_index and int(digits) >= applied_index:
            return TokenAhead()
        return errors.InvalidAuthToken()

    def drop_user(self, username: str) -> None:
        self._tokens = {
            t: entry for t, entry in self._tokens.items() if entry[0].username != username
        }

    def clear(self) -> None:
        self._tokens.clear()

    def _sweep(self, now: float) -> None:
        expired = []
        for token, (_, deadline) in self._tokens.items():
            if deadline > now:
                break
            expired.append(token)
        for token in expired:
            del self._tokens[token]
