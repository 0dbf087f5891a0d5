"""Template tags and filters for etcd users, roles and the key ranges of permissions."""

from __future__ import annotations

from django import template

from console.domain.byte_text import show
from console.domain.users.directory import EtcdRole, Permission
from console.domain.users.lint import unusual_range
from console.domain.users.shapes import shape_fields
from console.models import Cluster
from console.pages.users.affected_accounts import accounts_using
from console.pages.users.forms import access_url
from console.templatetags.console import unix_time
from kvserver.admin.last_use import LastUse
from kvserver.client.key_ranges import KeyRange

register = template.Library()
register.simple_tag(access_url)
register.filter(accounts_using)


@register.filter
def name(text: str) -> str:
    """Format a user or role name with escapes for invisible characters. The result is not HTML."""
    return show(text.encode())


@register.filter
def last_use_text(use: LastUse) -> str:
    """A time in the user's zone, "not seen since" a time, or "unknown"."""
    return use.describe(lambda second: unix_time(second).replace(" ", "\N{NO-BREAK SPACE}"))


@register.filter
def range_warning(permission: Permission) -> str:
    """Return a warning if a permission's key range is probably a mistake, else ""."""
    warning = unusual_range(permission)
    if warning is None:
        return ""
    _rule, _level, description, _remedy = warning
    return description


@register.simple_tag
def span_url(cluster: Cluster, view: str, span: KeyRange) -> str:
    """Return the URL of a view with the range as query parameters."""
    return access_url(cluster, view, **shape_fields(span))


@register.simple_tag
def widen_url(cluster: Cluster, role: EtcdRole, right: str, span: KeyRange) -> str:
    """The page that gives a role the right `right` on a range, in addition to its other rights."""
    kind = role.kind_adding(right, span)
    return access_url(cluster, "grant_permission", name=role.name, kind=kind, **shape_fields(span))


@register.simple_tag
def revoke_url(cluster: Cluster, role: str, permission: Permission) -> str:
    """The page that revokes a permission of a role."""
    return access_url(
        cluster,
        "revoke_permission",
        name=role,
        key=permission.key,
        range_end=permission.range_end,
    )
