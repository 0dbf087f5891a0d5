"""The create and delete pages, which are the same for users and roles."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from django.contrib import messages
from django.http import HttpResponse
from django.shortcuts import redirect, render

from console.audit_log import recorded
from console.cluster_api import ClusterError
from console.commands.users import PASSWORD
from console.domain.byte_text import show
from console.pages.users.forms import access_url, ctl, new_name, refusal, users_context
from console.web.access import ConsoleRequest
from console.web.confirmation import WRONG_NAME, is_confirmed
from console.web.errors import form_again


@dataclass(frozen=True, slots=True)
class Kind:
    """The page texts that differ between users and roles."""

    noun: str
    empty: str

    @property
    def section(self) -> str:
        return f"{self.noun}s"

    def page(self, request: ConsoleRequest, name: str) -> str:
        return access_url(request.cluster, f"etcd_{self.noun}", name=name)


USER = Kind("user", "It has no role yet.")
ROLE = Kind("role", "It has no permissions yet.")

Plan = Callable[[str, dict[str, str]], tuple[str, Callable[[], None]]]
"""The type of a callback that prepares the creation of a user or role. It adds any validation
errors to the form, and returns the equivalent etcdctl command and a function that does it."""


def create(
    request: ConsoleRequest, kind: Kind, plan: Plan, more: dict[str, Any] | None = None
) -> HttpResponse:
    """Show the form for a new user or role, or create it on POST."""
    title, template = f"Create {kind.noun}", f"users/new_{kind.noun}.html"
    context = users_context(request, kind.section, title) | {
        "errors": {},
        "name_text": request.POST.get("name", request.GET.get("name", "")),
        "command": ctl(request).line(
            f"{kind.noun} add", "NAME", body=PASSWORD if kind is USER else None
        ),
        **(more or {}),
    }
    if request.method != "POST":
        return render(request, template, context)
    errors: dict[str, str] = {}
    name = new_name(context["name_text"], errors)
    command, add = plan(name, errors)
    if not errors:
        try:
            with recorded(request, f"create etcd {kind.noun}", name, command=command):
                add()
        except ClusterError as error:
            if not error.message.endswith("already exists"):
                return form_again(request, template, error, context)
            errors["name"] = refusal(error)
        else:
            message = f"Created {kind.noun} {show(name.encode())}. {kind.empty}"
            messages.success(request, message)
            return redirect(kind.page(request, name))
    return render(request, template, context | {"errors": errors}, status=422)


def delete(
    request: ConsoleRequest,
    kind: Kind,
    name: str,
    *,
    command: str,
    detail: str,
    carry_out: Callable[[], None],
    more: dict[str, Any],
) -> HttpResponse:
    """Ask for confirmation, then delete a user or role. `detail` goes into the audit log."""
    shown, error = show(name.encode()), ""
    if request.method == "POST":
        if is_confirmed(request):
            with recorded(request, f"delete etcd {kind.noun}", name, command=command) as row:
                row.detail = detail
                carry_out()
            messages.success(request, f"Deleted {kind.noun} {shown}.")
            return redirect(kind.section, request.cluster.slug)
        error = WRONG_NAME
    context = users_context(request, kind.section, f"Delete {kind.noun}", shown, "Delete") | {
        "confirm_error": error,
        "command": command,
        "back": kind.page(request, name),
        **more,
    }
    template = f"users/delete_{kind.noun}.html"
    return render(request, template, context, status=422 if error else 200)
