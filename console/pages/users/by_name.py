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
from console.pages.users.forms import (
    access_url,
    is_protected,
    refusal,
    root_is_needed,
    users_context,
)
from console.pages.users.steps import AuthStep
from console.web.access import ConsoleRequest, WriteRequest
from console.web.confirmation import confirmation_error
from console.web.errors import AlreadyDone, form_again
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
        """Return the URL of the page of the user or role `name`."""
        return access_url(request.cluster, f"etcd_{self.noun}", name=name)

    def already_deleted(self, request: ConsoleRequest, name: str) -> AlreadyDone:
        notice = f"The {self.noun} {show(name.encode())} doesn't exist."
        return AlreadyDone(notice, access_url(request.cluster, self.section))


USER = Kind("user", "It has no role yet.")
ROLE = Kind("role", "It has no permissions yet.")


def create(
    request: WriteRequest, kind: Kind, form: Form, plan: Callable[[], AuthStep]
) -> HttpResponse:
    """Show the form for a new user or role. If the form is valid, create the user or role.

    `plan` is called after validation, and returns the change to send to the cluster."""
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
    extra_context: Callable[[], dict[str, Any]],
) -> HttpResponse:
    """Ask for confirmation, and then call `carry_out` to delete the user or role `name`.

    `command` (the equivalent etcdctl command) and `detail` go into the audit log. `extra_context`
    is called only for the confirmation page, and adds to its template context."""
    if is_protected(request, name):
        return root_is_needed(request, kind.page(request, name))
    display_name = show(name.encode())
    error = confirmation_error(request)
    if request.method == "POST" and not error:
        with recorded(request, f"delete etcd {kind.noun}", name, command=command) as row:
            row.detail = detail
            carry_out()
        messages.success(request, f"Deleted {kind.noun} {display_name}.")
        return redirect(kind.section, request.cluster.slug)
    context = users_context(
        request, kind.section, f"Delete {kind.noun}", display_name, "Delete"
    ) | {
        "confirm_error": error,
        "back": kind.page(request, name),
        **extra_context(),
    }
    template = f"users/delete_{kind.noun}.html"
    return render(request, template, context, status=422 if error else 200)
