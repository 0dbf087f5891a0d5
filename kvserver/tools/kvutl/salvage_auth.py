"""Keeps authentication enabled in a salvaged database, if the damage hides whether it was.

A missing setting would mean "disabled", and open the cluster to every client. Authentication can be
enabled only while the user root has the role root, so a cluster without that user stays open."""

from __future__ import annotations

import secrets

from kvserver import guides
from kvserver.auth.identity import ROOT
from kvserver.auth.store import ENABLED, AuthStore
from kvserver.proto import auth_pb2
from kvserver.storage.backend.api import Backend
from kvserver.storage.backend.intact_rows import IntactRows
from kvserver.storage.backend.tables import AUTH, AUTH_USERS

MAYBE_ENABLED = (
    "Authentication is enabled in the copy, because its earlier setting is unknown. If it was "
    "disabled, the last writes may be lost, and root can run `kvctl auth disable`"
)
LOST_PASSWORD_GUIDE = "recovery#roots-password-is-lost"


def enable_if_setting_is_lost(rows: IntactRows, backend: Backend) -> bool:
    """Enable authentication in the copy of `rows` if their setting can't be trusted, and return
    whether it did. Call it before the log is applied, because the log also has denied writes."""
    incomplete = rows.incomplete_tables()
    root = auth_pb2.User.FromString(dict(rows.items(AUTH_USERS)).get(ROOT.encode(), b""))
    if AUTH not in incomplete or not (ROOT.encode() in root.roles or AUTH_USERS in incomplete):
        return False
    backend.put(AUTH, ENABLED, b"\x01")
    return True


def enable_if_root_exists(auth: AuthStore) -> bool:
    """Enable authentication after a log that may have lost the entry which enabled it. Return
    whether the setting has changed."""
    if auth.is_enabled or not auth.is_admin(ROOT):
        return False
    auth.enable()
    return True


def restore_root(auth: AuthStore) -> list[str]:
    """Add the user root if authentication is enabled and the user is lost, because no client could
    do that later. Return the message for that loss, if any."""
    if not auth.is_enabled or auth.is_admin(ROOT):
        return []
    if not auth.has_user(ROOT):
        auth.add_user(ROOT, auth.hash_password(secrets.token_urlsafe(24)), no_password=False)
    auth.grant_role(ROOT, ROOT)
    guide = guides.command(LOST_PASSWORD_GUIDE)
    return [f"The user root was lost, and is added again with an unknown password: {guide}"]
