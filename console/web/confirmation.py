"""Makes the user type a production cluster's name to confirm a destructive action."""

from __future__ import annotations

from django import forms

from console.web.access import ConsoleRequest
from console.web.forms import Form

WRONG_NAME = "The name doesn't match the cluster's name. Nothing was changed."


class _TypedName(Form):
    confirm = forms.CharField()


def is_confirmed(request: ConsoleRequest) -> bool:
    """Whether a destructive action is confirmed. On a production cluster, the user must have typed
    its name."""
    cluster = request.cluster
    form = _TypedName.posted(request)
    is_typed = form.is_valid() and form.cleaned_data["confirm"] == cluster.name
    return is_typed or not cluster.is_production
