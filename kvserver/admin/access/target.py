"""Decides which users and roles a cluster has after an import, and finds dangerous results."""

from __future__ import annotations

import shlex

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


def problems_of(current: Directory, target: Directory) -> list[str]:
    """Return the reasons why an import must not go from `current` to `target`."""
    problems = [
        *(
            _problem_of_adding(name, current)
            for name in sorted(target.users.keys() - current.users.keys())
        ),
        *(
            _lost_root_problem(name, is_listed=name in target.users)
            for name, held in sorted(current.users.items())
            if ROOT in held and ROOT not in target.users.get(name, ())
        ),
    ]
    return list(filter(None, problems))


def _problem_of_adding(user: str, current: Directory) -> str:
    if user == ROOT:
        return (
            "an import doesn't create the user root, because an unknown password would lock you "
            "out. First run `kvctl user add root`"
        )
    if user in current.roles:
        return (
            f"there is a role {user!r}, but no user with that name. If that user was deleted, "
            "creating it would make its old certificates work again. Choose another name, or first "
            f"run `kvctl user add {shlex.quote(user)}`"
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
