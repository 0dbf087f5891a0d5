"""Views that list, add, test and remove notification targets."""

from __future__ import annotations

from django.contrib import messages
from django.http import HttpRequest, HttpResponse
from django.shortcuts import get_object_or_404, redirect, render

from console.audit_log import note
from console.encryption import SecretLost, decrypt, encrypt
from console.models import NotificationTarget
from console.monitoring.notifier import send
from console.web.access import Who, allow
from console.web.layout import page_context

NAME_CHARS_MAX = 80


@allow(Who.CONSOLE_ADMIN, "GET", "POST")
def notifications(request: HttpRequest) -> HttpResponse:
    errors: dict[str, str] = {}
    if request.method == "POST":
        errors = _add(request)
        if not errors:
            return redirect("notifications")
    context = {
        **page_context("notifications"),
        "targets": NotificationTarget.objects.all(),
        "levels": NotificationTarget.LevelMin.choices,
        "name": request.POST.get("name", ""),
        "errors": errors,
    }
    return render(request, "notifications/list.html", context, status=422 if errors else 200)


def _add(request: HttpRequest) -> dict[str, str]:
    """Add a notification target, or return the form's errors by field."""
    name = request.POST.get("name", "").strip()
    address = request.POST.get("address", "").strip()
    level = request.POST.get("level", "")
    errors = {}
    if not 0 < len(name) <= NAME_CHARS_MAX:
        errors["name"] = f"Enter a name of up to {NAME_CHARS_MAX} characters."
    if not _is_supported(address):
        errors["address"] = "Enter an address such as mailto://user:password@example.com."
    if errors:
        return errors
    NotificationTarget.objects.create(
        name=name,
        address_encrypted=encrypt(address),
        level_min=int(level) if level in {"1", "2"} else 1,
        base_url=request.build_absolute_uri("/").rstrip("/"),
    )
    note(request, "add notification", name)
    messages.success(request, f"Notifications will be sent to {name}.")
    return {}


def _is_supported(address: str) -> bool:
    from apprise import Apprise

    return bool(address) and Apprise().add(address)


@allow(Who.CONSOLE_ADMIN, "POST")
def test_notification(request: HttpRequest, pk: int) -> HttpResponse:
    target = get_object_or_404(NotificationTarget, pk=pk)
    try:
        is_sent = send(
            decrypt(target.address_encrypted),
            "Keydeck: test",
            f"Notifications from Keydeck arrive here.\n{target.base_url}",
        )
    except SecretLost:
        is_sent = False
    target.has_failed = not is_sent
    target.save(update_fields=["has_failed"])
    if is_sent:
        messages.success(request, f"A test message was sent to {target.name}.")
    else:
        messages.error(request, f"The test message to {target.name} was not accepted.")
    return redirect("notifications")


@allow(Who.CONSOLE_ADMIN, "POST")
def remove_notification(request: HttpRequest, pk: int) -> HttpResponse:
    target = get_object_or_404(NotificationTarget, pk=pk)
    note(request, "remove notification", target.name)
    target.delete()
    messages.success(request, f"Notifications are no longer sent to {target.name}.")
    return redirect("notifications")
