"""The interface of auth token providers, and etcd's "simple" tokens (spec/auth.md §6, §7).

A client gets a token when it logs in, and sends it with each call. A provider issues these tokens
and finds the user of a token. `--auth-token` selects the provider; JWTs are in `jwt_tokens.py`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from kvserver import errors
from kvserver.auth.identity import Identity

UINT64_DIGITS_MAX = 20


class TokenAhead(errors.InvalidAuthToken):
    """This member hasn't yet applied the raft entry that creates the auth token. The caller should
    wait if it can, and otherwise reject the token."""


class RevisionAhead(TokenAhead):
    """A JWT was issued at a newer auth revision than this member has. Either the member lags
    behind, or it was restored from a backup. etcd rejects such a token for reads, but accepts it
    for writes."""

    code = errors.AuthOldRevision.code
    message = errors.AuthOldRevision.message


class Tokens(Protocol):
    def assign(self, username: str, prefix: str, index: int, at: float | None = None) -> str:
        """Create, store and return the token `<prefix>.<index>`. Called when the raft entry of a
        login is applied. The TTL counts from the monotonic time `at`, or from now.

        A provider of signed tokens (JWT) stores nothing and returns ""."""

    def sign(self, username: str, revision: int) -> str | None:
        """Return a signed auth token, or None if this provider doesn't sign. Called on the member
        that serves the login, outside the event loop."""

    def resolve(self, token: str, revision: int, applied_index: int) -> Identity:
        """Return the identity for a token, or raise `InvalidAuthToken`. `revision` is the current
        auth revision."""

    def user_of(self, token: str, revision: int) -> str:
        """Return the user of a token, or "" if it is invalid. Unlike `resolve`, this doesn't count
        as a use, so it doesn't renew the token."""

    def drop_user(self, username: str) -> None: ...

    def clear(self) -> None: ...


class NoTokens:
    """The provider for an empty `--auth-token`. Logins fail, and only certificates identify
    users."""

    def assign(self, username: str, prefix: str, index: int, at: float | None = None) -> str:
        raise errors.AuthFailed

    def sign(self, username: str, revision: int) -> str | None:
        return None

    def resolve(self, token: str, revision: int, applied_index: int) -> Identity:
        raise errors.InvalidAuthToken

    def user_of(self, token: str, revision: int) -> str:
        return ""

    def drop_user(self, username: str) -> None: ...

    def clear(self) -> None: ...


class SimpleTokens:
    """The provider of etcd's simple auth tokens: random letters, a dot and a raft index.

    Tokens exist only in memory. Each use on this member renews a token (spec/auth.md §7.1). They
    are kept in order of last use, so expired ones are found without a timer."""

    def __init__(self, ttl_seconds: float, monotonic: Callable[[], float]) -> None:
        self._ttl_seconds = ttl_seconds
        self._monotonic = monotonic
        self._tokens: dict[str, tuple[Identity, float]] = {}
        """User and expiry of each token, the least recently used one first."""

    def __len__(self) -> int:
        return len(self._tokens)

    def assign(self, username: str, prefix: str, index: int, at: float | None = None) -> str:
        now = self._monotonic()
        self._remove_expired(now)
        token = f"{prefix}.{index}"
        deadline = (now if at is None else at) + self._ttl_seconds
        if deadline > now:
            self._tokens[token] = Identity(username, 0), deadline
        return token

    def sign(self, username: str, revision: int) -> str | None:
        return None

    def resolve(self, token: str, revision: int, applied_index: int) -> Identity:
        """Return the token's identity and renew the token. Raises `InvalidAuthToken`, or its
        subclass `TokenAhead` if an entry that isn't applied yet may create the token."""
        stored = self._tokens.pop(token, None)
        if stored is None:
            raise self._rejection(token, applied_index)
        identity, deadline = stored
        now = self._monotonic()
        if deadline <= now:
            raise errors.InvalidAuthToken
        if identity.revision != revision:
            identity = Identity(identity.username, revision)
        self._tokens[token] = identity, now + self._ttl_seconds
        return identity

    def user_of(self, token: str, revision: int) -> str:
        stored = self._tokens.get(token)
        if stored is None:
            return ""
        identity, deadline = stored
        return identity.username if deadline > self._monotonic() else ""

    def _rejection(self, token: str, applied_index: int) -> errors.InvalidAuthToken:
        """Return the error for an unknown token. It is `TokenAhead` if the Raft index in the token
        shows that this member may not have applied the login yet."""
        parts = token.split(".")
        digits = parts[-1]
        is_index = digits.isascii() and digits.isdigit() and len(digits) <= UINT64_DIGITS_MAX
        if len(parts) == 2 and is_index and int(digits) >= applied_index:
            return TokenAhead()
        return errors.InvalidAuthToken()

    def drop_user(self, username: str) -> None:
        self._tokens = {
            token: (identity, deadline)
            for token, (identity, deadline) in self._tokens.items()
            if identity.username != username
        }

    def clear(self) -> None:
        self._tokens.clear()

    def _remove_expired(self, now: float) -> None:
        expired = []
        for token, (_, deadline) in self._tokens.items():
            if deadline > now:
                break
            expired.append(token)
        for token in expired:
            del self._tokens[token]
