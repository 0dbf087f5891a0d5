"""Refuses a database that the console can't use. Every command runs these checks first."""

from __future__ import annotations

import shlex

from django.core.management import CommandError
from django.db import DatabaseError, connection
from django.db.migrations.loader import MigrationLoader

from console.database.encoding import UTF8, database_encoding
from console.serving.early_databases import APP, EARLY_MIGRATIONS
from kvserver import __version__, guides

ROLLBACK_GUIDE = "upgrade#roll-back-an-upgrade"


def check_database() -> None:
    """Raise `CommandError` if the console's database can't be opened, belongs to a later release,
    or is empty and not encoded in UTF-8."""
    try:
        loader = MigrationLoader(connection)
        applied = {key for key in loader.applied_migrations if key[0] == APP}
        if not applied:
            _require_utf8()
    except DatabaseError as error:
        raise cannot_open(error) from None
    unknown = applied - loader.disk_migrations.keys()
    if unknown and EARLY_MIGRATIONS.isdisjoint(applied):
        _, name = max(unknown)
        raise CommandError(
            f"A later release has upgraded the console's database (migration {name}), so Keydeck"
            f" {__version__} can't use it. Install that release again, or put back the database's"
            f' copy as in step 3 of "Roll back an upgrade": {guides.command(ROLLBACK_GUIDE)}'
        )


def cannot_open(error: DatabaseError) -> CommandError:
    reason = str(error).strip()  # with several hosts, it has a line for each
    return CommandError(f"Can't open the console's database: {reason}\nCheck KEYDECK_DATABASE_URL.")


def _require_utf8() -> None:
    encoding = database_encoding()
    if encoding == UTF8:
        return
    with connection.cursor() as cursor:
        cursor.execute("SELECT current_user, current_database()")
        user, name = cursor.fetchone()
    options = [f"--encoding={UTF8}", "--locale=C.UTF-8", "--template=template0", f"--owner={user}"]
    raise CommandError(
        f"The database {name} has the encoding {encoding}, but the console needs {UTF8}. Create"
        " another database as PostgreSQL's administrator, and put its name into"
        f" KEYDECK_DATABASE_URL:\n  {shlex.join(['createdb', *options, f'{name}_utf8'])}"
    )
