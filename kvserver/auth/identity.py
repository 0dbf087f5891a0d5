"""The user of a request, and the revision of the auth store at which it was authenticated."""

from __future__ import annotations

from typing import Final, NamedTuple


class Identity(NamedTuple):
    """A user name, and the auth revision at which the user was authenticated. The auth revision is
    a counter that grows with every change to users or roles (spec/auth.md §2)."""

    username: str
    revision: int


NOBODY: Final = Identity("", 0)
"""The identity of a request without credentials."""

ROOT = "root"
"""The name of the user and of the role that have all permissions (spec/auth.md §9)."""

PROBE_PASSWORD = "keydeck: does this user have a password?"
"""The password with which Keydeck's tools find out whether a user has one. If the caller has the
role root, the failed login isn't logged."""
