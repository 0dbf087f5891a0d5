"""What a fresh machine needs before the console can run. Doing it twice changes nothing.

<data-dir>/                 0700
  member/                   the member's own directory
  console/secret-key        0600, signs sessions
  console/encryption-key    0600, opens stored passwords and client keys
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
    # The key this process runs with becomes the one that stays.
    write_secret(settings.SECRET_KEY_FILE, settings.SECRET_KEY)
    create_key(settings.ENCRYPTION_KEY_FILE)
    _find_place_for_temporary_files(console_dir / "tmp")


def _find_place_for_temporary_files(otherwise: Path) -> None:
    """A container's root filesystem can be read-only, /tmp included. Large requests and SQLite
    need temporary files."""
    try:
        tempfile.gettempdir()
    except FileNotFoundError:
        otherwise.mkdir(mode=0o700, exist_ok=True)
        os.environ["TMPDIR"] = str(otherwise)


def migrate() -> None:
    call_command("migrate", verbosity=0, interactive=False)
    database = settings.DATABASES["default"]
    if "sqlite3" in database["ENGINE"] and Path(database["NAME"]).exists():
        # Only the owner may, and a volume's files can belong to an earlier user of the container.
        with contextlib.suppress(PermissionError):
            Path(database["NAME"]).chmod(0o600)


def bootstrap_admin() -> str | None:
    """Create `admin` when there is no account at all; its password, or None. It has to be changed
    at the first sign-in, because it may stand in a log."""
    if Account.objects.exists():
        return None
    return Account(username=ADMIN, is_admin=True).reset_password()


def register_connection(name: str, endpoints: Sequence[str]) -> Cluster:
    """The connection to the cluster this start is about. One an admin edited keeps the edits,
    only its endpoints follow the command line."""
    text = "\n".join(endpoints)
    cluster, is_new = Cluster.objects.get_or_create(
        slug=LOCAL, defaults={"name": name, "endpoints": text, "colour": "teal"}
    )
    if not is_new and cluster.endpoints != text:
        cluster.endpoints = text
        cluster.save()
    return cluster
