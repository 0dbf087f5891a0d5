"""Password hashes (spec/auth.md §1)."""

from __future__ import annotations

import pytest

from kvserver.auth.passwords import PasswordTooLong, hash_password, password_matches
from kvserver.errors import Code

COST = 4


def test_hashes_have_etcds_format_and_a_random_salt() -> None:
    first, second = hash_password("geheim", COST), hash_password("geheim", COST)
    assert first.startswith(b"$2a$04$") and len(first) == 60
    assert first != second
    assert password_matches("geheim", first) and password_matches("geheim", second)
    assert not password_matches("Geheim", first)


def test_bcrypt_prefixes_2a_and_2b_are_accepted() -> None:
    hashed = hash_password("geheim", COST)
    assert password_matches("geheim", hashed.replace(b"$2a$", b"$2b$"))


def test_an_empty_password_can_be_hashed() -> None:
    """UserAdd accepts an empty password, and the user can log in with it."""
    hashed = hash_password("", COST)
    assert password_matches("", hashed) and not password_matches("x", hashed)


def test_user_without_a_password_hash_cannot_log_in() -> None:
    """A change to the empty password leaves a user without a hash."""
    assert not password_matches("", b"") and not password_matches("", b"nonsense")


def test_passwords_longer_than_72_bytes_are_rejected() -> None:
    hashed = hash_password("é" * 36, COST)
    assert password_matches("é" * 36, hashed)
    with pytest.raises(PasswordTooLong) as refused:
        hash_password("é" * 36 + "x", COST)
    assert (refused.value.code, refused.value.message) == (
        Code.UNKNOWN,
        "bcrypt: password length exceeds 72 bytes",
    )
    assert not password_matches("é" * 36 + "x", hashed)


def test_zero_byte_in_a_password_is_allowed() -> None:
    hashed = hash_password("a\0b", COST)
    assert password_matches("a\0b", hashed)
    assert not password_matches("a\0c", hashed) and not password_matches("a", hashed)
