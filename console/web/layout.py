"""Data for the layout of every page: sidebar, breadcrumbs, cluster switcher, theme."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from django.conf import settings
from django.http import HttpRequest
from django.urls import reverse

from console.domain.roles import Role
from console.models import Account, Alert, Cluster
from console.web.help import guide_of, help_of
from console.web.redirects import reload_path
from console.web.visibility import sees_all_results, visible_moves

THEMES = ("system", "light", "dark")
THEME_COOKIE = "keydeck_theme"


CLUSTER_PAGES = (
    (
        "Cluster",
        (
            ("overview", "Overview", "o"),
            ("access", "Access", "s"),
            ("snapshots", "Backups", "b"),
            ("maintenance", "Maintenance", "m"),
        ),
    ),
    (
        "Data",
        (
            ("keys", "Keys", "k"),
            ("history", "History", "h"),
            ("watch", "Watch", "w"),
            ("leases", "Leases", "l"),
            ("jobs", "Jobs", "j"),
        ),
    ),
)
"""The sidebar's groups of pages. Each page is (URL name, label, keyboard shortcut after `g`)."""
CONSOLE_PAGES = (
    ("clusters", "Clusters", "c"),
    ("alerts", "Alerts", "n"),
    ("audit", "Audit log", "a"),
)
SECTIONS = {
    route: (group, label)
    for group, entries in (*CLUSTER_PAGES, ("Console", CONSOLE_PAGES))
    for route, label, _ in entries
} | {"accounts": ("Console", "Accounts")}  # in the account menu

ABOUT_ALL_CLUSTERS = {"clusters", "new_cluster"}
"""The pages that don't belong to one particular cluster."""

REQUIRED_ROLES = {"snapshots": Role.OPERATOR, "maintenance": Role.OPERATOR, "jobs": Role.EDITOR}
"""The minimum role for sidebar entries that viewers don't see."""


@dataclass(frozen=True, slots=True)
class MenuEntry:
    """A link in the sidebar. `name` is its URL name, and `key` its keyboard shortcut after `g`."""

    name: str
    label: str
    url: str
    key: str = ""


@dataclass(frozen=True, slots=True)
class Group:
    label: str
    entries: tuple[MenuEntry, ...]


def context(request: HttpRequest) -> dict[str, Any]:
    """Add the data of the page layout to every template (a Django context processor)."""
    theme = request.COOKIES.get(THEME_COOKIE, "system")
    match = request.resolver_match
    page: dict[str, Any] = {
        "theme": theme if theme in THEMES else "system",
        "help": help_of(match.url_name or "", match.func.__module__) if match else (),
        "guide_url": guide_of(match.url_name or "", match.func.__module__) if match else "",
        "sso_name": settings.OIDC_NAME if settings.OIDC_ISSUER else "",
        "is_dialog": request.headers.get("HX-Target") == "dialog",
        "reload_path": reload_path(request) if request.method == "POST" else "",
    }
    if "HX-Request" in request.headers or "X-Refresh" in request.headers:
        # Rendering a message deletes it, and a script keeps only a part of the page.
        page["messages"] = ()
    account = getattr(request, "user", None)
    if not isinstance(account, Account):
        return page
    clusters = account.clusters()
    cluster = getattr(request, "cluster", None)
    if cluster is None and not (match and match.url_name in ABOUT_ALL_CLUSTERS):
        cluster = remembered(request, clusters)
    role = getattr(request, "role", None)
    if not role:
        role = account.role_on(cluster) if cluster else None
    return page | {
        "clusters": clusters,
        "cluster": cluster,
        "role": role,
        **editing(cluster, role),
        "is_admin": account.is_admin,
        "sidebar": sidebar(account, cluster, role),
        "moves": visible_moves(cluster, account) if cluster else (),  # read once, if it is used
        "firing_count": Alert.objects.visible_to(account).firing().count,
        "cluster_crumbs": [name for _, pages in CLUSTER_PAGES for name, _, _ in pages],
    }


def page_context(section: str, title: str = "", *crumbs: str) -> dict[str, Any]:
    """Return the template context with a page's title, breadcrumbs and active sidebar entry
    (`section`). Without a `title`, the page is the section's main page."""
    _, label = SECTIONS[section]
    trail: list[tuple[str, str | None]] = [(label, section if title else None)]
    trail += [(crumb, None) for crumb in crumbs or [title] if crumb]
    return {"title": title or label, "section": section, "crumbs": trail}


def editing(cluster: Cluster | None, role: Role | None) -> dict[str, Any]:
    """Return the template context that says whether the account may edit keys, and if not, why. It
    considers the console `role` and read-only connections, but not etcd's permissions."""
    why = ""
    if cluster is None or role is None or role < Role.EDITOR:
        why = "Requires the editor role"
    if cluster is not None and cluster.is_read_only:
        why = "The connection is read-only"
    return {"may_edit": not why, "why_not_edit": why}


def remembered(request: HttpRequest, clusters: list[Cluster]) -> Cluster | None:
    """The cluster that this session viewed last, or else the first one."""
    slug = request.session.get("cluster")
    for cluster in clusters:
        if cluster.slug == slug:
            return cluster
    return clusters[0] if clusters else None


def sidebar(account: Account, cluster: Cluster | None, role: Role | None) -> list[Group]:
    groups = []
    if cluster:
        for heading, pages in CLUSTER_PAGES:
            entries = tuple(
                MenuEntry(route, label, reverse(route, args=[cluster.slug]), key)
                for route, label, key in pages
                if role is not None and role >= REQUIRED_ROLES.get(route, Role.VIEWER)
                if route != "snapshots" or sees_all_results(cluster, account)
            )
            groups.append(Group(heading, entries))
    console = [
        MenuEntry(route, label, reverse(route), key)
        for route, label, key in CONSOLE_PAGES
        if account.is_admin or route != "audit"
    ]
    return [*groups, Group("Console", tuple(console))]
