"""Views that chart a cluster's recorded health, with markers for audited actions and leader
changes."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import UTC, datetime
from time import time
from typing import Any

from django.db.models import Min, QuerySet
from django.http import HttpResponse
from django.shortcuts import render
from django.utils.timezone import localtime

from console.domain.byte_size import bytesize
from console.domain.charts import geometry, series
from console.domain.charts.series import SlotSample, Span
from console.domain.cluster.verdict import LINKS, MEMBERS
from console.domain.roles import Role
from console.models import AuditRow, Cluster, LeaderChange, Sample
from console.monitoring.sampler import sampler
from console.monitoring.thinning import COARSE_SECONDS, FINE_SECONDS, MAXIMA, by_slot
from console.web.access import ConsoleRequest, allow
from console.web.layout import page_context
from kvserver.admin.diagnosis import FREE_SHARE_MAX, LATENCY_LIMITS, QUOTA_SHARE_MAX

SPANS = {
    "1h": ("1 hour", 3600),
    "6h": ("6 hours", 6 * 3600),
    "24h": ("24 hours", 24 * 3600),
    "7d": ("7 days", 7 * 86400),
    "90d": ("90 days", 90 * 86400),
}
"""The time ranges that charts offer: label and duration in seconds."""
DEFAULT_SPAN = "1h"
MARKS_MAX = 60
CHANGES_SHOWN = 8


@allow(Role.VIEWER)
def over_time(request: ConsoleRequest) -> HttpResponse:
    context = {
        **page_context("overview", "Health over time", "Over time"),
        **chart_context(request.cluster, request.GET.get("span", DEFAULT_SPAN)),
    }
    return render(request, "charts/page.html", context)


@allow(Role.VIEWER)
def over_time_live(request: ConsoleRequest) -> HttpResponse:
    """Render only the charts, for polling. The overview embeds them below its own diagnosis."""
    span = request.GET.get("span", DEFAULT_SPAN)
    context = chart_context(request.cluster, span, is_embedded="embedded" in request.GET)
    return render(request, "charts/_charts.html", context)


def chart_context(cluster: Cluster, span_name: str, is_embedded: bool = False) -> dict[str, Any]:
    name = span_name if span_name in SPANS else DEFAULT_SPAN
    now, seconds = int(time()), SPANS[name][1]
    oldest = _rows(cluster).filter(second__gte=now - seconds).aggregate(at=Min("second"))["at"]
    span = series.fitted_span(now, seconds, oldest)
    seconds = span.until - span.first
    slot_samples = samples(cluster, span)
    changes = list(
        LeaderChange.objects.filter(cluster=cluster, second__gte=span.first)
        .exclude(before="")
        .order_by("second")
    )
    size = series.over_members("size", slot_samples, span, lambda sample: sample.db_size_bytes)
    quota = max((sample.db_quota_bytes for sample in slot_samples), default=0)
    latest = None if is_embedded else sampler.latest(cluster)
    findings = [
        *(latest.health.problems if latest else ()),
        *series.trend_findings(size, quota, [int(time()) - change.second for change in changes]),
    ]
    return {
        "span": name,
        "is_embedded": is_embedded,
        "spans": [(key, label) for key, (label, _) in SPANS.items()],
        "width": geometry.WIDTH,
        "height": geometry.HEIGHT,
        "charts": [
            chart for chart in draw_charts(slot_samples, span, size, quota) if not chart.is_empty
        ],
        "times": "|".join(time_label(second, seconds) for second in span.slots),
        "time_ticks": [
            geometry.Tick(geometry.x_of(second, span), time_label(second, seconds))
            for second in geometry.time_ticks(span)
        ],
        "marks": marks(cluster, span, changes),
        "changes": list(reversed(changes))[:CHANGES_SHOWN],
        "changes_count": len(changes),
        "findings": [(finding, *LINKS.get(finding.id, MEMBERS)) for finding in findings],
        "is_sampled": cluster.is_monitored,
        "has_samples": len({sample.second for sample in slot_samples}) > 1,
    }


def _rows(cluster: Cluster) -> QuerySet[Sample]:
    # The grains let the query use the index.
    return Sample.objects.filter(cluster=cluster, grain_seconds__in=(FINE_SECONDS, COARSE_SECONDS))


def samples(cluster: Cluster, span: Span) -> list[SlotSample]:
    """Return the worst values of each member in each time slot."""
    rows = _rows(cluster).filter(second__gte=span.first, second__lt=span.until)
    return [
        SlotSample(
            second=row["slot"] * span.slot_seconds,
            member=row["member"],
            is_up=row["up"] > 0,
            was_down=row["up"] < row["count"],
            **{name: row[name] for name in MAXIMA},
        )
        for row in by_slot(rows, span.slot_seconds)
    ]


def draw_charts(
    slot_samples: list[SlotSample], span: Span, size: series.Line, quota: int
) -> list[geometry.Chart]:
    slow = {
        name: [(1000 * limit, f"{1000 * limit:.0f} ms: slow")] for name, limit, *_ in LATENCY_LIMITS
    }
    limits = []
    if quota > 0:
        limits = [
            (
                QUOTA_SHARE_MAX * quota,
                f"{100 * QUOTA_SHARE_MAX:.0f} % of the quota of {bytesize(quota)}",
            ),
            (float(quota), f"quota {bytesize(quota)}"),
        ]
    in_use = series.over_members(
        "in use", slot_samples, span, lambda sample: sample.db_in_use_bytes
    )
    revisions = series.over_members("revisions", slot_samples, span, lambda sample: sample.revision)
    last = max((sample.second for sample in slot_samples), default=0)
    members = len({sample.member for sample in slot_samples if sample.second == last})
    return [
        geometry.draw("Largest database", [size, in_use], span, in_bytes, limits, is_binary=True),
        geometry.draw(
            "Revisions per second", [series.rate(revisions, span.slot_seconds)], span, plain_number
        ),
        geometry.draw(
            "Apply lag (entries)",
            series.by_member(slot_samples, span, lambda sample: sample.applied_lag),
            span,
            plain_number,
        ),
        geometry.draw(
            "Round trip from the console",
            series.by_member(slot_samples, span, lambda sample: sample.round_trip_ms),
            span,
            in_milliseconds,
            slow["network"],
        ),
        *(
            geometry.draw(
                title, series.by_member(slot_samples, span, metric), span, in_milliseconds, limits
            )
            for title, metric, limits in (
                (
                    "Slowest log writes (fsync, 99th percentile)",
                    lambda sample: sample.fsync_ms,
                    slow["fsync"],
                ),
                (
                    "Slowest database commits (99th percentile)",
                    lambda sample: sample.commit_ms,
                    slow["commit"],
                ),
                (
                    "Slowest request apply time (99th percentile)",
                    lambda sample: sample.apply_ms,
                    [],
                ),
            )
        ),
        geometry.draw(
            "Free space in the database file",
            series.by_member(slot_samples, span, series.free_percent),
            span,
            in_percent,
            [(100 * FREE_SHARE_MAX, f"{100 * FREE_SHARE_MAX:.0f} %: fragmented")],
        ),
        geometry.draw(
            "Reachable members",
            [series.answering("reached", slot_samples, span)],
            span,
            plain_number,
            [(float(members), f"Expected: {members}")],
        ),
    ]


def in_bytes(value: float) -> str:
    return bytesize(int(value))


def in_milliseconds(value: float) -> str:
    return f"{value:.0f} ms" if value >= 10 or value == 0 else f"{value:.1f} ms"


def in_percent(value: float) -> str:
    return f"{value:.0f} %"


def plain_number(value: float) -> str:
    return f"{value:,.0f}" if value >= 10 or value == int(value) else f"{value:.2g}"


def time_label(second: int, span_seconds: int) -> str:
    """Format a Unix time as an axis label."""
    at = localtime(datetime.fromtimestamp(second, UTC))
    return at.strftime("%H:%M") if span_seconds <= 42 * 3600 else at.strftime("%m-%d")


def marks(cluster: Cluster, span: Span, changes: Iterable[LeaderChange]) -> list[geometry.Mark]:
    """Return chart markers for audited actions and leader changes."""
    first = datetime.fromtimestamp(span.first, UTC)
    rows = AuditRow.objects.filter(cluster=cluster, at__gte=first).order_by("-id")[:MARKS_MAX]
    markers = [
        geometry.Mark(
            geometry.x_of(int(row.at.timestamp()), span),
            f"{localtime(row.at):%Y-%m-%d %H:%M:%S} {row.account_name}: {row.action}"
            # With personal etcd users, the target may be a key that this person can't read.
            + ("" if cluster.asks_sign_in else f" {row.target[:60]}"),
            "audit",
        )
        for row in rows
    ]
    markers += [
        geometry.Mark(
            geometry.x_of(change.second, span),
            f"{localtime(datetime.fromtimestamp(change.second, UTC)):%Y-%m-%d %H:%M:%S} leader: "
            f"{change.before} → {change.after}, term {change.term}",
            "leader",
        )
        for change in changes
    ]
    return markers
