"""Confirmation of destructive actions."""

from __future__ import annotations

from console.web.access import ConsoleRequest

WRONG_NAME = "This is not the cluster's name: nothing was done."


def is_confirmed(request: ConsoleRequest) -> bool:
    """On a production connection, the user has to type its name."""
    cluster = request.cluster
    return not cluster.is_production or request.POST.get("confirm", "").strip() == cluster.name
