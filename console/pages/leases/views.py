"""Views that list, grant, renew and revoke leases, and list the locks and elections that use them.

Revoking deletes keys, so it needs a confirmation that lists them. If the attached keys have changed
in the meantime, the confirmation is shown again.
"""

from __future__ import annotations

import hashlib
from typing import Any

from django import forms
from django.contrib import messages
from django.http import HttpResponse
from django.shortcuts import redirect, render
from django.template.defaultfilters import pluralize

from console.audit_log import Outcome, etcdctl_for, recorded
from console.cluster_api import ClusterError, Denied
from console.cluster_api.leases import LeaseFinder
from console.domain.byte_text import show
from console.domain.records import Key, LeaseTime
from console.domain.roles import Role
from console.monitoring.authors import changes_of
from console.monitoring.sampler import sampler
from console.web.access import ConsoleRequest, WriteRequest, allow, write_limits
from console.web.errors import attempt, cluster_error, form_again
from console.web.forms import DurationField, Form, KeyField, LeaseField
from console.web.key_urls import bytes_of, lease_id
from console.web.layout import page_context
from console.web.pager import paginate
from kvserver.admin.locks import Participant, TooManyLeases, lock_name
from kvserver.client.key_ranges import one_key

PAGE_LEASES = 100
KEYS_SHOWN = 200


class GrantForm(Form):
    ttl = DurationField(label="Time to live", initial="60")
    id = LeaseField(label="ID", required=False)


class PrefixForm(Form):
    prefix = KeyField(required=False)  # type: ignore[assignment]


class RevokeForm(Form):
    keys = forms.CharField()
    """A hash of the keys that the lease had when the confirmation was shown."""


@allow(Role.VIEWER, own_ranges=True)
def leases(request: ConsoleRequest) -> HttpResponse:
    form = PrefixForm(request, request.GET)
    page: dict[str, Any] = {
        **page_context("leases"),
        "command": etcdctl_for(request.cluster).line("lease list"),
        "form": form,
    }
    if not form.is_valid():
        return render(request, "leases/list.html", page, status=400)
    try:
        sampler.check_quorum(request.cluster)
        finder = LeaseFinder(request.reader, form.cleaned_data["prefix"])
        pager = paginate(request, finder.ids, PAGE_LEASES, parse=lease_id, write="{:x}".format)
        rows = sorted(finder.read(pager.items), key=lambda lease: lease.remaining_seconds)
    except Denied as error:
        return render(request, "leases/list.html", {**page, "denied": error}, status=403)
    except ClusterError as error:
        return cluster_error(request, error, "Reading the leases", **page)
    context = {"finder": finder, "pager": pager, "rows": rows}
    return render(request, "leases/list.html", page | context)


@allow(Role.VIEWER)
def lease(request: ConsoleRequest, lease: str) -> HttpResponse:
    numeric_id = lease_id(lease)
    page = _page_context(numeric_id)
    with attempt(f"Reading the lease {numeric_id:x}", **page):
        lease_time = request.reader.lease_time(numeric_id, has_keys=True)
    context = _lease_context(request, lease_time)
    command = etcdctl_for(request.cluster).line("lease timetolive", numeric_id, keys=True)
    if key := next((key for key in lease_time.keys if key not in request.writable), None):
        context |= write_limits(request, one_key(key))
    status = 404 if lease_time.is_gone and not request.htmx else 200
    return render(
        request, "leases/lease.html", page | context | {"command": command}, status=status
    )


def _page_context(numeric_id: int) -> dict[str, Any]:
    return {
        **page_context("leases", f"Lease {numeric_id:x}", f"{numeric_id:x}"),
        "lease_hex": f"{numeric_id:x}",
    }


def _lease_context(request: ConsoleRequest, lease: LeaseTime) -> dict[str, Any]:
    pager = paginate(request, lease.keys, KEYS_SHOWN, parse=bytes_of, write=show)
    return {"lease": lease, "pager": pager}


def _keys_digest(lease: LeaseTime) -> str:
    """Hash a lease's attached keys, to detect changes between preview and confirmation."""
    encoded = b"".join(len(key).to_bytes(4, "big") + key for key in lease.keys)
    return hashlib.sha256(encoded).hexdigest()[:32]


