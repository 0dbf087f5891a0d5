"""The view that checks whether an alarm's cause still exists, and disarms the alarm."""

from __future__ import annotations

from django import forms
from django.contrib import messages
from django.http import HttpResponse
from django.shortcuts import redirect, render

from console.audit_log import etcdctl_for, recorded
from console.cluster_api import maintenance
from console.cluster_api.maintenance import hashes_now
from console.domain.maintenance.preflight import (
    MEANINGS,
    REMEDIES,
    Check,
    data_checks,
    space_checks,
)
from console.domain.roles import Role
from console.monitoring.sampler import sampler
from console.web.access import ConsoleRequest, WriteRequest, allow
from console.web.confirmation import WRONG_NAME, is_confirmed
from console.web.errors import AlreadyDone, attempt
from console.web.forms import Form
from console.web.key_urls import page_url
from console.web.layout import page_context
from kvserver.admin.health.model import Alarm, Health


class DisarmForm(Form):
    """Names an alarm by its kind and member ID. `anyway` disarms it even if a check has failed."""

    kind = forms.CharField()
    member = forms.CharField()
    anyway = forms.BooleanField(required=False)


@allow(Role.OPERATOR, "GET", "POST", writes=True)
def disarm(request: WriteRequest) -> HttpResponse:
    """Show whether an alarm's cause persists; on POST, disarm the alarm."""
    form = DisarmForm.previewed(request)
    chosen = form.cleaned_data if form.is_valid() else {}
    kind_and_member = (chosen.get("kind"), chosen.get("member"))
    health = sampler.poll(request.cluster).health
    alarm = next((a for a in health.alarms if (a.kind, a.hex_id) == kind_and_member), None)
    if alarm is None or alarm.kind not in MEANINGS:
        raise AlreadyDone("That alarm isn't active.", page_url(request.cluster, "maintenance"))
    checks = _checks(request, alarm, health)
    has_failed_check = any(check.level == "danger" for check in checks)
    errors: dict[str, str] = {}
    if request.method == "POST":
        if not is_confirmed(request):
            errors["confirm"] = WRONG_NAME
        if has_failed_check and not chosen["anyway"]:
            errors["anyway"] = (
                "A check failed, so nothing was changed. Fix the problem, "
                "or select the checkbox to continue."
            )
        if not errors:
            return _disarm(request, alarm, checks)
    context = page_context("maintenance", "Disarm") | {
        "alarm": alarm,
        "meaning": MEANINGS[alarm.kind],
        "remedy": REMEDIES[alarm.kind],
        "checks": checks,
        "has_failed": has_failed_check,
        "others": [a for a in health.alarms if a != alarm],
        "errors": errors,
        "confirm_error": errors.get("confirm", ""),
    }
    return render(request, "maintenance/disarm.html", context, status=422 if errors else 200)


def _checks(request: ConsoleRequest, alarm: Alarm, health: Health) -> list[Check]:
    if alarm.kind == "NOSPACE":
        return space_checks(health)
    hashes, _ = hashes_now(request.reader, health)
    return data_checks(hashes)


def _disarm(request: WriteRequest, alarm: Alarm, checks: list[Check]) -> HttpResponse:
    target = f"{alarm.kind} on {alarm.member}"
    command = etcdctl_for(request.cluster).line("alarm disarm")
    with (
        attempt(f"Disarming {target}", **page_context("maintenance", "Disarm")),
        recorded(request, "disarm alarm", target, command=command) as row,
    ):
        was_active = maintenance.disarm(request.writer, alarm.kind, alarm.member_id)
        problems = [f"{check.name}: {check.description}" for check in checks if check.level != "ok"]
        row.detail = "; ".join(problems if was_active else ["it was no longer active"])
    messages.success(
        request, f"Disarmed {target}." if was_active else f"{target} was already cleared."
    )
    sampler.forget(request.cluster)
    return redirect("maintenance", request.cluster.slug)
