"""Queues a message (a `Delivery` row) for each alert and recipient, and retries it until the
recipient accepts it.

Every console process does this, so a stalled process can't hold back alerts. A unique constraint
prevents duplicate rows, and each attempt is claimed with an UPDATE that only one process wins. A
recipient can get a message twice only if an attempt's outcome is unknown, such as after a timeout
or a crash."""

from __future__ import annotations

import logging
import secrets
from datetime import datetime, timedelta
from ipaddress import ip_address
from threading import Thread
from typing import Any
from urllib.parse import urlsplit

from django.conf import settings
from django.db import connections
from django.db.models import Exists, OuterRef, Q, QuerySet
from django.http.request import split_domain_port, validate_host
from django.urls import reverse
from django.utils.timezone import now

from console.database.encoding import storable
from console.domain.alerts import RETRY_SECONDS_MAX, retry_delay
from console.encryption import SecretLost, decrypt
from console.models import Alert, Delivery, NotificationTarget, Silence
from console.monitoring.alerts import check_console
from console.monitoring.senders import SendError, send

TICK_SECONDS = 3.0
ATTEMPT_TIMEOUT = timedelta(seconds=60)
"""The time after which an attempt without a result is repeated."""
WAIT_MAX = timedelta(seconds=2 * RETRY_SECONDS_MAX)
"""An attempt that is planned further ahead is due now, because the clock was set back."""
RETRY_PERIOD = timedelta(hours=24)
"""How long messages are retried after their alert was resolved."""
ATTEMPTS_MIN = RETRY_PERIOD // timedelta(seconds=RETRY_SECONDS_MAX)
"""A message gets at least this many attempts, so a clock that is ahead can't end its retries."""
REPEAT_INTERVAL = timedelta(minutes=1)
"""The minimum time between two equal messages about an alert that changes back and forth."""

Event = Delivery.Event
State = Delivery.State

log = logging.getLogger(__name__)


class Dispatcher:
    """Sends due messages. Each recipient has a thread, so a slow recipient delays no others."""

    def __init__(self) -> None:
        self.threads: dict[int, Thread] = {}

    def __call__(self) -> None:
        check_console()
        queue_messages()
        self.threads = {pk: thread for pk, thread in self.threads.items() if thread.is_alive()}
        for pk in set(due_messages().values_list("recipient", flat=True)) - self.threads.keys():
            self.threads[pk] = Thread(target=_send_due, args=[pk], name="delivery", daemon=True)
            self.threads[pk].start()


def queue_messages() -> None:
    """Create the missing messages. Hold back messages while their alert is silenced, and release
    them when the silence ends."""
    recipients = list(NotificationTarget.objects.all())
    silences = Silence.active()
    for alert in Alert.objects.firing():
        _detach_superseded(alert)
        messages = alert.deliveries.filter(event=Event.FIRING)
        if any(silence.covers(alert) for silence in silences):
            state = State.SILENCED
            messages.filter(state=State.PENDING).update(state=state)
        else:
            state = State.PENDING
            messages.filter(state=State.SILENCED, title=alert.title).update(state=state)
        for recipient in recipients:
            if alert.severity >= recipient.level_min:
                _queue(alert, recipient, Event.FIRING, state)
    _queue_resolutions()


def _queue_resolutions() -> None:
    """Create a "resolved" message for each "firing" message whose alert has ended."""
    lacking_resolution = (
        Delivery.objects.filter(event=Event.FIRING, alert__resolved_at__gt=now() - RETRY_PERIOD)
        .exclude(state=State.SILENCED, attempts=0)
        .exclude(Exists(_same_alert_and_recipient().filter(event=Event.RESOLVED)))
    )
    for delivery in lacking_resolution:
        if delivery.alert and delivery.recipient:
            _queue(delivery.alert, delivery.recipient, Event.RESOLVED, State.PENDING)


def send_test(recipient: NotificationTarget) -> Delivery:
    """Send a test message once, and return its entry in the delivery log."""
    alert = Alert(
        key=f"keydeck/test/{secrets.token_hex(6)}",
        kind="test",
        severity=Alert.Severity.WARNING,
        title="Test alert",
        text="This recipient is set up correctly.",
        path=reverse("alerts"),
        started_at=now(),
    )
    payload = _payload(alert, recipient, Event.TEST)
    error = _try_send(recipient, payload)
    return Delivery.objects.create(
        recipient=recipient,
        recipient_name=recipient.name,
        event=Event.TEST,
        severity=alert.severity,
        title=alert.title,
        payload=payload,
        attempts=1,
        attempted_at=now(),
        error=storable(error),
        state=State.FAILED if error else State.DELIVERED,
    )


def _detach_superseded(alert: Alert) -> None:
    """Allow a new message for an alert whose title or severity has changed and then changed back.

    The unique constraint would reject that message as a duplicate. So the earlier message is
    detached from the alert; it stays in the delivery log."""
    later = _same_alert_and_recipient().filter(event=Event.FIRING, pk__gt=OuterRef("pk"))
    alert.deliveries.exclude(state=State.PENDING).filter(
        Exists(later.exclude(state=State.SILENCED, attempts=0)),
        ~Q(created_at__range=(now() - REPEAT_INTERVAL, now() + REPEAT_INTERVAL)),
        title=alert.title,
        severity=alert.severity,
    ).update(alert=None)


