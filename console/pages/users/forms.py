"""Forms, template context and error pages that the user and role pages share."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import wraps
from typing import Any

from django import forms
from django.http import HttpResponse
from django.shortcuts import render

from console.audit_log import etcdctl_for
from console.cluster_api import ClusterError, Denied, auth
from console.cluster_api.identity import connection_user
from console.domain.byte_text import describe_range, show
from console.domain.roles import Role
from console.domain.users.directory import ROOT, Permission, principals_with_access
from console.domain.users.shapes import SHAPES, bounds
from console.equivalents.etcdctl import Etcdctl
from console.models import Cluster
from console.monitoring.sampler import sampler
from console.pages.users.scan import scan_of
from console.web.access import ConsoleRequest
from console.web.confirmation import confirmation_error
from console.web.errors import plain, sentence
from console.web.forms import CodeInput, Form, KeyField, ParsedField
from console.web.key_urls import InvalidInput, bytes_of, page_url
from console.web.layout import page_context
from kvserver.client.key_ranges import KeyRange

NAME_BYTES_MAX = 200
PASSWORD_BYTES_MAX = 72  # the limit of bcrypt (spec/auth.md §1)
NEW_PASSWORD = forms.PasswordInput({"autocomplete": "new-password"})
TABS = {
    "users": "Users",
    "roles": "Roles",
    "permissions": "Check access",
    "own_access": "My access",
}
"""The tabs of the Access page, by URL name."""


def users_context(
    request: ConsoleRequest, tab: str, title: str = "", *crumbs: str
) -> dict[str, Any]:
    """Return the template context for `tab`, which is a key of `TABS`.

    Pass a `title` for a page below the tab. The context also says whether the account may list and
    change users and roles."""
    cluster = request.cluster
    is_admin = request.role >= Role.ADMIN
    reason = "The connection is read-only" if cluster.is_read_only else "Requires the admin role"
    return {
        **page_context("access", title or TABS[tab], *crumbs),
        "tab": tab,
        "tabs": TABS,
        "may_change": is_admin and not cluster.is_read_only,
        "may_list_users": request.role >= Role.OPERATOR,
        "why_not": reason,
        "current_user": connection_user(cluster),
    }


def with_error_pages(view: Callable[..., HttpResponse]) -> Callable[..., HttpResponse]:
    """Decorate a view to show an error page if a user or role is missing or may not be read."""

    @wraps(view)
    def wrapper(request: ConsoleRequest) -> HttpResponse:
        try:
            sampler.check_leader(request.cluster)
            return view(request)
        except Denied as error:
            return refused(request, error)
        except ClusterError as error:
            if not auth.is_absent(error):
                raise
            noun = "role" if "role" in error.message else "user"
            text = f"The cluster has no {noun} with this name. It may have been deleted."
            back = page_url(request.cluster, f"{noun}s")
            return plain(request, f"{noun.capitalize()} not found", text, 404, back=back)

    return wrapper


def refused(request: ConsoleRequest, error: Denied) -> HttpResponse:
    """Render the error page for a user without etcd's root role, with links to pages they can
    use."""
    route = str(request.resolver_match and request.resolver_match.url_name)
    context = users_context(request, route if route in TABS else "users") | {"denied": error}
    return render(request, "users/refused.html", context, status=403)


def name_of(request: ConsoleRequest, field: str = "name") -> str:
    """Return the user or role name in the URL. Raises `InvalidInput` if it is missing or
    invalid."""
    name = text_of(request.GET.get(field, ""))
    if not name:
        raise InvalidInput("the user or role name is missing")
    return name


def text_of(field: str) -> str:
    """Decode a user or role name from its escaped form. Raises `InvalidInput` if it isn't UTF-8."""
    try:
        return bytes_of(field).decode()
    except UnicodeDecodeError:
        raise InvalidInput("the name is not valid UTF-8") from None


class NameField(ParsedField):
    """The name of a user or role, which may already exist."""

    empty = ""

    def parse(self, text: str) -> str:
        """Decode an escaped name. Raises `InvalidInput` if it is invalid or too long."""
        name = text_of(text)
        if len(name.encode()) > NAME_BYTES_MAX:
            raise InvalidInput(f"a name can have at most {NAME_BYTES_MAX} bytes")
        return name


class NewNameField(NameField):
    """The name of a new user or role. etcd allows white space around a name, but it is invisible
    and usually comes from pasting."""

    def parse(self, text: str) -> str:
        name = super().parse(text)
        if name != name.strip():
            raise InvalidInput("a name can't begin or end with white space")
        return name


