"""Password hashing with a bound on memory."""

from __future__ import annotations

import threading

from django.contrib.auth.hashers import Argon2PasswordHasher

_one_at_a_time = threading.Lock()


class BoundedArgon2Hasher(Argon2PasswordHasher):
    """Argon2 with one hash at a time: each takes 100 MB and all cores, so that hashes side by side
    would finish no sooner and could exhaust the memory."""

    def encode(self, password: str, salt: str) -> str:
        with _one_at_a_time:
            return super().encode(password, salt)

    def verify(self, password: str, encoded: str) -> bool:
        with _one_at_a_time:
            return super().verify(password, encoded)
