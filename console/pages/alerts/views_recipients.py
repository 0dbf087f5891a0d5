"""Views that manage the recipients of alerts, such as webhooks, and list the messages to them."""

from __future__ import annotations

from django.contrib import messages
from django.http import Http404, HttpRequest, HttpResponse
from django.shortcuts import redirect, render
from django.urls import reverse

from console.audit_log import Outcome, note
from console.encryption import encrypt
from console.models import Delivery, NotificationTarget
from console.monitoring.deliveries import send_test
from console.pages.alerts.forms import RecipientForm, requested_row
from console.web.access import Who, allow, as_console_admin
from console.web.errors import AlreadyDone
from console.web.key_urls import number_of
from console.web.layout import page_context
from console.web.pager import paginate

PAGE_ROWS = 50


@allow(Who.CONSOLE_ADMIN, "GET", "POST")
def recipients(request: HttpRequest) -> HttpResponse:
    form = RecipientForm.posted(request)
    if form.is_valid():
        fields = form.cleaned_data
        with as_console_admin(request):
            NotificationTarget.objects.create(
                name=fields["name"],
                service=fields["service"],
                address_encrypted=encrypt(fields["address"]),
                level_min=fields["level"],
                base_url=request.build_absolute_uri("/").rstrip("/"),
            )
        note(request, "add recipient", fields["name"], detail=fields["service"])
        messages.success(request, f"Alerts will be sent to {fields['name']}.")
        return redirect("recipients")
    rows = [
        (recipient, recipient.deliveries.exclude(attempts=0).order_by("attempted_at").last())
        for recipient in NotificationTarget.objects.all()
    ]
    context = {**page_context("alerts", "Recipients"), "rows": rows, "form": form}
    return render(request, "alerts/recipients.html", context, status=form.status)


@allow(Who.CONSOLE_ADMIN, "POST")
def test_recipient(request: HttpRequest) -> HttpResponse:
    recipient = requested_row(request, NotificationTarget.objects.all())
    error = send_test(recipient).error
    outcome = Outcome.FAILED if error else Outcome.DONE
    note(request, "test recipient", recipient.name, outcome=outcome, detail=error)
    if error:
        messages.error(request, f"The test alert to {recipient.name} failed: {error}")
    else:
        messages.success(request, f"Test alert sent to {recipient.name}.")
    return redirect("recipients")


@allow(Who.CONSOLE_ADMIN, "GET", "POST")
def remove_recipient(request: HttpRequest) -> HttpResponse:
    try:
        recipient = requested_row(request, NotificationTarget.objects.all())
    except Http404:
        raise AlreadyDone("That recipient doesn't exist.", reverse("recipients")) from None
    if request.method != "POST":
        context = page_context("alerts", "Remove recipient") | {
            "recipient": recipient,
            "is_last": NotificationTarget.objects.count() == 1,
        }
        return render(request, "alerts/remove_recipient.html", context)
    note(request, "remove recipient", recipient.name)
    unsent = (Delivery.State.PENDING, Delivery.State.SILENCED)
    recipient.deliveries.filter(state__in=unsent).update(state=Delivery.State.CANCELLED)
    recipient.delete()
    messages.success(request, f"Alerts are no longer sent to {recipient.name}.")
    return redirect("recipients")


@allow(Who.CONSOLE_ADMIN)
def deliveries(request: HttpRequest) -> HttpResponse:
    ids = Delivery.objects.values_list("pk", flat=True)
    pager = paginate(request, ids, PAGE_ROWS, parse=number_of, is_descending=True)
    page = Delivery.objects.filter(pk__in=pager.items)
    context = {**page_context("alerts", "Delivery log"), "page": page, "pager": pager}
    return render(request, "alerts/deliveries.html", context)