class SearchForm(Form):
    """Filters a list of users or roles. Any text is valid."""

    q = forms.Field(required=False, widget=CodeInput({"type": "search", "data-hotkey": "/"}))

    @property
    def text(self) -> str:
        return str(self["q"].value() or "").strip()

    def matching(self, names: list[str]) -> list[str]:
        return [name for name in names if self.text.lower() in show(name.encode()).lower()]


class PasswordForm(Form):
    """A new password, typed twice. If `needs_password` returns False, the password is ""."""

    password = forms.CharField(
        required=False,
        strip=False,
        widget=NEW_PASSWORD,
        help_text="At most 72 bytes. etcd doesn't check its strength.",
    )
    again = forms.CharField(
        label="Confirm password", required=False, strip=False, widget=NEW_PASSWORD
    )

    def needs_password(self) -> bool:
        return True

    def clean(self) -> None:
        password = self.cleaned_data.get("password", "")
        if not self.needs_password():
            self.cleaned_data["password"] = ""
        elif not password:
            self.add_error("password", "Enter a password.")
        elif len(password.encode()) > PASSWORD_BYTES_MAX:
            self.add_error(
                "password",
                f"The password is too long. At most {PASSWORD_BYTES_MAX} bytes are allowed.",
            )
        elif password != self.cleaned_data.get("again"):
            self.add_error("again", "The passwords don't match.")


class _DigestForm(Form):
    digest = forms.CharField()


@dataclass(frozen=True, slots=True)
class Preview:
    """The state of a confirmation whose preview has the hash `digest`. A POST with another hash is
    stale. On a production cluster, a dangerous change also needs the cluster's name."""

    request: ConsoleRequest
    digest: str
    is_dangerous: bool

    @property
    def is_stale(self) -> bool:
        form = _DigestForm.posted(self.request)
        return form.is_bound and form["digest"].value() != self.digest

    @property
    def name_error(self) -> str:
        return confirmation_error(self.request) if self.is_dangerous and not self.is_stale else ""

    @property
    def status(self) -> int:
        return 409 if self.is_stale else 422 if self.name_error else 200

    @property
    def is_confirmed(self) -> bool:
        return self.request.method == "POST" and self.status == 200


class RangeForm(Form):
    """A range of keys. After validation, `bounds` holds etcd's pair (key, range_end)."""

    shape = forms.ChoiceField(label="Range", choices=SHAPES)
    key = KeyField(required=False)
    end = KeyField(label="Up to, not included", required=False)
    bounds = (b"", b"")

    @property
    def span(self) -> KeyRange:
        return KeyRange.of(*self.bounds)

    def clean(self) -> None:
        values = self.cleaned_data
        if values.get("shape") != "range":  # `end` is hidden, so ignore its errors
            self.errors.pop("end", None)
        if not self.errors.keys() & {"shape", "key", "end"}:
            try:
                self.bounds = bounds(values["shape"], values["key"], values.get("end", b""))
            except ValueError as error:
                is_about_end = values["shape"] == "range" and values["key"]
                self.add_error("end" if is_about_end else "key", sentence(error))


def refusal(error: ClusterError) -> str:
    """The server's error message, as a sentence."""
    text = error.message.removeprefix("etcdserver: ")
    return f"The cluster rejected the request: {text}."


def is_protected(request: ConsoleRequest, *names: str) -> bool:
    """Whether all these users and roles are root, and authentication is on. etcd then refuses to
    delete them, or to take the role from the user (spec/auth.md §3)."""
    return set(names) == {ROOT} and auth.is_enabled(request.reader)


def root_is_needed(request: ConsoleRequest, back: str) -> HttpResponse:
    text = (
        "While authentication is on, the user root and the role root can't be deleted, and the "
        "user must keep the role. If root's password has leaked, set a new one."
    )
    return plain(request, "The cluster needs root", text, 409, back=back)


def ctl(request: ConsoleRequest) -> Etcdctl:
    """Return the builder of etcdctl command lines for the request's cluster."""
    return etcdctl_for(request.cluster)


def bounds_text(permission: Permission) -> str:
    return describe_range(permission.span)


def range_access_context(request: ConsoleRequest, span: KeyRange) -> dict[str, Any]:
    """Return the template context with the users and roles that can access any key in `span`."""
    scan = scan_of(request)
    is_enabled = auth.is_enabled(request.reader)
    context: dict[str, Any] = {"span": span, "scan": scan, "is_enabled": is_enabled}
    if scan.directory:
        users, roles = principals_with_access(scan.directory, span)
        context |= {"touch_users": users, "touch_roles": roles}
    return context


def access_url(cluster: Cluster, view: str, **names: str | bytes) -> str:
    """Return the URL of a page, with escaped user or role names as its query parameters."""
    escaped_names = {}
    for parameter, name in names.items():
        escaped_names[parameter] = show(name.encode() if isinstance(name, str) else name)
    return page_url(cluster, view, **escaped_names)
