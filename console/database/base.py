"""Django's PostgreSQL backend, with the console's choice of server, CAs and JSON encoding."""

from __future__ import annotations

import os
import time
from json import JSONEncoder
from typing import Any

from django.db.backends.postgresql import base, operations

from console.domain.https import authorities_file

_failed_at: dict[str, float] = {}
"""When each server last failed, unless it has worked since. All threads share this."""


class UnescapedEncoder(JSONEncoder):
    """With the encoding SQL_ASCII, `jsonb` stores any UTF-8 text, but no `\\uXXXX` escapes."""

    def __init__(self, **options: Any) -> None:
        options["ensure_ascii"] = False
        super().__init__(**options)


class DatabaseOperations(operations.DatabaseOperations):
    def adapt_json_value(self, value: Any, encoder: type[JSONEncoder] | None) -> Any:
        return super().adapt_json_value(value, encoder or UnescapedEncoder)


class DatabaseWrapper(base.DatabaseWrapper):
    ops_class = DatabaseOperations

    def get_new_connection(self, conn_params: dict[str, Any]) -> Any:
        """Try a server that has failed only after the others. Every request opens a new
        connection, and would otherwise wait for a silent server again."""
        psycopg: Any = self.Database
        attempts = psycopg.conninfo.conninfo_attempts(_with_system_authorities(conn_params))
        errors = []
        for attempt in sorted(attempts, key=lambda one: _failed_at.get(_server(one), 0)):
            try:
                connection = super().get_new_connection(attempt)
            except psycopg.OperationalError as error:
                _failed_at[_server(attempt)] = time.monotonic()
                errors.append(f"{_server(attempt)}: {error}")
                continue
            _failed_at.pop(_server(attempt), None)
            if connection.info.parameter_status("in_hot_standby") == "on":
                _failed_at.clear()  # the URL allows a standby, but the primary may return
            return connection
        raise psycopg.OperationalError("\n".join(errors))


def _server(attempt: dict[str, Any]) -> str:
    names = ("host", "hostaddr", "port")
    return " ".join(f"{name}={attempt[name]}" for name in names if attempt.get(name)) or "localhost"


def _with_system_authorities(params: dict[str, Any]) -> dict[str, Any]:
    """Replace `sslrootcert=system` with a file, because the OpenSSL in psycopg's wheel doesn't find
    the machine's CAs. That value implies `verify-full`, and libpq refuses it with other modes."""
    authorities = params.get("sslrootcert", os.environ.get("PGSSLROOTCERT"))
    mode = params.get("sslmode", os.environ.get("PGSSLMODE", "verify-full"))
    if (authorities, mode) != ("system", "verify-full"):
        return params
    return params | {"sslrootcert": authorities_file() or "system", "sslmode": mode}
