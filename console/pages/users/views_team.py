"""One form that gives a team access to a prefix by creating a role, a permission and users.

Only the steps that are still missing are applied. An admin can therefore submit the form again to
add users to the team, or to continue after a failure."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Any
from urllib.parse import urlencode

from django import forms
from django.conf import settings
from django.core.exceptions import PermissionDenied
from django.http import HttpResponse
from django.shortcuts import render

from console.audit_log import note, note_roles
from console.cluster_api import ClusterError, auth
from console.cluster_api.own_access import count_keys
from console.cluster_api.personal_credentials import sealed
from console.domain.byte_text import show
from console.domain.names import as_typed
from console.domain.roles import Role
from console.domain.users.directory import ROOT, EtcdRole, Permission
from console.domain.users.shapes import bounds
from console.models import Account, ClusterGrant, PersonalCredentials
from console.pages.users import steps
from console.pages.users.affected_accounts import accounts_using
from console.pages.users.forms import (
    NameField,
    Preview,
    users_context,
    with_error_pages,
)
from console.pages.users.scan import holders_context
from console.pages.users.steps import AuthStep
from console.web.access import ConsoleRequest, WriteRequest, allow, as_console_admin
from console.web.errors import form_again
from console.web.forms import Form, KeyField
from console.web.key_urls import InvalidInput

ACCESS = {"readwrite": "Read and write", "read": "Read only"}
USERS_MAX = 50


@dataclass(frozen=True, slots=True)
class Team:
    """A team's role and etcd users. `people` are the users who also get a console account."""

    role: str
    permission: Permission
    users: tuple[str, ...]
    people: tuple[str, ...]


class NamesField(NameField):
    """Up to `USERS_MAX` names, separated by commas or semicolons."""

    empty: Any = ()

    def parse(self, text: str) -> Any:
        """Return the distinct names. Raises `InvalidInput` for an invalid name or too many
        names."""
        words = [word.strip() for word in re.split("[,;]", text) if word.strip()]
        if len(words) > USERS_MAX:
            raise InvalidInput(f"enter at most {USERS_MAX} names")
        return tuple(dict.fromkeys(map(NameField().parse, words)))

    @staticmethod
    def as_input(name: str) -> str:
        """Escape a name, including its separators and the spaces that a page would collapse."""
        return re.sub("[,;]|(?<= ) ", lambda found: f"\\x{ord(found[0]):02x}", show(name.encode()))


def _manages_accounts(request: ConsoleRequest) -> bool:
    """Whether the form also gives people console accounts and roles. There are three conditions:

    - The current account is a console admin.
    - Each person signs in to the cluster with their own etcd user. Otherwise, a new account would
      get all permissions of the connection's shared etcd user.
    - Single sign-on is off, because it overwrites an account's roles at each sign-in."""
    return bool(request.cluster.asks_sign_in and request.user.is_admin and not settings.OIDC_ISSUER)


class TeamForm(Form):
    name = NameField(label="Team", help_text="The name of the team's role.")
    kind = forms.ChoiceField(label="Access", choices=ACCESS)
    key = KeyField(label="Prefix")
    users = NamesField(required=False)
    people = NamesField(
        required=False,
        help_text="Each person also gets a console account.",
    )

    @property
    def offers_accounts(self) -> bool:
        return _manages_accounts(self.request)

    def clean_name(self) -> str:
        """Return the role's name. Raises `ValidationError` if it is empty or is "root"."""
        name: str = self.cleaned_data["name"].strip()
        if name in (ROOT, ""):
            raise forms.ValidationError("Choose another name. The role root has full access.")
        return name

    def clean_people(self) -> tuple[str, ...]:
        """Return the names of the people who get a console account.

        Raises `PermissionDenied` if there are names but this form may not create accounts, and
        `ValidationError` if a name can't be used for an account."""
        people: tuple[str, ...] = self.cleaned_data["people"]
        if people and not self.offers_accounts:
            raise PermissionDenied(
                "Only a console admin can create accounts here. The connection must use personal "
                "etcd users, and single sign-on must be off."
            )
        for name in people:
            if not Account.objects.filter(username=name).exists():
                Account().check_name(name)
        if len({as_typed(name).lower() for name in people}) < len(people):
            raise forms.ValidationError("Two of these names differ only in case.")
        return people

    def team(self) -> Team:
        values = self.cleaned_data
        permission = Permission(values["kind"], *bounds("prefix", values["key"]))
        users = tuple(dict.fromkeys(values["users"] + values["people"]))
        return Team(values["name"], permission, users, values["people"])


@allow(Role.ADMIN, "GET", "POST", writes=True, changes_users=True)
@with_error_pages
def team_access(request: WriteRequest) -> HttpResponse:
    """Show the form and, once it is filled in, the preview. POST applies the previewed steps."""
    form = TeamForm.previewed(request)
    context = users_context(request, "roles", "Give a team access") | {
        "form": form,
        "has_single_sign_on": bool(settings.OIDC_ISSUER),
        "is_enabled": auth.is_enabled(request.reader),
        "user_names": list(map(NamesField.as_input, auth.user_names(request.reader))),
    }
    if not form.is_valid():
        return render(request, "users/team.html", context, status=form.status)
    team = form.team()
    context |= _preview(request, team)
    if context["preview"].is_confirmed:
        return _apply(request, context | {"query": urlencode(form.confirmed_values())})
    if context["role_exists"]:
        context |= _other_holders_context(request, team)
    users = [*team.users, *(context.get("holders") or ())]
    context["accounts"] = accounts_using(request.cluster, users)
    return render(request, "users/team.html", context, status=context["preview"].status)