def _queue(alert: Alert, recipient: NotificationTarget, event: str, state: str) -> None:
    payload = _payload(alert, recipient, event)
    Delivery.objects.get_or_create(
        alert=alert,
        recipient=recipient,
        event=event,
        severity=alert.severity,
        title=alert.title,
        defaults={"recipient_name": recipient.name, "payload": payload, "state": state},
    )


def _payload(alert: Alert, recipient: NotificationTarget, event: str) -> dict[str, Any]:
    """The message as webhooks receive it. docs/alerts.md documents the fields."""
    ended = alert.resolution or "This problem is no longer detected."
    return {
        "version": 1,
        "id": secrets.token_hex(8),
        "key": alert.key,
        "state": str(event),
        "severity": alert.get_severity_display().lower(),
        "cluster": alert.cluster_name or None,
        "kind": alert.kind,
        "title": alert.title,
        "description": ended if event == Event.RESOLVED else alert.text,
        "url": _base_url(recipient) + alert.path,
        "started_at": _timestamp(alert.started_at),
        "resolved_at": _timestamp(alert.resolved_at),
    }


def _base_url(recipient: NotificationTarget) -> str:
    """Return the console's scheme, host and port for links. The stored address stops working when
    its host is no longer allowed, for example after the console has moved behind a proxy."""
    stored_host, port = split_domain_port(urlsplit(recipient.base_url).netloc)
    public_hosts = list(filter(_is_public, settings.ALLOWED_HOSTS))
    if validate_host(stored_host, settings.ALLOWED_HOSTS) or not public_hosts:
        return recipient.base_url
    scheme = "https" if settings.HTTPS else "http"
    # The console has no TLS of its own, so HTTPS also means that there is a proxy.
    has_proxy = any([settings.HTTPS, settings.SECURE_PROXY_SSL_HEADER, settings.TRUSTED_PROXIES])
    is_proxy_port = recipient.base_url.startswith("https:")
    if port and (not has_proxy or (is_proxy_port and settings.HTTPS)):
        return f"{scheme}://{public_hosts[0]}:{port}"
    return f"{scheme}://{public_hosts[0]}"


def _is_public(host: str) -> bool:
    """Whether an entry of ALLOWED_HOSTS is neither a wildcard nor a loopback address."""
    try:
        address = ip_address(host.strip("[]"))
    except ValueError:
        return not (host.startswith(("*", ".")) or f".{host.lower()}".endswith(".localhost"))
    return not (address.is_loopback or address.is_unspecified)


def _timestamp(at: datetime | None) -> str | None:
    return f"{at:%Y-%m-%dT%H:%M:%SZ}" if at else None


def _same_alert_and_recipient() -> QuerySet[Delivery]:
    return Delivery.objects.filter(alert=OuterRef("alert"), recipient=OuterRef("recipient"))


def due_messages() -> QuerySet[Delivery]:
    """Return the messages to send now. A message waits while an earlier message about the same
    alert is pending for the same recipient."""
    earlier = _same_alert_and_recipient().filter(state=State.PENDING, pk__lt=OuterRef("pk"))
    pending = Delivery.objects.filter(state=State.PENDING, recipient__isnull=False)
    due = pending.exclude(next_at__gt=now(), next_at__lte=now() + WAIT_MAX)
    return due.exclude(Exists(earlier)).order_by("next_at", "pk")


def _send_due(recipient_id: int) -> None:
    try:
        while delivery := due_messages().filter(recipient=recipient_id).first():
            attempt(delivery)
    except Exception:
        log.exception("sending alerts failed")
    finally:
        connections.close_all()


def attempt(delivery: Delivery) -> None:
    """Send a message and store the result, unless another process has claimed this attempt."""
    row = Delivery.objects.filter(pk=delivery.pk)
    number = delivery.attempts + 1
    unclaimed = row.filter(state=State.PENDING, attempts=delivery.attempts)
    is_ours = unclaimed.update(attempts=number, attempted_at=now(), next_at=now() + ATTEMPT_TIMEOUT)
    if not (is_ours and delivery.recipient):
        return
    if error := _try_send(delivery.recipient, delivery.payload):
        log.warning("alert for %s was not delivered: %s", delivery.recipient_name, error)
        row.update(error=storable(error), next_at=now() + retry_delay(number))
        if number >= ATTEMPTS_MIN:
            row.filter(alert__resolved_at__lt=now() - RETRY_PERIOD).update(state=State.FAILED)
    else:
        row.update(state=State.DELIVERED)


def _try_send(recipient: NotificationTarget, payload: dict[str, Any]) -> str:
    """Send a message and return the error, or "" if it was accepted."""
    try:
        send(decrypt(recipient.address_encrypted), payload)
    except SecretLost:
        return "The encryption key has changed. Add this recipient again."
    except SendError as error:
        return str(error)
    return ""
