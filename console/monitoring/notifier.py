"""Sends a notification when a cluster's problem persists, and another when it ends.

The last reported problem is stored in the database, so that a restarted or second console doesn't
report it again."""

from __future__ import annotations

import logging
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from django.db import connections
from django.urls import reverse

from console.domain.cluster.verdict import Verdict
from console.encryption import SecretLost, decrypt
from console.models import Cluster, NotificationTarget
from console.monitoring.sampler import sampler
from console.monitoring.summary import verdict_of
from console.monitoring.ticker import Ticker
from kvserver.client.diagnosis import Severity

CHECK_SECONDS = 10.0
CHECKS_MIN = 3
"""The number of consecutive health checks that must find a problem before it is reported."""

log = logging.getLogger(__name__)

Send = Callable[[str, str, str], bool]
"""A function that sends a notification (address, title, text) and returns whether it succeeded."""


def send(address: str, title: str, text: str) -> bool:
    """Send a message. `address` is a URL of the library apprise: https://appriseit.com/services/"""
    from apprise import Apprise  # takes half a second, so only imported when needed

    service = Apprise()
    return bool(service.add(address) and service.notify(title=title, body=text))


class Notifier:
    def __init__(self, send: Send = send) -> None:
        self._send = send
        self._pool = ThreadPoolExecutor(1, thread_name_prefix="notify")
        self._seen: dict[int, tuple[str, int]] = {}
        """The newest problem of each cluster, and the number of consecutive checks that found
        it."""

    def __call__(self) -> None:
        targets = list(NotificationTarget.objects.all())
        if not targets:
            return
        for cluster in Cluster.objects.filter(asks_sign_in=False):
            verdict = verdict_of(sampler.latest(cluster))
            if verdict.is_known and self._should_report(cluster, verdict):
                self._pool.submit(self._notify, cluster, verdict, targets)

    def _should_report(self, cluster: Cluster, verdict: Verdict) -> bool:
        """Whether a problem, or its end, has lasted long enough and no console has reported it
        yet."""
        problem = verdict.title if verdict.severity is not Severity.OK else ""
        before, count = self._seen.get(cluster.pk, ("", 0))
        count = count + 1 if problem == before else 1
        self._seen[cluster.pk] = (problem, count)
        if count < CHECKS_MIN or problem == cluster.reported_problem:
            return False
        same = Cluster.objects.filter(pk=cluster.pk, reported_problem=cluster.reported_problem)
        return same.update(reported_problem=problem) == 1

    def _notify(
        self, cluster: Cluster, verdict: Verdict, targets: list[NotificationTarget]
    ) -> None:
        try:
            for target in targets:
                # Recovery is reported to all targets, because the problem may have had any
                # severity.
                if verdict.severity is Severity.OK or verdict.severity >= target.level_min:
                    self._deliver(target, *message(cluster, verdict, target.base_url))
        finally:
            connections.close_all()

    def _deliver(self, target: NotificationTarget, title: str, text: str) -> None:
        try:
            is_sent = self._send(decrypt(target.address_encrypted), title, text)
        except SecretLost:
            is_sent = False
        except Exception:
            log.exception("notification to %s", target.name)
            is_sent = False
        NotificationTarget.objects.filter(pk=target.pk).update(has_failed=not is_sent)


def notifications() -> Ticker:
    return Ticker("notifications", lambda: CHECK_SECONDS, Notifier())


def message(cluster: Cluster, verdict: Verdict, base_url: str) -> tuple[str, str]:
    """Return the title and text of a notification, with a link to the relevant page."""
    path = reverse(verdict.page or "overview", args=[cluster.slug])
    query = f"?member={verdict.member}" if verdict.member else ""
    return f"{cluster.name}: {verdict.title}", f"{verdict.text}\n{base_url}{path}{query}"
