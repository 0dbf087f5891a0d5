"""Records in the data directory which database the console has started with.

KEYDECK_DATABASE_URL is usually set only for the service. With this record, a command in a shell
notices that its own settings lead to another database, such as a leftover SQLite file."""

from __future__ import annotations

import contextlib
import os
from itertools import cycle
from pathlib import Path

from django.conf import settings
from django.core.management import CommandError

NAME = "database-in-use"


def record_database() -> None:
    with contextlib.suppress(OSError):  # with PostgreSQL, the directory may be read-only
        (settings.CONSOLE_DIR / NAME).write_text(f"{_configured_database()}\n")


def refuse_other_database() -> None:
    """Raise `CommandError` if the console last started with another database than this process is
    configured for, or if it may have."""
    try:
        used = (settings.CONSOLE_DIR / NAME).read_text().strip()
    except FileNotFoundError:
        # The directory may be read-only, so an explicit setting is enough.
        if settings.CONSOLE_DIR.is_dir() and os.environ.get("KEYDECK_DATABASE_URL"):
            return
        raise CommandError(
            f"This version of the console hasn't run in {settings.DATA_DIR}, so its database is"
            " unknown. Use the same --data-dir or KEYDECK_DATA_DIR as for `keydeck serve`. After"
            " an upgrade, start the console first."
        ) from None
    except OSError as error:
        raise CommandError(f"{error}. Run this command as the console's user.") from None
    if used and used != _configured_database():
        raise CommandError(
            f"The console uses {used}, but this command would change {_configured_database()}. Set"
            " KEYDECK_DATABASE_URL as for `keydeck serve`. If you have just changed that setting,"
            " restart the console first."
        )


def _configured_database() -> str:
    """Describe the database without credentials. The description stays the same if the data
    directory is moved."""
    database = settings.DATABASES["default"]
    if "sqlite3" in database["ENGINE"]:
        path = Path(database["NAME"]).resolve()
        with contextlib.suppress(ValueError):
            path = path.relative_to(settings.DATA_DIR.resolve())
        return f"the SQLite file {path}"
    addresses = zip(database["HOST"].split(","), cycle(database["PORT"].split(",")))
    servers = ",".join(f"{host or 'localhost'}:{port or 5432}" for host, port in addresses)
    return f"the PostgreSQL database {database['NAME']} at {servers}"
