"""Views that change the cluster's membership, after previewing the effect on the quorum.

A change is made only if its safety checks pass and the user confirms it. To remove a member, the
user must also give a reason for the audit log."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from django.contrib import messages
from django.http import HttpResponse
from django.shortcuts import redirect, render

from console.audit_log import etcdctl_for, recorded
from console.cluster_api import (
    ClusterError,
    OutcomeUnknown,
    check_endpoint,
    endpoint_spellings,
    membership,
)
from console.domain.cluster.endpoints import sole_member
from console.domain.roles import Role
from console.models import Cluster
from console.monitoring.recorder import planned_transfer
from console.monitoring.sampler import sampler
from console.pages.members import forms
from console.pages.members.managed import (
    LEAVE_POINT,
    console_member,
    unless_from_init,
    unless_managed,
)
from console.web.access import ConsoleRequest, WriteRequest, allow
from console.web.confirmation import WRONG_NAME, is_confirmed
from console.web.errors import AlreadyDone
from console.web.forms import Form
from console.web.key_urls import page_url
from console.web.layout import page_context
from kvserver.admin.health.facts import Member
from kvserver.admin.health.membership_plan import (
    Check,
    Plan,
    plan_add,
    plan_move,
    plan_promote,
    plan_remove,
    plan_update,
)
from kvserver.admin.health.model import Health, MemberHealth

CHECK_FAILED = "A check failed, so nothing was changed."
OUTCOME_UNKNOWN = (
    "The outcome is unknown: the request was sent, but there was no response ({}). "
    "Check the members before you try again."
)


@allow(Role.OPERATOR, "GET", "POST", writes=True)
@unless_managed
@unless_from_init
def add_member(request: WriteRequest) -> HttpResponse:
    health = forms.health_of(request)
    form = forms.AddForm.previewed(request)
    values = form.cleaned_data if form.is_valid() else {}
    urls = values.get("peer_urls", [])
    name = values.get("name", "")
    kind = values.get("kind") or "learner"
    as_voter = kind == "voter"
    plan = plan_add(health, forms.members_of(health), urls, as_voter=as_voter, name=name)
    page = ChangePage(
        request,
        plan,
        title="Add a member",
        heading=f"Add {name or 'a member'} to {request.cluster.name}?",
        verb=f"Add as a {kind}",
        command=etcdctl_for(request.cluster).line(
            "member add",
            name or "NAME",
            peer_urls=list(urls),
            learner=not as_voter,
        ),
        form=form,
    )

    def apply() -> HttpResponse:
        added = membership.add(request.writer, urls, is_learner=not as_voter)
        messages.success(request, f"Member {added.hex_id} was added as a {kind}.")
        return redirect(page_url(request.cluster, "start_member", member=added.hex_id, name=name))

    return page.respond(f"add member as {kind}", f"{name} {' '.join(urls)}".strip(), apply)


@allow(Role.OPERATOR, "GET", "POST", writes=True)
@unless_managed
@forms.with_member
def promote_member(request: WriteRequest, health: Health, row: MemberHealth) -> HttpResponse:
    member = row.member
    if not member.is_learner:
        raise AlreadyDone(f"{member.label} is already a voter.", forms.return_url(request))
    page = ChangePage(
        request,
        plan_promote(health, row),
        member=member,
        title=f"Promote {member.label}",
        heading=f"Promote {member.label} to a voter?",
        verb=f"Promote {member.label}",
        command=etcdctl_for(request.cluster).line("member promote", member.id),
    )

    def apply() -> HttpResponse:
        membership.promote(request.writer, member)
        messages.success(request, f"{member.label} is now a voter.")
        return redirect(forms.return_url(request))

    return page.respond("promote member", f"{member.label} {member.hex_id}", apply)


@allow(Role.OPERATOR, "GET", "POST", writes=True)
@unless_managed
@forms.with_member
def update_member(request: WriteRequest, health: Health, row: MemberHealth) -> HttpResponse:
    member = row.member
    form = forms.UpdateForm.previewed(request, initial={"peer_urls": "\n".join(member.peer_urls)})
    urls = form.cleaned_data["peer_urls"] if form.is_valid() else []
    if request.method == "POST" and set(urls) == set(member.peer_urls):
        notice = f"{member.label} already has these peer addresses."
        raise AlreadyDone(notice, forms.return_url(request))
    page = ChangePage(
        request,
        plan_update(health, row, forms.members_of(health), urls),
        member=member,
        title=f"Change the addresses of {member.label}",
        heading=f"Change the peer addresses of {member.label}?",
        verb=f"Change {member.label}",
        command=etcdctl_for(request.cluster).line("member update", member.id, peer_urls=list(urls)),
        form=form,
    )

    def apply() -> HttpResponse:
        membership.update(request.writer, member, urls)
        messages.success(request, f"{member.label} now has the peer addresses {', '.join(urls)}.")
        return redirect(forms.return_url(request))

    previous = f"previous addresses: {' '.join(member.peer_urls)}"
    return page.respond("update member", f"{member.label} {' '.join(urls)}", apply, previous)


@allow(Role.OPERATOR, "GET", "POST", writes=True)
@unless_managed
@forms.with_member
def remove_member(request: WriteRequest, health: Health, row: MemberHealth) -> HttpResponse:
    member = row.member
    plan = plan_remove(health, row)
    if plan.after.voters:  # the last voter can't be removed anyway
        plan = replace(plan, checks=(*plan.checks, _check_endpoints(request.cluster, health, row)))
    if request.cluster.is_from_init:
        plan = replace(plan, points=(*plan.points, LEAVE_POINT))
    page = ChangePage(
        request,
        plan,
        member=member,
        title=f"Remove {member.label}",
        heading=f"Remove {member.label} from {request.cluster.name}?",
        verb=f"Remove {member.label}",
        command=etcdctl_for(request.cluster).line("member remove", member.id),
        form=forms.RemoveForm.posted(request),
        context={"is_removal": True, "console_member": console_member(request.cluster, [member])},
    )

    def apply() -> HttpResponse:
        membership.remove(request.writer, member, _removal_endpoint(health, row))
        messages.success(request, f"{member.label} was removed from the cluster.")
        return redirect(forms.return_url(request))

    return page.respond("remove member", f"{member.label} {member.hex_id}", apply)


def _check_endpoints(cluster: Cluster, health: Health, row: MemberHealth) -> Check:
    """Check that the connection can still reach the cluster without the member in `row`."""
    configured = set(map(check_endpoint, cluster.endpoint_list))
    return Check(
        "keeps-endpoint",
        sole_member(forms.members_of(health), configured, endpoint_spellings) is not row.member,
        f"The console would lose access, because this connection reaches the cluster only through "
        f"{row.member.label}. A console admin can click “Use all members” to add the addresses of "
        "the other members.",
        remedy="edit_cluster",
    )


def _removal_endpoint(health: Health, row: MemberHealth) -> Any:
    """Return the member to send a removal to: the leader or another reachable member, but never the
    member that is being removed."""
    candidates = [
        other for other in health.rows if other.member.id != row.member.id and other.is_usable
    ]
    candidates.sort(key=lambda other: not other.is_leader)
    return candidates[0].member if candidates else None


@allow(Role.OPERATOR, "GET", "POST", writes=True)
@forms.with_member
def move_leader(request: WriteRequest, health: Health, row: MemberHealth) -> HttpResponse:
    member = row.member
    if row.is_leader:
        raise AlreadyDone(f"{member.label} is already the leader.", forms.return_url(request))
    leader = health.leader
    ctl = etcdctl_for(request.cluster)
    at_leader = ctl.at(leader.reached_at) if leader and leader.reached_at else ctl
    page = ChangePage(
        request,
        plan_move(health, row),
        member=member,
        title=f"Transfer leadership to {member.label}",
        heading=f"Make {member.label} the leader?",
        verb=f"Make {member.label} the leader",
        command=at_leader.line("move-leader", member.id),
    )

    def apply() -> HttpResponse:
        assert leader is not None, "the plan's checks require a leader"
        with planned_transfer(request.cluster, health.term, member):
            membership.move_leader(request.writer, leader, member)
        messages.success(request, f"{member.label} is now the leader.")
        return redirect(forms.return_url(request))

    return page.respond("move leader", f"{leader.label if leader else ''} → {member.label}", apply)


class ChangePage:
    """The page of a membership change: shows the plan, validates the form and applies the change.

    `verb` is the text of the confirmation button, `command` is the equivalent etcdctl command, and
    `member` is the member to change. `context` has more variables for the template."""

    def __init__(
        self,
        request: ConsoleRequest,
        plan: Plan,
        *,
        title: str,
        heading: str,
        verb: str,
        command: Any,
        member: Member | None = None,
        form: Form | None = None,
        context: dict[str, Any] | None = None,
    ) -> None:
        self._request = request
        self._plan = plan
        self._errors: dict[str, str] = {}
        self._command = command
        self._form = form or forms.MemberForm.previewed(request)
        self._context = page_context("overview", title) | {
            "member": member,
            "plan": plan,
            "heading": heading,
            "verb": verb,
            "form": self._form,
            "back": forms.return_url(request),
            "next": forms.next_cluster_page(request),
            **(context or {}),
        }

    def respond(
        self, action: str, target: str, apply: Callable[[], HttpResponse], detail: str = ""
    ) -> HttpResponse:
        """Show the preview or, after a valid and confirmed POST, call `apply`.

        `action`, `target` and `detail` describe the change in the audit log."""
        if self._request.method != "POST":
            return self._show()
        if not self._plan.is_ready:
            self._errors["checks"] = CHECK_FAILED
        if not is_confirmed(self._request):
            self._errors["confirm"] = WRONG_NAME
        if self._errors or not self._form.is_valid():
            return self._show()
        return self._apply(action, target, apply, detail)

    def _apply(
        self, action: str, target: str, apply: Callable[[], HttpResponse], detail: str
    ) -> HttpResponse:
        request = self._request
        try:
            with recorded(request, action, target, command=str(self._command)) as audit:
                reason = self._form.cleaned_data.get("reason")
                audit.detail = f"reason: {reason}" if reason else detail
                return apply()
        except OutcomeUnknown as error:
            self._errors["checks"] = OUTCOME_UNKNOWN.format(error.message)
            return self._show(status=504)
        except ClusterError as error:
            if type(error) is not ClusterError:
                raise
            # The server has refused the request: show its message next to the checks.
            self._errors["checks"] = f"The cluster rejected the request: {error.message}"
            return self._show()
        finally:
            sampler.forget(request.cluster)

    def _show(self, status: int = 422) -> HttpResponse:
        context = self._context | {
            "errors": self._errors,
            "confirm_error": self._errors.get("confirm", ""),
        }
        is_refused = self._request.method == "POST"
        return render(
            self._request, "members/change.html", context, status=status if is_refused else 200
        )
