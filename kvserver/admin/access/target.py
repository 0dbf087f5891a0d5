"""Decides which users and roles a cluster has after an import, and finds dangerous results."""

from __future__ import annotations

import shlex
from collections.abc import Container

from kvserver.admin.access.model import ROOT, Directory


def target_of(current: Directory, listed: Directory, *, prunes: bool) -> Directory:
    """Return `current` with the users and roles that a file has `listed`.

    Pruning deletes the other users except root. It leaves a role with the name of each, and only
    empties the other roles, because a role is all that shows that a certificate may have its name.
    """
    roles = {name: () if prunes else held for name, held in current.roles.items()}
    roles |= listed.roles
    if ROOT in roles:  # its permissions have no effect
        roles[ROOT] = current.roles.get(ROOT, ())
    users = {name: held for name, held in current.users.items() if not prunes or name == ROOT}
    users |= listed.users
    for name in current.users.keys() - users.keys():
        roles.setdefault(name, ())
    return Directory(roles, users)


def problems_of(
    current: Directory, target: Directory, without_password: Container[str]
) -> list[str]:
    """Return the reasons why an import must not go from `current` to `target`."""
    problems = [
        *(
            _problem_of_adding(name, current, without_password)
            for name in sorted(target.users.keys() - current.users.keys())
        ),
        *(
            _lost_root_problem(name, is_listed=name in target.users)
            for name, held in sorted(current.users.items())
            if ROOT in held and ROOT not in target.users.get(name, ())
        ),
    ]
    return list(filter(None, problems))


def password_problem(user: str) -> str:
    """Return the refusal for a user that is listed in `without_password`, but has a password."""
    text = (
        f"the user {user!r} is in without_password, but has a password, which an import can't "
        "remove. Take the user off that list"
    )
    if user == ROOT:  # it can't be deleted
        return text
    name = shlex.quote(user)
    return (
        f"{text}, or first run `kvctl user delete {name}` and `kvctl user add {name} "
        "--no-password`. The user then has no access until you import the file"
    )


def _problem_of_adding(user: str, current: Directory, without_password: Container[str]) -> str:
    command = f"kvctl user add {shlex.quote(user)}"
    if user in without_password:
        command += " --no-password"
    if user == ROOT:
        return (
            "an import doesn't create the user root, because an unknown password would lock you "
            f"out. First run `{command}`"
        )
    if user in current.roles:
        return (
            f"there is a role {user!r}, but no user with that name. If that user was deleted, "
            "creating it would make its old certificates work again. Choose another name, or first "
            f"run `{command}`"
        )
    return ""


def _lost_root_problem(user: str, *, is_listed: bool) -> str:
    if user == ROOT:
        return "the user root must keep the role root. Add the role to the user in the file"
    difference = "the file doesn't grant it" if is_listed else "isn't in the file"
    return (
        f"the user {user!r} has the role root, but {difference}. If the user shouldn't be an "
        f"administrator, first run `kvctl user revoke-role {shlex.quote(user)} root`. If you, a "
        "backup or the console need the user, list it with that role"
    )
