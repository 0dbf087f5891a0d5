"""Issues and verifies JSON Web Tokens as auth tokens (spec/auth.md §7.2).

A token contains a user name and the auth revision at which it was issued, so any later change to
users or roles makes it outdated. The member that serves the login signs the token. Tokens aren't
stored: every member verifies them with the shared keys."""

from __future__ import annotations

from base64 import b64decode
from collections.abc import Callable
from typing import Any

import jwt
from cryptography.hazmat.primitives import serialization
from cryptography.x509 import load_pem_x509_certificate

from kvserver import errors
from kvserver.auth.identity import Identity
from kvserver.auth.tokens import RevisionAhead
from kvserver.limits import JWT_CACHE_TOKENS_MAX

METHODS = frozenset(
    f"{family}{bits}" for family in ("RS", "PS", "ES", "HS") for bits in (256, 384, 512)
) | {"EdDSA"}


_SIGNATURE_ONLY: Any = {
    f"verify_{claim}": False for claim in ("exp", "iat", "nbf", "aud", "iss", "sub", "jti")
}
"""Options that make PyJWT verify only the signature. This module checks the claims itself, because
PyJWT would use the system clock."""


class VerifyOnly(errors.RequestError):
    message = "auth: token signing attempted with verify-only key"


class JwtTokens:
    """Signs and verifies JWTs. `sign_key` is None on a member that can only verify, and `wall`
    returns Unix time in seconds."""

    def __init__(
        self,
        method: str,
        sign_key: Any,
        verify_key: Any,
        ttl_seconds: float,
        wall: Callable[[], float],
    ) -> None:
        self._method = method
        self._sign_key = sign_key
        self._verify_key = verify_key
        self._ttl_seconds = ttl_seconds
        self._wall = wall
        self._jwt = jwt.PyJWT(options=_SIGNATURE_ONLY)
        self._verified_tokens: dict[str, tuple[Identity, float]] = {}
        """A cache of each token's identity and expiry, to avoid a signature check per request."""

    def assign(self, username: str, prefix: str, index: int, at: float | None = None) -> str:
        """Return "", because JWTs aren't stored. `sign` creates the token instead."""
        return ""

    def sign(self, username: str, revision: int) -> str | None:
        """Return a signed token. Raises `VerifyOnly` if this member has no private key."""
        if self._sign_key is None:
            raise VerifyOnly
        expires = int(self._wall() + self._ttl_seconds)
        claims = {"username": username, "revision": revision, "exp": expires}
        return self._jwt.encode(claims, self._sign_key, algorithm=self._method)

    def resolve(self, token: str, revision: int, applied_index: int) -> Identity:
        """Return the token's identity. Raises `InvalidAuthToken` if the token is invalid or
        expired, and `RevisionAhead` if it was issued after the auth revision `revision`."""
        cached = self._verified_tokens.get(token)
        if cached is None:
            cached = self._verify(token)
            if len(self._verified_tokens) >= JWT_CACHE_TOKENS_MAX:
                self._verified_tokens.clear()
            self._verified_tokens[token] = cached
        identity, expires = cached
        if expires <= self._wall():
            raise errors.InvalidAuthToken
        if identity.revision > revision:
            raise RevisionAhead
        return identity

    def user_of(self, token: str, revision: int) -> str:
        try:
            return self.resolve(token, revision, 0).username
        except errors.InvalidAuthToken:
            return ""

    def _verify(self, token: str) -> tuple[Identity, float]:
        """Verify the token's signature, and return its identity and its expiry in Unix seconds."""
        try:
            # Verify the signature first. PyJWT parses a token before it verifies it, so a large
            # forged token would block the event loop.
            signed, _, signature = token.encode().rpartition(b".")
            # Since Python 3.15, `urlsafe_b64decode` prints a warning for some malformed tokens.
            signature = signature.replace(b"-", b"+").replace(b"_", b"/")
            signature = b64decode(signature + b"=" * (-len(signature) % 4))
            algorithm = jwt.get_algorithm_by_name(self._method)
            if not algorithm.verify(signed, self._verify_key, signature):
                raise errors.InvalidAuthToken
            claims = self._jwt.decode(token, self._verify_key, algorithms=[self._method])
        except (jwt.PyJWTError, ValueError, RecursionError):
            raise errors.InvalidAuthToken from None
        username = claims.get("username")
        revision = _numeric_claim(claims, "revision")
        expires = _numeric_claim(claims, "exp")
        if not isinstance(username, str) or not 0 <= revision < 2**64:
            raise errors.InvalidAuthToken
        username = username.encode(errors="replace").decode()  # JSON allows lone surrogates
        return Identity(username, int(revision)), float(expires)

    def drop_user(self, username: str) -> None:
        """Do nothing, because JWTs aren't stored. A user's old tokens are rejected by
        `AuthStore.predates_password` instead."""

    def clear(self) -> None: ...


def _numeric_claim(claims: Any, name: str) -> float:
    """Return a claim's value. Raises `InvalidAuthToken` if it is missing, isn't a number, or is NaN
    or so large that it may not fit in a float."""
    value = claims.get(name)
    if not isinstance(value, int | float) or isinstance(value, bool) or not abs(value) < 1e300:
        raise errors.InvalidAuthToken
    return value


def load_keys(method: str, private: bytes, public: bytes) -> tuple[Any, Any]:
    """Parse the contents of the key files for a signing method such as RS256. Return (sign key,
    verify key); the sign key is None if `private` is empty.

    Raises `FatalError` if a required key is missing or invalid, or if the keys aren't a pair."""
    is_secret = method.startswith("HS")
    if not private and (is_secret or not public):
        raise errors.FatalError("auth: missing key data")
    algorithm = jwt.get_algorithm_by_name(method)
    try:
        if is_secret:
            algorithm.prepare_key(private)
            return private, private
        sign_key: Any = serialization.load_pem_private_key(private, None) if private else None
        verify_key: Any = _public_key(public) if public else sign_key.public_key()
        if sign_key is None:
            algorithm.prepare_key(verify_key)
        else:  # detect a bad key now, not at the first login
            jwt.encode({}, sign_key, algorithm=method)
    except (ValueError, TypeError, jwt.PyJWTError) as error:
        raise errors.FatalError(
            f"auth: the keys cannot be used with {method}; check that priv-key and pub-key in "
            f"--auth-token are valid keys for this sign-method: {error}"
        ) from None
    if sign_key is not None and _pem(sign_key.public_key()) != _pem(verify_key):
        raise errors.FatalError("auth: public and private keys don't match")
    return sign_key, verify_key


def _public_key(pem: bytes) -> Any:
    if b"BEGIN CERTIFICATE" in pem:
        return load_pem_x509_certificate(pem).public_key()
    return serialization.load_pem_public_key(pem)


def _pem(key: Any) -> bytes:
    encoding = serialization.Encoding.PEM
    form = serialization.PublicFormat.SubjectPublicKeyInfo
    return bytes(key.public_bytes(encoding, form))
