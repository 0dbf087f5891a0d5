"""Handles text that the database's encoding, such as LATIN1, can't store.

A person's input is refused with an explanation. The console's own records, such as the audit log,
alerts and a job's progress, have to be stored in any case, so their text is escaped."""

from __future__ import annotations

from functools import cache
from typing import Any

from django.db import DataError, connection, transaction

from kvserver import guides

UTF8 = "UTF8"
GUIDE = "console-setup#postgresql"
ENCODING_ERRORS = {"22P05", "22001"}
"""PostgreSQL's codes for a character that the encoding lacks, and for overlong text. SQL_ASCII
counts a text's bytes instead of its characters."""
ASCII_FORMS = {"\N{NO-BREAK SPACE}": " ", "→": "->"}
"""Replacements for the characters that the console puts into its own texts."""


def database_encoding() -> str:
    """Return PostgreSQL's name for the encoding of the console's database."""
    if connection.vendor != "postgresql":
        return UTF8
    connection.ensure_connection()
    return str(connection.connection.info.parameter_status("server_encoding"))


def storable(text: str) -> str:
    r"""Write the characters that the database can't store as `\xNN`, which `byte_text.parse`
    understands in a key's name."""
    if text.isascii() or (encoding := database_encoding()) == UTF8:
        return text
    return "".join(_storable_character(character, encoding) for character in text)


def storable_json(value: Any) -> Any:
    """Apply `storable` to all text values in a JSON value."""
    if isinstance(value, dict):
        return {name: storable_json(item) for name, item in value.items()}
    if isinstance(value, list):
        return [storable_json(item) for item in value]
    return storable(value) if isinstance(value, str) else value


def explain_encoding(error: Exception) -> str:
    """Return an explanation if the database's encoding has caused `error`, and otherwise ""."""
    code = getattr(error.__cause__, "sqlstate", None)
    if code not in ENCODING_ERRORS or (encoding := database_encoding()) == UTF8:
        return ""
    return (
        f"The console's database can't store this text, because its encoding is {encoding}. Use"
        f" only ASCII characters, or convert the database to {UTF8}: {guides.command(GUIDE)}"
    )


@cache
def _storable_character(character: str, encoding: str) -> str:
    """Ask PostgreSQL, because Python doesn't have the same encodings."""
    try:
        with transaction.atomic(), connection.cursor() as cursor:
            cursor.execute("SELECT %s", [character])
    except DataError:
        escaped = "".join(f"\\x{byte:02x}" for byte in character.encode())
        return ASCII_FORMS.get(character, escaped)
    return character