def _preview(request: ConsoleRequest, team: Team) -> dict[str, Any]:
    role: EtcdRole | None = auth.get_or_none(auth.role, request.reader, team.role)
    current_permissions = role.permissions if role else ()
    existing = {user.name: user for user in auth.users(request.reader, list(team.users))}
    passwords = {name: steps.generate_password() for name in team.users if name not in existing}
    plan = [] if role else [steps.create_role(request, team.role)]
    if not (role and role.has_exactly(team.permission)):
        plan += steps.set_permission(request, role or EtcdRole(team.role), team.permission)
    for name in team.users:
        if name in passwords:
            how = "with a generated password"
            plan.append(steps.create_user(request, name, passwords[name], how))
        if name in passwords or team.role not in existing[name].roles:
            plan.append(steps.grant_role(request, name, team.role))
    other_permissions = [
        permission for permission in current_permissions if permission != team.permission
    ]
    accounts = {account.username for account in Account.objects.filter(username__in=team.people)}
    new_accounts = [name for name in team.people if name not in accounts]
    console_role = Role.VIEWER if team.permission.kind == "read" else Role.EDITOR
    granted = _account_roles(request, team, console_role, role_exists=role is not None)
    digest = steps.digest(plan, current_permissions, new_accounts, granted)
    is_narrowed = bool(role and role.rights_lost_by(team.permission))
    return {
        "team": team,
        "other_roles": [
            (user.name, others)
            for user in existing.values()
            if (others := sorted(set(user.roles) - {team.role}))
        ],
        "disabled_accounts": Account.objects.filter(username__in=team.people, is_active=False),
        "new_accounts": new_accounts,
        "granted_accounts": granted,
        "asked_people": [
            name for name in team.people if name not in new_accounts or name not in passwords
        ],
        "console_role": console_role,
        "steps": plan,
        "passwords": passwords,
        "count": count_keys(request.reader, team.permission.span),
        "is_folder": team.permission.key.endswith(b"/"),
        "replaced": [other for other in other_permissions if other.span == team.permission.span],
        "other_permissions": [
            other for other in other_permissions if other.span != team.permission.span
        ],
        "role_exists": role is not None,
        "preview": Preview(request, digest, is_dangerous=is_narrowed),
    }


def _other_holders_context(request: ConsoleRequest, team: Team) -> dict[str, Any]:
    """Like `holders_context`, without the users that the form names."""
    context = holders_context(request, team.role)
    if context["holders"]:
        context["holders"] = [name for name in context["holders"] if name not in team.users]
    return context


def _account_roles(
    request: ConsoleRequest, team: Team, role: Role, *, role_exists: bool
) -> list[tuple[Account, Role]]:
    """Return the team's existing console accounts that lack `role` or `needs_own_user`, each with
    its future role. An account keeps a higher role.

    The team's accounts are:

    - the accounts named in `team.people`;
    - the accounts that got their console role from this form earlier, and whose etcd user has the
      team's etcd role. The form sets `needs_own_user` on such grants. Only these etcd users are
      read, so that confirming never waits for a scan of all users."""
    if not _manages_accounts(request):
        return []
    grants = request.cluster.grants
    names = list(team.people)
    if role_exists:
        earlier = grants.filter(needs_own_user=True, role__lt=role)
        users = auth.users(
            request.reader, list(earlier.values_list("account__username", flat=True))
        )
        names += [user.name for user in users if team.role in user.roles]
    accounts = Account.objects.filter(username__in=names, is_admin=False)
    complete = grants.filter(needs_own_user=True, role__gte=role)
    return [
        (account, max(role, account.granted_roles().get(request.cluster, role)))
        for account in accounts.exclude(pk__in=complete.values("account"))
    ]


def _apply(request: WriteRequest, context: dict[str, Any]) -> HttpResponse:
    """Apply the steps. The passwords of created users are shown even if a later step fails."""
    done: list[AuthStep] = []
    created: list[tuple[str, str]] = []
    context |= {"done": done, "created": created}
    for step in context["steps"]:
        if step.action == "create etcd user":
            # List the user first, because it may be created even if no response arrives.
            created.append((step.target, context["passwords"][step.target]))
        try:
            step.apply(request)
        except ClusterError as error:
            context |= {"failed": step}
            return form_again(request, "users/team_done.html", error, context)
        done.append(step)
    context["account_passwords"] = list(_give_accounts(request, context).items())
    return render(request, "users/team_done.html", context)


def _give_accounts(request: ConsoleRequest, context: dict[str, Any]) -> dict[str, str]:
    """Give each person an account with a role on the cluster. Return the new accounts' passwords.

    Only new accounts get saved etcd credentials, because an existing account with the same name
    may belong to another person."""
    cluster = request.cluster
    role = context["console_role"]
    passwords = {}
    for name in context["new_accounts"]:
        account = Account(username=name)
        passwords[name] = account.set_temporary_password()
        grant = ClusterGrant(account=account, cluster=cluster, role=role, needs_own_user=True)
        if name in context["passwords"]:
            credentials = PersonalCredentials(name, context["passwords"][name])
            grant.sign_in_encrypted = sealed(cluster, credentials)
        with as_console_admin(request):
            account.save()
            grant.save()
        note(request, "create account", name)
        note_roles(request, account, {}, {cluster: role})
    for account, role in context["granted_accounts"]:
        roles_before = account.granted_roles()
        with as_console_admin(request):
            ClusterGrant.objects.update_or_create(
                account=account, cluster=cluster, defaults={"role": role, "needs_own_user": True}
            )
        note_roles(request, account, roles_before, roles_before | {cluster: role})
    return passwords
