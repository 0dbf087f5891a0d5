"""Creates the files, database and first account of the console. Every step is idempotent.

<data-dir>/                 0700
  member/                   the member's own directory
  console/secret-key        0600, signs sessions
  console/encryption-key    0600, encrypts stored passwords and client keys
  console/console.sqlite3   accounts, connections, audit; no secret in the clear
  console/tmp/              temporary files, where the system has no writable place for them
"""

from __future__ import annotations

import contextlib
import os
import tempfile
from collections.abc import Sequence
from pathlib import Path

from django.conf import settings
from django.core.management import call_command

from console.encryption import create_key, write_secret
from console.models import LOCAL, Account, Cluster

ADMIN = "admin"


def create_files(data_dir: Path, console_dir: Path) -> None:
    for directory in (data_dir, console_dir):
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    # Save the key that this process already uses.
    write_secret(settings.SECRET_KEY_FILE, settings.SECRET_KEY)
    create_key(settings.ENCRYPTION_KEY_FILE)
    _find_place_for_temporary_files(console_dir / "tmp")


def _find_place_for_temporary_files(otherwise: Path) -> None:
    """Use the directory `otherwise` for temporary files if the system has no writable one, as in a
    read-only container. Large requests and SQLite need them."""
    try:
        tempfile.gettempdir()
    except FileNotFoundError:
        otherwise.mkdir(mode=0o700, exist_ok=True)
        os.environ["TMPDIR"] = str(otherwise)


def migrate() -> None:
    call_command("migrate", verbosity=0, interactive=False)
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
    """Store the console's connection to the cluster that `manage.py serve` was started for. If the
    connection already exists, only its endpoints are updated."""
    text = "\n".join(endpoints)
    cluster, is_new = Cluster.objects.get_or_create(
        slug=LOCAL, defaults={"name": name, "endpoints": text, "colour": "teal"}
    )
    if not is_new and cluster.endpoints != text:
        cluster.endpoints = text
        cluster.save()
    return cluster
