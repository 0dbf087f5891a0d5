"""Password hashes: bcrypt, in the form etcd stores (spec/auth.md §1).

bcrypt is slow on purpose (60 to 100 ms at the default cost), so hashing runs outside the event
loop. The only exception is a Raft entry of an old etcd release, which contains a plain password.
"""

from __future__ import annotations

import bcrypt

from kvserver.errors import RequestError

PASSWORD_BYTES_MAX = 72
COST_DEFAULT = 10
COSTS = range(4, 32)


class PasswordTooLong(RequestError):
    message = "bcrypt: password length exceeds 72 bytes"


def hash_password(password: str, cost: int) -> bytes:
    """Return the bcrypt hash of a password. Raises `PasswordTooLong` above 72 bytes."""
    encoded = password.encode("utf-8", "surrogateescape")
    if len(encoded) > PASSWORD_BYTES_MAX:
        raise PasswordTooLong
    return bcrypt.hashpw(encoded, bcrypt.gensalt(cost, b"2a"))


def password_matches(password: str, password_hash: bytes) -> bool:
    """Whether the password matches the bcrypt hash. Returns False if the password is too long or
    the hash is invalid. A user whose password was changed to "" has an invalid hash."""
    encoded = password.encode()
    if len(encoded) > PASSWORD_BYTES_MAX:
        return False
    try:
        return bcrypt.checkpw(encoded, password_hash)
    except ValueError:
        return False
