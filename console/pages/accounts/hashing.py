"""Password hashing with a bound on memory."""

from __future__ import annotations

import threading

from django.contrib.auth.hashers import Argon2PasswordHasher

_hash_lock = threading.Lock()


class BoundedArgon2Hasher(Argon2PasswordHasher):
    """Argon2 hasher that computes one hash at a time.

    Each hash uses 100 MB and all cores, so concurrent hashes would be no faster and could exhaust
    the memory.
    """

    def encode(self, password: str, salt: str) -> str:
        with _hash_lock:
            return super().encode(password, salt)

    def verify(self, password: str, encoded: str) -> bool:
        with _hash_lock:
            return super().verify(password, encoded)
