"""Makes the user type a production cluster's name to confirm a destructive action."""

from __future__ import annotations

from django import forms
from django.http import HttpRequest

from console.domain.names import as_typed
from console.models import Cluster
from console.web.access import ConsoleRequest
from console.web.forms import Form

WRONG_NAME = "The name doesn't match the cluster's name. Nothing was changed."


class _TypedName(Form):
    confirm = forms.CharField()


def typed_name(request: HttpRequest) -> str:
    """Return the name that was posted as the confirmation, or ""."""
    form = _TypedName.posted(request)
    return form.cleaned_data["confirm"] if form.is_valid() else ""


def is_confirmed(request: ConsoleRequest) -> bool:
    """Whether a destructive action on the request's cluster is confirmed."""
    return is_confirmed_for(request, request.cluster)


def is_confirmed_for(request: HttpRequest, cluster: Cluster) -> bool:
    """Whether a destructive action is confirmed. On a production cluster, the user must have typed
    its name."""
    return not cluster.is_production or as_typed(typed_name(request)) == as_typed(cluster.name)


def confirmation_error(request: ConsoleRequest) -> str:
    """Return the error for a POST that lacks the production cluster's name, otherwise ""."""
    return WRONG_NAME if request.method == "POST" and not is_confirmed(request) else ""
