"""Checks Users, Roles, a role's page and Check access. Only root may open them."""

from __future__ import annotations

from bs4 import Tag

from tests.console.model.visitor import Visitor, numbers_in, omitted, rows
from tests.console.support.pages import select, states, text_of, texts
from tests.console.support.users import access_of, after_scan


def _open_after_a_change(visitor: Visitor, path: str, **query: object) -> list[Tag]:
    """Change a user's roles, so that the console must read again. Then return the page and its
    continuations, each after its reading. Return no pages if the user isn't root."""
    model = visitor.model
    if not model.is_root:
        assert "needs-root" in states(visitor.open(path, status=403, **query))
        return []
    role = visitor.rng.choice([role for role in model.roles if role != "root"])
    if role in model.users["user-0"]:
        visitor.root.revoke_role("user-0", role)
        model.users["user-0"].remove(role)
    else:
        visitor.root.grant_role("user-0", role)
        model.users["user-0"].append(role)
    first = after_scan(visitor.browser, str(visitor.open(path, **query)))
    return [after_scan(visitor.browser, str(page)) for page in visitor.pages(first)]


def check_users(visitor: Visitor) -> None:
    users = visitor.model.users
    text = visitor.rng.choice(["", "", "user-1", "o"])
    if pages := _open_after_a_change(visitor, "users", q=text):
        shown = [(text_of(row, "th a"), texts(row, "td a")) for row in rows(pages, "tbody tr")]
        assert shown == [(name, sorted(users[name])) for name in sorted(users) if text in name]
        assert not shown or numbers_in(pages[-1], ".pager")[1:] == [len(shown), len(shown)]


def check_roles(visitor: Visitor) -> None:
    model = visitor.model
    if pages := _open_after_a_change(visitor, "roles"):
        assert [text_of(row, "th a") for row in rows(pages, "tbody tr")] == sorted(model.roles)
        for row in rows(pages, "tbody tr"):
            holders = model.holders(text_of(row, "th a"))
            shown = texts(row, "[data-label=Users] > a")
            assert shown == holders[: len(holders) - omitted(row, "[data-label=Users]")]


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
