"""Lists locks and elections with their holders and waiters."""

from __future__ import annotations

from typing import Any

from django.http import HttpResponse
from django.shortcuts import render

from console.audit_log import etcdctl_for
from console.cluster_api import ClusterError
from console.cluster_api.locks import TooManyLeases, locks_of
from console.domain.roles import Role
from console.monitoring.authors import changes_of
from console.web.access import ConsoleRequest, allow
from console.web.errors import cluster_error, plain
from console.web.key_urls import BadAddress, bytes_of
from console.web.layout import page_context


@allow(Role.VIEWER, own_ranges=True)
def locks(request: ConsoleRequest) -> HttpResponse:
    page: dict[str, Any] = {
        **page_context("leases", "Locks and elections"),
        "command": etcdctl_for(request.cluster).line("lease list"),
        "prefix": request.GET.get("prefix", ""),
    }
    try:
        held_locks = locks_of(request.reader, bytes_of(page["prefix"]))
    except BadAddress as error:
        return plain(request, "Invalid prefix", str(error), 400)
    except TooManyLeases:
        return render(request, "leases/locks.html", page | {"needs_prefix": True})
    except ClusterError as error:
        return cluster_error(request, error, "Reading the locks", **page)
    revisions = [
        contender.created_revision
        for lock in held_locks
        for contender in (lock.holder, *lock.waiting)
    ]
    context = {"locks": held_locks, "changes": changes_of(request.cluster, revisions)}
    return render(request, "leases/locks.html", page | context)
