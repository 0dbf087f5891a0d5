"""Bugs in authentication and permissions."""

from __future__ import annotations

from typing import Any

import pytest

from kvserver.apply.auth import AuthApplier
from kvserver.auth.store import AuthStore
from kvserver.auth.tokens import NoTokens, SimpleTokens
from kvserver.member.applying.snapshot_installer import SnapshotInstaller
from tests.sim.mutants.mutant import Mutant, by_name
from tests.support.sim.machine import Settings


def keeps_old_permissions(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug: cached permissions survive the change of a role."""

    def bump(self: AuthStore) -> None:
        self._set_revision(self.revision + 1)

    monkeypatch.setattr(AuthStore, "_increment_revision", bump)


def ignores_users_in_a_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug: installing a received database replaces all state except users and roles."""
    restore = SnapshotInstaller._restore

    class NoAuthRestore:
        def restore(self) -> None: ...

    def without_auth(self: SnapshotInstaller, *arguments: Any) -> None:
        self._state = self._state._replace(auth=NoAuthRestore())  # type: ignore[arg-type]
        restore(self, *arguments)

    monkeypatch.setattr(SnapshotInstaller, "_restore", without_auth)


def applies_writes_without_checking_permissions(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug: every proposed write is applied, regardless of its user's permissions."""
    monkeypatch.setattr(AuthApplier, "authorize", lambda *arguments: None)


def keeps_tokens_of_an_old_password(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SimpleTokens, "drop_user", lambda self, username: None)


def keeps_tokens_over_a_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug: tokens survive a snapshot, although it may skip the entry that invalidates them."""
    restore = AuthStore.restore

    def without_clear(self: AuthStore) -> None:
        tokens, self.tokens = self.tokens, NoTokens()
        restore(self)
        self.tokens = tokens

    monkeypatch.setattr(AuthStore, "restore", without_clear)


def keeps_only_one_token_per_user(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug: a login invalidates the user's previous token."""
    assign = SimpleTokens.assign

    def assign_only(self: SimpleTokens, username: str, prefix: str, index: int, at: float) -> str:
        self.drop_user(username)
        return assign(self, username, prefix, index, at)

    monkeypatch.setattr(SimpleTokens, "assign", assign_only)


def keeps_the_old_password(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug: a password change invalidates tokens but doesn't store the new hash."""

    def change(self: AuthStore, name: str, password_hash: bytes) -> None:
        self._existing_user(name)
        self.tokens.drop_user(name)
        self._increment_revision()

    monkeypatch.setattr(AuthStore, "change_password", change)


UNSYNCED: dict[str, Any] = {
    "settings": Settings(snapshot_entries=10, catch_up_entries=1),
    "has_auth": True,
}
MUTANTS = by_name(
    Mutant(keeps_old_permissions, 1, "not what is granted", ("crash",), {"has_auth": True}),
    Mutant(ignores_users_in_a_snapshot, 1, "after entry", ("partition", "crash"), UNSYNCED),
    Mutant(keeps_tokens_of_an_old_password, 1, "invalid token", ("delay",), {"has_auth": True}),
    Mutant(keeps_tokens_over_a_snapshot, 34, "invalid token", ("partition",), UNSYNCED),
    Mutant(keeps_only_one_token_per_user, 1, "refuses", ("delay",), {"has_auth": True}),
    Mutant(keeps_the_old_password, 1, "logs in as", ("delay",), {"has_auth": True}),
    Mutant(
        applies_writes_without_checking_permissions,
        1,
        "who may not",
        ("delay",),
        {"has_auth": True},
    ),
)
