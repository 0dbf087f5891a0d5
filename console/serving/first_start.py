"""Sets up the console's database: its tables, the first account and the first cluster connection.
The steps run at every start, so they are idempotent."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from django.conf import settings
from django.core.management import CommandError, call_command
from django.core.management.commands.migrate import Command as MigrateCommand
from django.db import DatabaseError, connection, transaction
from django.db.migrations.exceptions import MigrationSchemaMissing

from console.encryption import encrypt
from console.models import LOCAL, Account, Cluster
from console.monitoring.background import holder_with_other_key
from console.serving.data_directory import locked
from console.serving.database_checks import cannot_open, check_database

ADMIN = "admin"
LOCK = "hashtext('keydeck setup transaction')"
"""Not the lock of 0.2.0, which a pooler's connection may still hold after an upgrade."""


@contextlib.contextmanager
def setup_lock() -> Iterator[None]:
    """Make processes that start together set up the database one after the other.

    With PostgreSQL, the whole setup is one transaction, and the lock ends with it. A session's lock
    would outlast the process in a pooler such as PgBouncer."""
    with contextlib.ExitStack() as stack:
        stack.enter_context(locked(settings.CONSOLE_DIR))
        stack.callback(connection.close)
        if connection.vendor == "postgresql":
            try:
                stack.enter_context(transaction.atomic())
                _lock_transaction()
            except DatabaseError as error:
                raise cannot_open(error) from None
        check_database()
        yield


def _lock_transaction() -> None:
    with connection.cursor() as cursor:
        # A stricter default would hide what the other process commits while this one waits.
        cursor.execute("SET TRANSACTION ISOLATION LEVEL READ COMMITTED")
        cursor.execute(f"SELECT pg_try_advisory_xact_lock({LOCK})")
        if not cursor.fetchone()[0]:
            print("  Waiting for another console to set up the database.", flush=True)
            cursor.execute(f"SELECT pg_advisory_xact_lock({LOCK})")


class Migrate(MigrateCommand):
    """Django's `migrate`, for use inside a transaction."""

    def migration_progress_callback(
        self, action: str, migration: Any = None, fake: bool = False
    ) -> None:
        # PostgreSQL alters no table while checks from an earlier migration's writes are pending.
        if action == "apply_start" and connection.in_atomic_block:
            connection.check_constraints()


def check_keys() -> None:
    """Raise `CommandError` if the encryption key is invalid, or if another console process uses a
    different secret key."""
    try:
        encrypt("test")
    except ValueError:
        raise CommandError(
            "KEYDECK_ENCRYPTION_KEY must be 32 bytes in base64. Create a key with:"
            " openssl rand -base64 32"
        ) from None
    if other := holder_with_other_key():
        raise CommandError(
            f"The console process {other} uses this database with another secret key. Give both"
            " the same KEYDECK_DATA_DIR, and the same KEYDECK_SECRET_KEY if it is set."
        )


def migrate() -> None:
    """Create or update the console's tables. Raises `CommandError` on a database error."""
    try:
        call_command(Migrate(), verbosity=0, interactive=False)
    except (DatabaseError, MigrationSchemaMissing) as error:
        raise CommandError(
            f"Can't create the console's tables: {error}\nCheck KEYDECK_DATABASE_URL and the"
            " database user's permissions."
        ) from None
    database = settings.DATABASES["default"]
    if "sqlite3" in database["ENGINE"] and Path(database["NAME"]).exists():
        # Only the owner may change the mode, and a volume's files can belong to another user.
        with contextlib.suppress(PermissionError):
            Path(database["NAME"]).chmod(0o600)


def bootstrap_admin() -> str | None:
    """Create the account `admin` if there are no accounts, and return its password; otherwise None.
    The password must be changed at the first sign-in, because it may appear in a log."""
    if Account.objects.exists():
        return None
    return Account(username=ADMIN, is_admin=True).reset_password()


def register_connection(name: str, endpoints: Sequence[str]) -> Cluster:
    """Store the console's connection to the cluster that `manage.py serve` was started for.

    An admin may have edited the connection on the Clusters page. To keep such edits, the stored
    endpoints are replaced only if `endpoints` has changed since the last start."""
    text = "\n".join(endpoints)
    # Find an unused name. It is needed only if the connection doesn't exist yet.
    while Cluster.objects.filter(name=name).exists():
        name += " (new)"
    defaults = {"name": name, "endpoints": text, "colour": "teal"}
    if settings.CLUSTER_ID:  # set by `keydeck init`, `join` and `restore`
        defaults["environment"] = Cluster.Environment.PRODUCTION
    cluster, _ = Cluster.objects.get_or_create(slug=LOCAL, defaults=defaults)
    if cluster.started_with != text:
        cluster.endpoints = cluster.started_with = text
        cluster.etcd_cluster_id = settings.CLUSTER_ID
        # The console may be running, and may just have stored a renewed certificate.
        cluster.save(update_fields=["endpoints", "started_with", "etcd_cluster_id", "changed_at"])
    if settings.CLUSTER_ID and cluster.etcd_cluster_id != settings.CLUSTER_ID:
        cluster.etcd_cluster_id = settings.CLUSTER_ID
        cluster.save()
    return cluster
