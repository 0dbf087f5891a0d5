"""Django's PostgreSQL backend, changed to send JSON without `\\uXXXX` escapes.

With the encoding SQL_ASCII, `jsonb` stores any UTF-8 text, but refuses these escapes."""

from __future__ import annotations

from json import JSONEncoder
from typing import Any

from django.db.backends.postgresql import base, operations


class UnescapedEncoder(JSONEncoder):
    def __init__(self, **options: Any) -> None:
        options["ensure_ascii"] = False
        super().__init__(**options)


class DatabaseOperations(operations.DatabaseOperations):
    def adapt_json_value(self, value: Any, encoder: type[JSONEncoder] | None) -> Any:
        return super().adapt_json_value(value, encoder or UnescapedEncoder)


class DatabaseWrapper(base.DatabaseWrapper):
    ops_class = DatabaseOperations
