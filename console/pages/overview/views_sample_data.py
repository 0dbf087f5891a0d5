"""Views that load and remove the sample data: example keys with which a new user can try the
console.

The console stores the IDs of the sample's leases in `GettingStarted`. It uses them to know that the
sample is loaded, and to revoke the leases when the sample is removed."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from django.contrib import messages
from django.http import HttpResponse
from django.shortcuts import redirect, render

from console.audit_log import Outcome, etcdctl_for, recorded
from console.cluster_api import ClusterError, OutcomeUnknown, Writer
from console.domain import sample_data as sample
from console.domain.roles import Role
from console.models import GettingStarted
from console.web.access import WriteRequest, allow
from console.web.errors import attempt
from console.web.key_urls import list_url
from console.web.layout import page_context
from kvserver.client.key_ranges import prefix_range

PREFIX_TEXT = sample.PREFIX.decode()


@allow(Role.EDITOR, "GET", "POST", writes=True)
def sample_data(request: WriteRequest) -> HttpResponse:
    """Describe the sample data. On POST, load it, unless keys with its prefix already exist."""
    page: dict[str, Any] = page_context("overview", "Sample data")
    keys_url = list_url(request.cluster, sample.PREFIX)
    with attempt("Loading the sample data", **page):
        is_taken = request.reader.count(prefix_range(sample.PREFIX)) > 0
        is_loaded = bool(GettingStarted.of(request.cluster).sample_leases)
        if request.method == "POST" and not is_taken:
            if _load(request):
                messages.success(request, "Sample data loaded. You can remove it on Overview.")
                return redirect(keys_url)
            is_taken = True
            is_loaded = False
    page |= {
        "prefix": PREFIX_TEXT,
        "keys_url": keys_url,
        "is_taken": is_taken,
        "is_loaded": is_loaded,
    }
    status = 409 if request.method == "POST" else 200
    return render(request, "overview/sample_data.html", page, status=status)


def _load(request: WriteRequest) -> bool:
    """Write the sample data. Returns False if another client has used the prefix meanwhile."""
    writer = request.writer
    with recorded(request, "load sample data", PREFIX_TEXT) as row:
        leases = [writer.grant_lease(seconds).id for seconds in sample.LEASE_SECONDS]
        txn = sample.creation(leases)
        row.command = etcdctl_for(request.cluster).txn(txn)
        try:
            created = writer.txn(txn)
        except OutcomeUnknown:
            _save_lease_ids(request, leases)
            raise
        except ClusterError:
            # Use a separate writer, so that the cleanup doesn't affect the audited outcome.
            with suppress(ClusterError):
                _revoke_unused(Writer(request.cluster), leases)
            raise
        if not created.succeeded:
            row.outcome = Outcome.REFUSED
            row.detail = "the prefix is not empty"
            _revoke_unused(writer, leases)
            return False
        _save_lease_ids(request, leases)
        written_at: dict[bytes, int] = {}
        for operation in sample.later_changes():
            expected_revision = written_at.get(operation.key, created.revision)
            result = writer.txn(sample.change(operation, expected_revision))
            if result.succeeded:
                written_at[operation.key] = result.revision
    return True


@allow(Role.EDITOR, "POST", writes=True)
def remove_sample_data(request: WriteRequest) -> HttpResponse:
    leases = [int(lease, 16) for lease in GettingStarted.of(request.cluster).sample_leases]
    if not leases:
        messages.info(request, "There is no sample data to remove.")
        return redirect("overview", request.cluster.slug)
    txn = sample.removal(leases)
    command = etcdctl_for(request.cluster).txn(txn)
    with (
        attempt("Removing the sample data", **page_context("overview", "Sample data")),
        recorded(request, "remove sample data", PREFIX_TEXT, command=command),
    ):
        request.writer.txn(txn)
        _revoke_unused(request.writer, leases)
    _save_lease_ids(request, [])
    messages.success(request, "Sample data removed.")
    return redirect("overview", request.cluster.slug)


def _save_lease_ids(request: WriteRequest, leases: list[int]) -> None:
    defaults = {"sample_leases": [f"{lease:x}" for lease in leases]}
    GettingStarted.objects.update_or_create(cluster=request.cluster, defaults=defaults)


def _revoke_unused(writer: Writer, leases: list[int]) -> None:
    """Revoke the leases that have no keys. Revoking a lease with keys would delete them."""
    for lease in leases:
        lease_time = writer.lease_time(lease, has_keys=True)
        if not lease_time.is_gone and not lease_time.keys:
            writer.revoke_lease(lease)
