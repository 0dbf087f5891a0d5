"""Parses `--auth-token`, and creates the provider that issues and verifies auth tokens.

Example values: `simple` and `jwt,sign-method=RS256,priv-key=key.pem,ttl=10m` (spec/auth.md §7)."""

from __future__ import annotations

from collections.abc import Callable

from kvserver.auth.tokens import NoTokens, SimpleTokens, Tokens
from kvserver.errors import FatalError
from kvserver.platform.durations import parse_duration

JWT_TTL_SECONDS_DEFAULT = 300.0
JWT_OPTIONS = ("sign-method", "priv-key", "pub-key", "ttl")
INVALID_OPTIONS = "auth: invalid auth options"


def make_tokens(
    flag: str,
    *,
    simple_ttl_seconds: float,
    read_file: Callable[[str], bytes],
    monotonic: Callable[[], float],
    wall: Callable[[], float],
    warn: Callable[[str], None],
) -> Tokens:
    """Create the token provider for `flag`, the value of `--auth-token`. Raises `FatalError` for an
    invalid value."""
    kind, _, rest = flag.partition(",")
    if kind == "simple":
        warn("simple token is not cryptographically signed")
        return SimpleTokens(simple_ttl_seconds, monotonic)
    if kind == "":
        return NoTokens()
    if kind != "jwt":
        raise FatalError(f"{INVALID_OPTIONS}: unknown token type {kind!r}; expected simple or jwt")
    options = _parse_options(rest)
    for name in options.keys() - set(JWT_OPTIONS):
        warn(f"unknown JWT option {name!r} is ignored")
    return _make_jwt_tokens(options, read_file, wall)


def _parse_options(text: str) -> dict[str, str]:
    options: dict[str, str] = {}
    for part in text.split(",") if text else ():
        name, equals, value = part.partition("=")
        if not equals:
            raise FatalError(f"{INVALID_OPTIONS}: {part!r} must have the form name=value")
        if name in options:
            raise FatalError(f"{INVALID_OPTIONS}: {name!r} is given more than once")
        options[name] = value
    return options


def _make_jwt_tokens(
    options: dict[str, str], read_file: Callable[[str], bytes], wall: Callable[[], float]
) -> Tokens:
    from kvserver.auth import jwt_tokens  # slow to import, and only needed for JWTs

    method = options.get("sign-method", "")
    if method not in jwt_tokens.METHODS:
        expected = ", ".join(sorted(jwt_tokens.METHODS))
        raise FatalError(
            f"{INVALID_OPTIONS}: sign-method must be one of {expected}, not {method!r}"
        )
    ttl_seconds = JWT_TTL_SECONDS_DEFAULT
    if "ttl" in options:
        try:
            ttl_seconds = parse_duration(options["ttl"])
        except ValueError as error:
            raise FatalError(f"{INVALID_OPTIONS}: ttl: {error}") from None
    contents = {}
    for name in ("priv-key", "pub-key"):
        path = options.get(name, "")
        try:
            contents[name] = read_file(path) if path else b""
        except OSError as error:
            raise FatalError(
                f"auth: cannot read {name} {path!r}: {error.strerror or error}"
            ) from None
    sign_key, verify_key = jwt_tokens.load_keys(method, contents["priv-key"], contents["pub-key"])
    return jwt_tokens.JwtTokens(method, sign_key, verify_key, ttl_seconds, wall)
