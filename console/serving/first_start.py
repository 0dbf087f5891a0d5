"""Sets up the console's database: its tables, the first account and the first cluster connection.
The steps run at every start, so they are idempotent."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from pathlib import Path

from django.conf import settings
from django.core.management import CommandError, call_command
from django.db import DatabaseError, connection
from django.db.migrations.exceptions import MigrationSchemaMissing

from console.encryption import encrypt
from console.models import LOCAL, Account, Cluster
from console.monitoring.background import holder_with_other_key
from console.serving.data_directory import locked

ADMIN = "admin"


@contextlib.contextmanager
def setup_lock() -> Iterator[None]:
    """Make processes that start together set up the database one after the other."""
    with locked(settings.CONSOLE_DIR), contextlib.closing(connection):
        check_database()
        if connection.vendor == "postgresql":
            connection.cursor().execute("SELECT pg_advisory_lock(hashtext('keydeck setup'))")
        yield


def check_database() -> None:
    """Raise `CommandError` if the console's database can't be opened."""
    try:
        connection.ensure_connection()
    except DatabaseError as error:
        reason = str(error).partition("\n")[0]
        raise CommandError(
            f"Can't open the console's database: {reason}. Check KEYDECK_DATABASE_URL."
        ) from None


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
        call_command("migrate", verbosity=0, interactive=False)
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
