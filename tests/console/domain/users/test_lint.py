"""Findings about users and roles, and the checks before authentication is enabled or disabled."""

from __future__ import annotations

import pytest

from console.domain.users.directory import Directory, EtcdRole, EtcdUser, Permission
from console.domain.users.lint import lint, unusual_range

ROOT_USER = EtcdUser("root", ("root",))


def permission(key: bytes, end: bytes = b"", kind: str = "read") -> Permission:
    return Permission(kind, key, end)


def rules(directory: Directory, is_enabled: bool = True) -> set[str]:
    return {finding.rule for finding in lint(directory, is_enabled=is_enabled)}


def of_role(*permissions: Permission, name: str = "r", held: bool = True) -> set[str]:
    users = (ROOT_USER, EtcdUser("u", (name,) if held else ("other",)))
    roles = (EtcdRole(name, permissions), EtcdRole("other", (permission(b"/o/", b"/o0"),)))
    known = {"unused"} if held else set()  # no user then has the other role
    return rules(Directory(users, roles)) - known


@pytest.mark.parametrize(
    ("key", "end", "rule"),
    [
        (b"/app/", b"/app0", None),
        (b"/app/x", b"", None),
        (b"/app/", b"\x00", None),
        (b"\x00", b"\x00", None),
        (b"/app/a", b"/app/q", None),
        (b"b", b"a", "no-range"),
        (b"b", b"b", "no-range"),
        (b"/app", b"/apq", "no-separator"),
        (b"\xff\x00", b"\xff\x01", None),
        (b"/app/", b"/app/z", "ends-inside"),
        (b"/app/", b"/apps/", "two-folders"),
        (b"/app/", b"/app1", "adjacent-end"),
    ],
)
def test_unusual_permission_ranges_are_reported(key: bytes, end: bytes, rule: str | None) -> None:
    found = unusual_range(permission(key, end))
    assert (found and found[0]) == rule


def test_lint_warns_that_a_prefix_without_a_trailing_separator_covers_other_keys() -> None:
    found = unusual_range(permission(b"/app", b"/apq"))
    assert found is not None
    assert "/app2, /app-old" in found[2]
    assert "the prefix /app/" in found[3]


def test_correct_role_causes_no_warning() -> None:
    assert of_role(permission(b"/a/", b"/a0"), permission(b"/b/", b"/b0", "readwrite")) == set()


def test_redundant_and_overlapping_permissions_are_reported() -> None:
    folder, inside = permission(b"/a/", b"/a0"), permission(b"/a/x", b"")
    assert of_role(folder, inside) == {"redundant"}
    assert of_role(folder, permission(b"/a/x", b"", "write")) == set()
    assert of_role(permission(b"a", b"f"), permission(b"d", b"k")) == {"overlap"}
    # Covered by two others together, and by none alone.
    assert "redundant" in of_role(
        permission(b"a", b"e"), permission(b"e", b"k"), permission(b"c", b"g")
    )


def test_lint_reports_roles_that_are_empty_unused_named_guest_or_cover_all_keys() -> None:
    assert of_role() == {"no-permissions"}
    assert of_role(permission(b"/a/", b"/a0"), held=False) == {"unused"}
    assert of_role(permission(b"\x00", b"\x00")) == {"reads-everything"}
    assert of_role(permission(b"\x00", b"\x00", "readwrite")) == {"writes-everything"}
    assert of_role(permission(b"/a/", b"/a0"), name="guest") == {"guest"}


def test_lint_does_not_advise_deleting_the_mark_of_a_deleted_user() -> None:
    assert rules(Directory((ROOT_USER,), (EtcdRole("keydeck-deleted:amy"),))) == set()


def test_permissions_of_the_root_role_are_reported_as_having_no_effect() -> None:
    users = (ROOT_USER,)
    granted = EtcdRole("root", (permission(b"/a", b""),))
    assert rules(Directory(users, (granted,))) == {"root-permissions"}
    assert rules(Directory(users, (EtcdRole("root"),))) == set()


def test_lint_reports_a_missing_root_user_and_users_with_no_roles_or_redundant_roles() -> None:
    reader = EtcdRole("r", (permission(b"/a/", b"/a0"),))

    def of(*users: EtcdUser) -> set[str]:
        return rules(Directory((*users, EtcdUser("u", ("r",))), (reader,)))

    assert of(ROOT_USER) == set()
    assert of() == {"no-root"}
    assert of(EtcdUser("root", ("r",))) == {"root-no-role"}
    assert of(ROOT_USER, EtcdUser("idle")) == {"no-roles"}
    assert of(ROOT_USER, EtcdUser("boss", ("r", "root"))) == {"beside-root"}
    assert of(ROOT_USER, EtcdUser("guest", ("r",))) == {"guest"}


def test_disabled_auth_is_reported_and_findings_are_sorted_by_severity() -> None:
    roles = (EtcdRole("r", (permission(b"b", b"a"),)),)
    directory = Directory((ROOT_USER, EtcdUser("u", ("r",))), roles)
    found = lint(directory, is_enabled=False)
    assert {"auth-off", "no-range"} <= {finding.rule for finding in found}
    assert [finding.level for finding in found] == sorted(
        (finding.level for finding in found), key=["danger", "warn", "note"].index
    )
    assert rules(Directory((), ()), is_enabled=False) == set()