@allow(Role.EDITOR, "GET", "POST", writes=True)
def grant_lease(request: WriteRequest) -> HttpResponse:
    form = GrantForm.posted(request)
    page = page_context("leases", "Grant lease") | {"form": form}
    if not form.is_valid():
        return render(request, "leases/grant.html", page, status=form.status)
    seconds = form.cleaned_data["ttl"]
    numeric_id = form.cleaned_data["id"]
    # The command omits the lease's ID, because etcdctl has no option for it.
    command = etcdctl_for(request.cluster).line("lease grant", str(seconds))
    try:
        with recorded(
            request, "grant lease", f"{numeric_id:x}" if numeric_id else "", command=command
        ) as row:
            granted = request.writer.grant_lease(seconds, numeric_id)
            row.target = granted.id_hex
    except ClusterError as error:
        if error.code == "FAILED_PRECONDITION":
            form.add_error("id", "A lease with this ID already exists.")
            return render(request, "leases/grant.html", page, status=422)
        return form_again(request, "leases/grant.html", error, page)
    text = f"Granted lease {granted.id_hex} for {granted.granted_seconds} s"
    if granted.granted_seconds > seconds:
        text += f", this cluster's minimum, instead of {seconds}"
    messages.success(request, f"{text}.")
    return redirect("lease", request.cluster.slug, granted.id_hex)


@allow(Role.EDITOR, "POST", writes=True)
def keep_alive(request: WriteRequest, lease: str) -> HttpResponse:
    numeric_id = lease_id(lease)
    command = etcdctl_for(request.cluster).line("lease keep-alive", numeric_id, once=True)
    with (
        attempt(f"Keeping alive {numeric_id:x}", **_page_context(numeric_id)),
        recorded(request, "keep lease alive", f"{numeric_id:x}", command=command) as row,
    ):
        renewed = request.writer.renew_lease(numeric_id)
        row.outcome = Outcome.FAILED if renewed.is_gone else Outcome.DONE
        row.detail = "the lease has expired or was revoked" if renewed.is_gone else ""
    if renewed.is_gone:
        messages.error(
            request, f"Lease {numeric_id:x} has expired or was revoked, so it can't be renewed."
        )
    else:
        messages.success(
            request,
            f"Lease {numeric_id:x} was renewed and expires in {renewed.remaining_seconds} s.",
        )
    return redirect("lease", request.cluster.slug, f"{numeric_id:x}")


@allow(Role.EDITOR, "GET", "POST", writes=True)
def revoke_lease(request: WriteRequest, lease: str) -> HttpResponse:
    numeric_id = lease_id(lease)
    page = _page_context(numeric_id)
    with attempt(f"Revoking the lease {numeric_id:x}", **page):
        lease_time = request.reader.lease_time(numeric_id, has_keys=True)
        context = _lease_context(request, lease_time) | {"digest": _keys_digest(lease_time)}
        if lease_time.is_gone:
            return render(request, "leases/lease.html", page | context, status=404)
        form = RevokeForm.posted(request)
        if form.is_valid() and form.cleaned_data["keys"] == context["digest"]:
            return _revoke(request, lease_time)
    context |= {
        "has_changed": request.method == "POST",
        "locks": [name for key in lease_time.keys if (name := lock_name(key, numeric_id))],
    }
    status = 409 if request.method == "POST" else 200
    return render(request, "leases/revoke.html", page | context, status=status)


def _revoke(request: WriteRequest, lease_time: LeaseTime) -> HttpResponse:
    command = etcdctl_for(request.cluster).line("lease revoke", lease_time.id)
    with recorded(request, "revoke lease", lease_time.id_hex, command=command) as row:
        row.detail = f"with {len(lease_time.keys)} keys"
        row.revision_after = request.writer.revoke_lease(lease_time.id)
    count = len(lease_time.keys)
    text = f"Revoked lease {lease_time.id_hex}."
    if count:
        text += f" {count} key{pluralize(count)} deleted at revision {row.revision_after}."
    messages.success(request, text)
    return redirect("leases", request.cluster.slug)


@allow(Role.VIEWER, own_ranges=True)
def locks(request: ConsoleRequest) -> HttpResponse:
    form = PrefixForm(request, request.GET)
    page: dict[str, Any] = {
        **page_context("leases", "Locks and elections"),
        "command": etcdctl_for(request.cluster).line("lease list"),
        "form": form,
    }
    if not form.is_valid():
        return render(request, "leases/locks.html", page, status=400)
    try:
        held_locks = request.reader.locks(form.cleaned_data["prefix"])
    except TooManyLeases:
        return render(request, "leases/locks.html", page | {"needs_prefix": True})
    except ClusterError as error:
        return cluster_error(request, error, "Reading the locks", **page)
    created = [_first_version(one) for lock in held_locks for one in (lock.holder, *lock.waiting)]
    context = {"locks": held_locks, "changes": changes_of(request.cluster, created)}
    return render(request, "leases/locks.html", page | context)


def _first_version(participant: Participant) -> Key:
    """The participant's key as it was created. A leader may have changed the value since."""
    revision = participant.created_revision
    return Key(participant.key, None, revision, revision, version=1, lease=participant.lease)
