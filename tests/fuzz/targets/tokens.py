"""Fuzzes auth tokens: simple tokens, and JSON Web Tokens with any claims and a valid signature."""

from __future__ import annotations

import base64
import hmac
from contextlib import suppress
from pathlib import Path

from kvserver.auth.jwt_tokens import JwtTokens
from kvserver.auth.tokens import SimpleTokens
from kvserver.errors import InvalidAuthToken
from tests.fuzz.choices import Choices

KEY = b"k" * 32


def _base64(data: bytes) -> bytes:
    return base64.urlsafe_b64encode(data).rstrip(b"=")


def signed(choose: Choices) -> bytes:
    header = {"alg": "HS256", "typ": "JWT"}
    if choose.one_in(4):
        header[choose.one_of(("kid", "crit", "b64"))] = choose.text()
    claims = {"username": "user", "revision": choose.number(3), "exp": choose.number(200)}
    content = b".".join(_base64(choose.json(part).encode()) for part in (header, claims))
    return content + b"." + _base64(hmac.digest(KEY, content, "sha256"))


async def run(choose: Choices, directory: Path) -> None:
    simple, jwt = SimpleTokens(300, lambda: 100), JwtTokens("HS256", KEY, KEY, 300, lambda: 100)
    issued = simple.assign("user", "abc", 5).encode()
    for _ in choose.up_to(60):
        token = choose.one_of((issued, f"abc.{choose.text()}".encode(), *[signed(choose)] * 4))
        text = choose.damaged(token, 4).decode("latin-1")
        for tokens in (simple, jwt):
            with suppress(InvalidAuthToken):
                tokens.resolve(text, 3, 5).username.encode()  # as the header of an entry does
