"""Checks for every request that the account may use the view.

Each view declares who may use it with `@allow(...)`. `AccessMiddleware` refuses views that don't. A
view of a cluster gets `request.cluster`, `request.role` and `request.reader`. It also gets
`request.writer` if it declares `writes=True`, the method isn't GET and the connection isn't
read-only."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from functools import wraps
from typing import Any
from urllib.parse import urlencode

from django.contrib.auth.views import redirect_to_login
from django.core.exceptions import PermissionDenied
from django.http import Http404, HttpRequest, HttpResponse
from django.http.response import HttpResponseBase
from django.shortcuts import redirect
from django.urls import reverse
from django_htmx.middleware import HtmxDetails

from console.cluster_api import Reader, Writer
from console.cluster_api.personal_credentials import recall
from console.domain.roles import Role
from console.models import Account, Cluster


class Who(Enum):
    """The access levels of views that don't belong to a cluster."""

    ANYONE = "anyone"
    SIGNED_IN = "signed in"
    CONSOLE_ADMIN = "console admin"


@dataclass(frozen=True, slots=True)
class Rule:
    """Who may open a view. `writes` means that a POST to the view changes the cluster."""

    who: Who | Role
    methods: tuple[str, ...] = ("GET", "HEAD")
    writes: bool = False
    before_password_change: bool = False
    before_etcd_sign_in: bool = False


class ReadOnly(PermissionDenied):
    """Raised for an attempt to write through a cluster connection that is marked read-only."""


class ConsoleRequest(HttpRequest):
    """The type of an HTTP request to a cluster's page. It declares the attributes that `@allow`
    adds."""

    cluster: Cluster
    role: Role
    reader: Reader
    user: Account
    htmx: HtmxDetails


class WriteRequest(ConsoleRequest):
    """The type of an HTTP request to a view that may change the cluster. `writer` isn't set for
    GET."""

    writer: Writer


View = Callable[..., HttpResponseBase]


def allow(
    who: Who | Role,
    *methods: str,
    writes: bool = False,
    before_password_change: bool = False,
    before_etcd_sign_in: bool = False,
) -> Callable[[View], View]:
    """Return a decorator that enforces who may open a view. By default only GET is allowed."""
    verbs = tuple(dict.fromkeys(v for m in methods or ("GET",) for v in _with_head(m)))
    rule = Rule(who, verbs, writes, before_password_change, before_etcd_sign_in)

    def decorate(view: View) -> View:
        @wraps(view)
        def guarded(request: HttpRequest, *args: Any, **kwargs: Any) -> HttpResponseBase:
            if request.method not in rule.methods:
                response = HttpResponse(status=405)
                response["Allow"] = ", ".join(rule.methods)
                return response
            refusal = admit(request, rule, kwargs)
            return refusal or view(request, *args, **kwargs)

        guarded.access_rule = rule  # type: ignore[attr-defined]
        return guarded

    return decorate


def _with_head(method: str) -> tuple[str, ...]:
    return ("GET", "HEAD") if method == "GET" else (method,)


def admit(request: HttpRequest, rule: Rule, kwargs: dict[str, Any]) -> HttpResponse | None:
    """Check a request against a view's access rule. If access is allowed, add the account's and
    cluster's attributes to the request and return None. Otherwise return a redirect or raise."""
    if rule.who is Who.ANYONE:
        return None
    account = request.user
    if not account.is_authenticated:
        if request.headers.get("HX-Request"):
            # htmx would insert the login page into the current page.
            return HttpResponse(status=401, headers={"HX-Refresh": "true"})
        return redirect_to_login(request.get_full_path())
    if account.must_change_password and not rule.before_password_change:
        return redirect("password")
    if rule.who is Who.CONSOLE_ADMIN and not account.is_admin:
        raise PermissionDenied("This page is for admins of the console.")
    if isinstance(rule.who, Role):
        return enter_cluster(request, account, rule, kwargs.pop("cluster"))
    return None


def enter_cluster(
    request: HttpRequest, account: Account, rule: Rule, slug: str
) -> HttpResponse | None:
    """Find the cluster `slug` and check the account's role on it against `rule`. A cluster that the
    account may not see is treated as missing."""
    assert isinstance(rule.who, Role)
    cluster = Cluster.objects.filter(slug=slug).first()
    role = account.role_on(cluster) if cluster else None
    if cluster is None or role is None:
        raise Http404("There is no such cluster, or you have no role on it.")
    request.cluster, request.role = cluster, role  # type: ignore[attr-defined]
    request.reader = Reader(cluster)  # type: ignore[attr-defined]
    if request.session.get("cluster") != slug:
        request.session["cluster"] = slug
    if role < rule.who:
        raise PermissionDenied(
            f"This needs the role {rule.who.label} on {cluster.name}; yours is {role.label}."
        )
    if rule.writes and request.method not in {"GET", "HEAD"}:
        if cluster.is_read_only:
            raise ReadOnly(f"The connection {cluster.name} is read-only.")
        request.writer = Writer(cluster)  # type: ignore[attr-defined]
    if cluster.asks_sign_in:
        cluster.credentials = recall(request.session, cluster)
        if cluster.credentials is None and not rule.before_etcd_sign_in:
            return to_etcd_sign_in(request, slug)
    return None


def to_etcd_sign_in(request: HttpRequest, slug: str) -> HttpResponse:
    """Redirect to the page on which a person enters their etcd credentials."""
    after = request.get_full_path() if request.method in {"GET", "HEAD"} else ""
    address = reverse("etcd_sign_in", args=[slug])
    if request.headers.get("HX-Request"):
        return HttpResponse(status=401, headers={"HX-Redirect": address})
    return redirect(f"{address}?{urlencode({'next': after})}" if after else address)
