"""Confirmation of destructive actions."""

from __future__ import annotations

from console.web.access import ConsoleRequest

WRONG_NAME = "The name doesn't match the cluster's name. Nothing was changed."


def is_confirmed(request: ConsoleRequest) -> bool:
    """Whether a destructive action is confirmed. On a production cluster, the user must have typed
    its name."""
    cluster = request.cluster
    return not cluster.is_production or request.POST.get("confirm", "").strip() == cluster.name
