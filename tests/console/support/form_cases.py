"""Correct input and typical mistakes for each form of the console."""

from __future__ import annotations

from typing import NamedTuple

from tests.console.support.html_forms import Values


class Case(NamedTuple):
    """A page with the form, correct input, and mistakes as (field, input). The texts may refer to
    `objects`; {new} is an unused name."""

    page: str
    correct: Values
    mistakes: list[tuple[str, str | bytes]]


PASSWORD = "a long secret"
PASSWORDS = {"password": PASSWORD, "again": PASSWORD}
MALFORMED = "a\\"
TOO_LONG = "x" * 600
KEY = "?key=/app/config"
BACKUPS = "/c/local/maintenance/snapshots"
NEW_NAME = [("new", MALFORMED), ("new", "/app/flags")]
CONNECTION = {"name": "{new}", "endpoints": "{endpoint}", "etcd_user": "ada"}
CONNECTION |= {"etcd_password": PASSWORD, "is_read_only": "on", "colour": "pink"}
CONNECTION_MISTAKES = [
    ("name", "local"),
    ("endpoints", "ftp://127.0.0.1"),
    ("tls_server_name", "a..b"),
    ("tls_ca", "PRIVATE KEY-----"),
]
SOURCE_MISTAKES = [("prefix", MALFORMED), ("revision", "soon")]

CASES = {
    "login": Case("/login", {"username": "root", "password": PASSWORD}, [("username", TOO_LONG)]),
    "password": Case(
        "/password",
        {"current": PASSWORD, "new": "another secret", "again": "another secret"},
        [("current", "wrong"), ("again", "different")],
    ),
    "new_account": Case(
        "/accounts/new", {"username": "{new}", "is_admin": "on"}, [("username", "BEA")]
    ),
    "account": Case("/accounts/{account}", {"is_admin": "on"}, []),
    "rename_account": Case(
        "/accounts/{account}/rename", {"username": "{new}"}, [("username", "root")]
    ),
    "link_account": Case("/accounts/{account}/link", {"subject": "7"}, [("subject", TOO_LONG)]),
    "new_cluster": Case("/clusters/new", CONNECTION, CONNECTION_MISTAKES),
    "edit_cluster": Case(
        "/clusters/personal",
        CONNECTION,
        [*CONNECTION_MISTAKES, ("tls_certificate", "without a key")],
    ),
    "etcd_sign_in": Case(
        "/c/personal/sign-in", {"user": "ada", "password": PASSWORD}, [("user", TOO_LONG)]
    ),
    "recipients": Case(
        "/alerts/recipients",
        {"name": "{new}", "address": "http://127.0.0.1:1/alerts"},
        [("name", TOO_LONG), ("address", "nowhere")],
    ),
    "silence": Case("/alerts/silence", {"reason": "work", "hours": "4"}, [("reason", TOO_LONG)]),
    "audit": Case("/audit", {"q": "key", "since": "2026-01-31"}, [("since", "soon")]),
    "new_user": Case(
        "/c/local/users/new",
        {"name": "{new}", **PASSWORDS},
        [("name", MALFORMED), ("name", "ada"), ("again", "different")],
    ),
    "user_password": Case(
        "/c/local/user/password?name=ada", PASSWORDS, [("password", TOO_LONG), ("again", "other")]
    ),
    "new_role": Case(
        "/c/local/roles/new", {"name": "{new}"}, [("name", MALFORMED), ("name", "readers")]
    ),
    "grant_permission": Case(
        "/c/local/role?name=readers", {"key": "/b/", "kind": "write"}, [("key", MALFORMED)]
    ),
    "team_access": Case(
        "/c/local/roles/team",
        {"name": "{new}", "key": "/team/", "users": "ada"},
        [("name", "root"), ("key", MALFORMED), ("users", MALFORMED)],
    ),
    "permissions": Case(
        "/c/local/permissions",
        {"user": "ada", "key": "/app/", "verb": "attach", "lease": "{lease}"},
        [("user", "nobody"), ("key", MALFORMED), ("lease", "xyz"), ("lease", "123")],
    ),
    "enable_auth": Case(
        "/c/local/auth/enable",
        {**PASSWORDS, "reason": "audit"},
        [("again", "different"), ("reason", " ")],
    ),
    "add_member": Case(
        "/c/local/members/add",
        {"name": "m9", "peer_urls": "http://127.0.0.1:1"},
        [("peer_urls", "nowhere")],
    ),
    "new_key": Case(
        "/c/local/keys/new",
        {"key": "/{new}", "value": "two\nlines", "choice": "ttl", "lasts": "10m"},
        [("key", MALFORMED), ("key", "/app/config"), ("lasts", "soon")],
    ),
    "edit_key": Case(
        "/c/local/key/edit" + KEY,
        {"value": "{new}", "choice": "attach", "lease": "{lease}"},
        [("lease", "xyz")],
    ),
    "new_key with a file": Case(
        "/c/local/keys/new",
        {"key": "/{new}", "source": "file", "file": b"1", "choice": "attach", "lease": "{lease}"},
        [("key", MALFORMED), ("key", "/app/config"), ("lease", "123")],
    ),
    "rename_key": Case("/c/local/key/rename" + KEY, {"new": "/{new}"}, NEW_NAME),
    "duplicate_key": Case("/c/local/key/duplicate" + KEY, {"new": "/{new}"}, NEW_NAME),
    "grant_lease": Case(
        "/c/local/leases/grant",
        {"ttl": "10m", "id": ""},
        [("ttl", "soon"), ("id", "xyz"), ("id", "{lease}")],
    ),
    "import_keys": Case("/c/local/keys/import", {"file": b'{"/a": "1"}'}, [("file", b"{")]),
    "move_keys": Case(
        "/c/local/keys/move?prefix=/app/",
        {"target": "/{new}/"},
        [("target", MALFORMED), ("target", "/app/")],
    ),
    "copy_keys": Case(
        "/c/local/keys/copy",
        {"prefix": "/app/", "target": "/{new}/", "revision": "", "deletes": "on"},
        [*SOURCE_MISTAKES, ("target", MALFORMED)],
    ),
    "restore_keys": Case(
        "/c/local/keys/restore",
        {"prefix": "/app/", "revision": "{revision}", "deletes": "on"},
        [*SOURCE_MISTAKES, ("revision", "99999999")],
    ),
    "backup_settings": Case(
        BACKUPS,
        {"every": "2", "keep_count": "3", "is_on": "on", "days": "3", "is_continuous": "on"},
        [("every", "999"), ("keep_count", "0"), ("days", "0")],
    ),
}
"""The forms, by the route to which they are sent. More words can follow the route."""

LOGS = {"AuditRow", "LoginFailure", "VisitedKey", "Sample", "LeaderChange"}


def filled(value, objects: dict[str, str]):
    return value.format(**objects) if isinstance(value, str) else value
