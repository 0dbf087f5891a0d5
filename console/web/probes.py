"""`/healthz`, `/readyz` and `/metrics`, for load balancers, Kubernetes and Prometheus.

These endpoints need no sign-in and accept any Host header. Because anyone can read them, they
describe only the console itself and name no cluster, account or address."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from time import monotonic

from django.conf import settings
from django.db import Error as DatabaseError
from django.db.models import Count
from django.http import HttpRequest, HttpResponse, JsonResponse
from django.http.response import HttpResponseBase
from prometheus_client import CollectorRegistry, Histogram, ProcessCollector, generate_latest
from prometheus_client.core import GaugeMetricFamily
from prometheus_client.exposition import CONTENT_TYPE_PLAIN_0_0_4
from prometheus_client.registry import Collector

from console.models import Heartbeat, Job
from console.monitoring.background import lease, stalled_tasks
from kvserver import __version__

UNAVAILABLE = {"status": "unavailable", "database": "unreachable"}


class _ConsoleCollector(Collector):
    def collect(self) -> Iterator[GaugeMetricFamily]:
        yield _gauge("build_info", "The console's version.", "version", {__version__: 1})
        yield GaugeMetricFamily(
            "keydeck_console_background_leader",
            "Whether this process runs the background tasks.",
            lease.is_held,
        )
        try:
            stored = list(_stored_metrics())
        except DatabaseError:
            stored = []
        yield GaugeMetricFamily(
            "keydeck_console_database_up", "Whether the database responds.", bool(stored)
        )
        yield from stored


def _stored_metrics() -> Iterator[GaugeMetricFamily]:
    """Yield the metrics that are read from the console's database."""
    stalled = stalled_tasks()
    beats = list(Heartbeat.objects.all())
    yield _gauge(
        "task_stalled",
        "Whether a background task hangs or keeps failing.",
        "task",
        {beat.task: beat.task in stalled for beat in beats},
    )
    yield _gauge(
        "task_last_success_timestamp_seconds",
        "When a background task last succeeded.",
        "task",
        {beat.task: beat.succeeded_at.timestamp() for beat in beats if beat.succeeded_at},
    )
    counts = dict(Job.objects.order_by().values_list("state").annotate(Count("pk")))
    states = {state: counts.get(state, 0) for state in Job.State.values}
    yield _gauge("jobs", "Jobs of all console processes.", "state", states)


def _gauge(name: str, text: str, label: str, values: dict[str, float]) -> GaugeMetricFamily:
    family = GaugeMetricFamily(f"keydeck_console_{name}", text, labels=[label])
    for key, value in values.items():
        family.add_metric([key], value)
    return family


_registry = CollectorRegistry()
_registry.register(_ConsoleCollector())
ProcessCollector(registry=_registry)
_requests = Histogram(
    "keydeck_console_request_duration_seconds",
    "Time until the response starts, by HTTP status.",
    ["code"],
    registry=_registry,
    buckets=(0.025, 0.1, 0.25, 1, 2.5, 10),
)


def healthz() -> HttpResponse:
    """Respond with 200 if the database responds and the background tasks run, otherwise 503."""
    try:
        stalled = stalled_tasks()
    except DatabaseError:
        return JsonResponse(UNAVAILABLE, status=503)
    if not lease.is_active:
        stalled = ["all"]
    body = {"status": "degraded" if stalled else "ok", "database": "ok", "stalled_tasks": stalled}
    return JsonResponse(body, status=503 if stalled else 200)


def readyz() -> HttpResponse:
    """Respond with 200 if the console's database responds, and with 503 otherwise. Unlike
    `healthz`, this ignores stalled background tasks, because pages work without them."""
    try:
        Heartbeat.objects.exists()
    except DatabaseError:
        return JsonResponse(UNAVAILABLE, status=503)
    return JsonResponse({"status": "ok", "database": "ok"})


def metrics() -> HttpResponse:
    return HttpResponse(generate_latest(_registry), content_type=CONTENT_TYPE_PLAIN_0_0_4)


PROBES = {"/healthz": healthz, "/readyz": readyz, "/metrics": metrics}


class ProbesMiddleware:
    """Answers probes before the host check and the HTTPS redirect, and times other requests."""

    def __init__(self, get_response: Callable[[HttpRequest], HttpResponseBase]) -> None:
        self.get_response = get_response

    def __call__(self, request: HttpRequest) -> HttpResponseBase:
        probe = PROBES.get(request.path.removeprefix(settings.BASE_PATH))
        if probe and request.method in {"GET", "HEAD"}:
            return probe()
        started = monotonic()
        response = self.get_response(request)
        _requests.labels(response.status_code).observe(monotonic() - started)
        return response
