"""Checks Users, Roles, a role's page and Check access. Only root may open them."""

from __future__ import annotations

from collections.abc import Iterator

from bs4 import Tag

from tests.console.model.generate import PASSWORD
from tests.console.model.visitor import Visitor, assert_each_once, numbers_in, omitted
from tests.console.support.pages import select, states, text_of, texts
from tests.console.support.users import access_of, after_scan

GUEST = "a-guest-of-root"


def _open_after_a_change(visitor: Visitor, path: str, **query: object) -> Iterator[Tag]:
    """Change a user's roles, so that the console must read again. Then yield the page and its
    continuations, each after its reading. Yield no pages if the user isn't root."""
    model = visitor.model
    if not model.is_root:
        assert "needs-root" in states(visitor.open(path, status=403, **query))
        return
    role = visitor.rng.choice([role for role in model.roles if role not in ("root", GUEST)])
    if role in model.users["user-0"]:
        visitor.root.revoke_role("user-0", role)
        model.users["user-0"].remove(role)
    else:
        visitor.root.grant_role("user-0", role)
        model.users["user-0"].append(role)
    first = after_scan(visitor.browser, str(visitor.open(path, **query)))
    for page in visitor.follow(first, write=lambda: _add_or_delete_guests(visitor)):
        yield after_scan(visitor.browser, str(page))


def _add_or_delete_guests(visitor: Visitor) -> None:
    """Add or delete a user and a role, whose names come before all others."""
    model = visitor.model
    if GUEST in model.users:
        visitor.root.delete_user(GUEST)
        visitor.root.delete_role(GUEST)
        del model.users[GUEST], model.roles[GUEST]
    else:
        visitor.root.add_user(GUEST, PASSWORD)
        visitor.root.add_role(GUEST)
        model.users[GUEST] = []
        model.roles[GUEST] = []


def _check_numbers(page: Tag, shown: list[str], names: list[str]) -> None:
    if shown:
        start = names.index(shown[0])
        assert shown == names[start : start + len(shown)]
        assert numbers_in(page, ".pager") == [start + 1, start + len(shown), len(names)]


def check_users(visitor: Visitor) -> None:
    users = visitor.model.users
    text = visitor.rng.choice(["", "", "user-1", "o"])
    shown = []
    existing = []
    for page in _open_after_a_change(visitor, "users", q=text):
        existing.append({name for name in users if text in name})
        _check_numbers(page, texts(page, "tbody th a"), sorted(existing[-1]))
        for row in select(page, "tbody tr"):
            shown.append(text_of(row, "th a"))
            assert texts(row, "[data-label=Roles] a") == sorted(users[shown[-1]])
    assert_each_once(shown, existing or [set()])


def check_roles(visitor: Visitor) -> None:
    model = visitor.model
    shown = []
    existing = []
    for page in _open_after_a_change(visitor, "roles"):
        existing.append(set(model.roles))
        _check_numbers(page, texts(page, "tbody th a"), sorted(model.roles))
        for row in select(page, "tbody tr"):
            shown.append(text_of(row, "th a"))
            holders = model.holders(shown[-1])
            listed = texts(row, "[data-label=Users] > a")
            assert listed == holders[: len(holders) - omitted(row, "[data-label=Users]")]
    assert_each_once(shown, existing or [set()])


def check_role(visitor: Visitor) -> None:
    model = visitor.model
    role = visitor.rng.choice([role for role in model.roles if role not in model.users[model.user]])
    for page in _open_after_a_change(visitor, "role", name=role):
        assert texts(page, "#holders a") == model.holders(role)
        assert len(select(page, "tbody tr")) == len(model.roles[role])


def check_who_has_access(visitor: Visitor) -> None:
    model = visitor.model
    key = visitor.rng.choice(visitor.keys)

    def verdicts(roles: list[str]) -> list[str]:
        rights = (model.permissions(right, roles) for right in ("read", "write"))
        return ["allowed" if any(p.includes(key) for p in one) else "denied" for one in rights]

    for page in _open_after_a_change(visitor, "permissions", shape="key", key=key):
        for kind, named in (("user", model.users), ("role", {one: [one] for one in model.roles})):
            wanted = {name: verdicts(roles) for name, roles in named.items()}
            wanted = {name: one for name, one in wanted.items() if "allowed" in one}
            assert access_of(page, kind) == wanted
            assert len(select(page, f"tr[data-kind={kind}]")) == len(wanted)


CHECKS = [check_users, check_roles, check_role, check_who_has_access]
