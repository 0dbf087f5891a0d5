"""Encrypts the passwords and TLS client keys that the console stores for cluster connections.

The encryption key is in a file (0600) or in KEYDECK_ENCRYPTION_KEY, never in the database. If it is
lost, these secrets have to be entered again."""

from __future__ import annotations

import os
from functools import cache
from pathlib import Path

from cryptography.fernet import Fernet, InvalidToken
from django.conf import settings


class SecretLost(Exception):
    """A stored secret can't be decrypted with the current key."""


def encrypt(text: str) -> str:
    """Encrypt a text. An empty text stays empty."""
    return _fernet().encrypt(text.encode()).decode() if text else ""


def decrypt(stored: str) -> str:
    """Decrypt a result of `encrypt`. Raises `SecretLost` if the key has changed."""
    if not stored:
        return ""
    try:
        return _fernet().decrypt(stored.encode()).decode()
    except InvalidToken:
        raise SecretLost(
            "a stored secret was encrypted with a different key: enter "
            "it again in the connection settings"
        ) from None


def create_key(path: Path) -> None:
    """Write a new encryption key to `path`, readable only by its owner, unless the file exists."""
    write_secret(path, Fernet.generate_key().decode())


def write_secret(path: Path, text: str) -> None:
    """Create `path` (0600) with `text`; an existing file is left as it is."""
    try:
        handle = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    except FileExistsError:
        return
    with os.fdopen(handle, "w", encoding="ascii") as file:
        file.write(text + "\n")


@cache
def _fernet() -> Fernet:
    key = os.environ.get("KEYDECK_ENCRYPTION_KEY")
    if not key:
        create_key(settings.ENCRYPTION_KEY_FILE)
        key = settings.ENCRYPTION_KEY_FILE.read_text(encoding="ascii").strip()
    return Fernet(key)
