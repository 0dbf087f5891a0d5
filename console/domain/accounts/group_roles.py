"""Maps a user's single sign-on groups to console roles.

    KEYDECK_OIDC_ROLES="platform=admin, shop=editor@prod"

gives members of `platform` the role admin on all clusters and of the console itself, and members
of `shop` the role editor on the cluster `prod`. The group `*` stands for all users. A name with a
comma is written in double quotes.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from console.domain.roles import Role

EVERYBODY = "*"
ROLES = {role.label: role for role in Role}
RULE = re.compile(r'\s*"[^"]*"[^,]*|[^,]+')
"""Matches the text up to the next comma that isn't in a quoted name."""
GROUP = re.compile(r'"(?P<quoted>[^"]+)"|[^"].*', re.DOTALL)


@dataclass(frozen=True, slots=True)
class GroupRole:
    """A rule that gives a role to a group. `cluster` is a slug, or empty for all clusters."""

    group: str
    role: Role
    cluster: str = ""

    def applies_to(self, groups: Iterable[str]) -> bool:
        return self.group == EVERYBODY or self.group in groups


@dataclass(frozen=True, slots=True)
class Access:
    """The console roles of one person. `is_admin` makes them admin of the console and of all
    clusters."""

    is_admin: bool
    everywhere: Role | None
    clusters: dict[str, Role]

    def role_on(self, cluster: str) -> Role | None:
        roles = [role for role in (self.everywhere, self.clusters.get(cluster)) if role]
        return max(roles, default=None)

    @property
    def has_any_role(self) -> bool:
        return self.is_admin or bool(self.everywhere or self.clusters)


def parse_roles(text: str) -> list[GroupRole]:
    """Parse the value of KEYDECK_OIDC_ROLES. Raises ValueError if it is invalid."""
    rules = []
    for part in filter(None, (part.strip() for part in RULE.findall(text))):
        group, separator, granted = part.rpartition("=")
        role, at_sign, cluster = granted.strip().partition("@")
        name = GROUP.fullmatch(group.strip())
        if not separator or not name or role not in ROLES or (at_sign and not cluster):
            known = ", ".join(ROLES)
            raise ValueError(
                f"invalid rule {part!r}; expected GROUP=ROLE or GROUP=ROLE@CLUSTER, "
                f"where ROLE is one of {known}. Put a GROUP with commas in double quotes"
            )
        rules.append(GroupRole(name["quoted"] or name[0], ROLES[role], cluster.strip()))
    return rules


def needs_groups(rules: Sequence[GroupRole]) -> bool:
    """Whether a user's groups can affect their roles."""
    return any(rule.group != EVERYBODY for rule in rules)


def access_of(rules: Sequence[GroupRole], groups: Iterable[str]) -> Access:
    """Return the highest console roles that `rules` give to a user in the single sign-on
    `groups`."""
    groups = set(groups)
    clusters: dict[str, Role] = {}
    everywhere: Role | None = None
    for rule in rules:
        if not rule.applies_to(groups):
            continue
        if rule.cluster:
            clusters[rule.cluster] = max(rule.role, clusters.get(rule.cluster, rule.role))
        else:
            everywhere = max(rule.role, everywhere or rule.role)
    return Access(everywhere is Role.ADMIN, everywhere, clusters)
