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
from console.domain.byte_text import show
from console.pages.users.forms import access_url, refusal, users_context
from console.pages.users.steps import AuthStep
from console.web.access import ConsoleRequest, WriteRequest
from console.web.confirmation import WRONG_NAME, is_confirmed
from console.web.errors import form_again
from console.web.forms import Form


@dataclass(frozen=True, slots=True)
class Kind:
    """The page texts that differ between users and roles."""

    noun: str
    created_hint: str

    @property
    def section(self) -> str:
        return f"{self.noun}s"

    def page(self, request: ConsoleRequest, name: str) -> str:
        return access_url(request.cluster, f"etcd_{self.noun}", name=name)


USER = Kind("user", "It has no role yet.")
ROLE = Kind("role", "It has no permissions yet.")


def create(
    request: WriteRequest, kind: Kind, form: Form, plan: Callable[[], AuthStep]
) -> HttpResponse:
    """Show the form for a new user or role. If it is valid, apply the step that `plan` returns."""
    template = f"users/new_{kind.noun}.html"
    context = users_context(request, kind.section, f"Create {kind.noun}") | {"form": form}
    if form.is_valid():
        step = plan()
        try:
            step.apply(request)
        except ClusterError as error:
            if not error.message.endswith("already exists"):
                return form_again(request, template, error, context)
            form.add_error("name", refusal(error))
        else:
            message = f"Created {kind.noun} {show(step.target.encode())}. {kind.created_hint}"
            messages.success(request, message)
            return redirect(kind.page(request, step.target))
    return render(request, template, context, status=form.status)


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
    shown = show(name.encode())
    error = ""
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
        "back": kind.page(request, name),
        **more,
    }
    template = f"users/delete_{kind.noun}.html"
    return render(request, template, context, status=422 if error else 200)
