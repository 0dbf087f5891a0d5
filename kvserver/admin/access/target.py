"""Decides which users and roles a cluster has after an import, and finds dangerous results."""

from __future__ import annotations

from collections.abc import Container

from kvserver.admin.access import commands
from kvserver.admin.access.deleted_users import mark_of
from kvserver.admin.access.model import ROOT, Directory


def target_of(current: Directory, listed: Directory, *, prunes: bool) -> Directory:
    """Return `current` with the users and roles that a file has `listed`.

    Pruning deletes the other users except root, and adds their marks. It only empties the other
    roles, because a role may be all that shows that a certificate has its name. Permissions that
    allow nothing stay, because a file can't list them."""
    roles = {**current.roles, **listed.roles}
    for name, held in current.roles.items():
        if prunes or name in listed.roles:
            unlistable = [one for one in held if one.allows_nothing]
            roles[name] = (*listed.roles.get(name, ()), *unlistable)
    if ROOT in roles:  # its permissions have no effect
        roles[ROOT] = current.roles.get(ROOT, ())
    users = {name: held for name, held in current.users.items() if not prunes or name == ROOT}
    users |= listed.users
    for name in current.users.keys() - users.keys():
        roles.setdefault(mark_of(name), ())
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


def users_named_like_roles(current: Directory, target: Directory) -> list[str]:
    """Return the users that an import may add, although a role has their name. Such a user may have
    been deleted without a mark."""
    named = (target.users.keys() - current.users.keys()) & current.roles.keys()
    return sorted(user for user in named if not _problem_of_adding(user, current, ()))


def password_problem(user: str) -> str:
    """Return the refusal for a user that is listed in `without_password`, but has a password."""
    text = (
        f"the user {user!r} is in without_password, but has a password, which an import can't "
        "remove. Take the user off that list"
    )
    if user == ROOT:  # it can't be deleted
        return text
    delete = commands.kvctl("user delete", user)
    add = commands.add_user(user, has_password=False)
    return (
        f"{text}, or first run `{delete}` and `{add}`. The user then has no access until you "
        "import the file"
    )


def _problem_of_adding(user: str, current: Directory, without_password: Container[str]) -> str:
    command = commands.add_user(user, has_password=user not in without_password)
    if user == ROOT:
        return (
            "an import doesn't create the user root, because an unknown password would lock you "
            f"out. First run `{command}`"
        )
    if mark_of(user) in current.roles:
        cause = f"the user {user!r} was deleted"
    elif current.roles.get(user) == ():  # the mark of Keydeck 0.3.0 and `keydeck certificate`
        cause = f"the empty role {user!r} suggests that a user with that name was deleted"
    else:
        return ""
    return (
        f"{cause}, and creating it again would make its old certificates work again. Remove the "
        f"user from the file, or choose another name. To create it anyway, first run `{command}`"
    )


def _lost_root_problem(user: str, *, is_listed: bool) -> str:
    if user == ROOT:
        return "the user root must keep the role root. Add the role to the user in the file"
    difference = "the file doesn't grant it" if is_listed else "isn't in the file"
    command = commands.kvctl("user revoke-role", user, ROOT)
    return (
        f"the user {user!r} has the role root, but {difference}. If the user shouldn't be an "
        f"administrator, first run `{command}`. If you, a backup or the console need the user, "
        "list it with that role"
    )
