"""Health over time: charts of the console's samples, with the actions on the cluster."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import UTC, datetime
from time import time
from typing import Any

from django.http import HttpResponse
from django.shortcuts import render

from console.domain.byte_size import bytesize
from console.domain.charts import geometry, series
from console.domain.charts.series import SlotSample, Span
from console.domain.roles import Role
from console.models import AuditRow, Cluster, LeaderChange, Sample
from console.monitoring.thinning import COARSE_SECONDS, FINE_SECONDS, MAXIMA, by_slot
from console.web.access import ConsoleRequest, allow
from console.web.layout import page_context

SPANS = {
    "1h": ("1 hour", 3600, 30),
    "6h": ("6 hours", 6 * 3600, 180),
    "24h": ("24 hours", 24 * 3600, 600),
    "7d": ("7 days", 7 * 86400, 3600),
    "90d": ("90 days", 90 * 86400, 12 * 3600),
}
"""Words, seconds, seconds of a slot: 120 to 180 slots a chart."""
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
    """The region alone, for the poll."""
    context = chart_context(request.cluster, request.GET.get("span", DEFAULT_SPAN))
    return render(request, "charts/_charts.html", context)


def chart_context(cluster: Cluster, wanted: str) -> dict[str, Any]:
    name = wanted if wanted in SPANS else DEFAULT_SPAN
    _, seconds, slot = SPANS[name]
    until = (int(time()) // slot + 1) * slot
    span = Span(until - seconds, until, slot)
    seen = samples(cluster, span)
    changes = list(
        LeaderChange.objects.filter(cluster=cluster, second__gte=span.first)
        .exclude(before="")
        .order_by("second")
    )
    size = series.over_members("size", seen, span, lambda one: one.db_size_bytes)
    return {
        "span": name,
        "spans": [(key, words) for key, (words, _, _) in SPANS.items()],
        "width": geometry.WIDTH,
        "height": geometry.HEIGHT,
        "charts": drawn(seen, span, size),
        "times": "|".join(time_label(second, seconds) for second in span.slots),
        "time_ticks": [
            geometry.Tick(geometry.x_of(second, span), time_label(second, seconds))
            for second in geometry.time_ticks(span)
        ],
        "marks": marks(cluster, span, changes),
        "changes": list(reversed(changes))[:CHANGES_SHOWN],
        "changes_count": len(changes),
        "findings": series.findings(seen, span, [change.second for change in changes]),
        "is_sampled": not cluster.asks_sign_in,
        "has_samples": bool(seen),
    }


def samples(cluster: Cluster, span: Span) -> list[SlotSample]:
    """The worst of each member in each slot."""
    rows = Sample.objects.filter(
        cluster=cluster,
        grain_seconds__in=(FINE_SECONDS, COARSE_SECONDS),  # the index begins with these
        second__gte=span.first,
        second__lt=span.until,
    )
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


def drawn(seen: list[SlotSample], span: Span, size: series.Line) -> list[geometry.Chart]:
    quota = max((one.db_quota_bytes for one in seen), default=0)
    limits = []
    if quota > 0:
        limits = [
            (series.QUOTA_SHARE * quota, f"95 % of the quota of {bytesize(quota)}"),
            (float(quota), f"quota {bytesize(quota)}"),
        ]
    in_use = series.over_members("in use", seen, span, lambda one: one.db_in_use_bytes)
    revisions = series.over_members("revisions", seen, span, lambda one: one.revision)
    last = max((one.second for one in seen), default=0)
    members = len({one.member for one in seen if one.second == last})
    return [
        geometry.draw("Largest database", [size, in_use], span, in_bytes, limits, is_binary=True),
        geometry.draw(
            "Revisions per second", [series.rate(revisions, span.slot_seconds)], span, plain_number
        ),
        geometry.draw(
            "Applied lag, entries",
            series.by_member(seen, span, lambda one: one.applied_lag),
            span,
            plain_number,
        ),
        geometry.draw(
            "Round trip from the console",
            series.by_member(seen, span, lambda one: one.round_trip_ms),
            span,
            in_milliseconds,
            [(series.SLOW_MS, "150 ms: slow")],
        ),
        *(
            geometry.draw(title, series.by_member(seen, span, pick), span, in_milliseconds, limits)
            for title, pick, limits in (
                (
                    "Slowest log writes (fsync, 99th percentile)",
                    lambda one: one.fsync_ms,
                    [(series.SLOW_FSYNC_MS, "500 ms: etcdHighFsyncDurations")],
                ),
                (
                    "Slowest database commits (99th percentile)",
                    lambda one: one.commit_ms,
                    [(series.SLOW_COMMIT_MS, "250 ms: etcdHighCommitDurations")],
                ),
                ("Slowest requests while applied (99th percentile)", lambda one: one.apply_ms, []),
            )
        ),
        geometry.draw(
            "Free share of the database file",
            series.by_member(seen, span, series.free_percent),
            span,
            in_percent,
            [(100 * (1 - series.FRAGMENTED_SHARE), "50 %: fragmented")],
        ),
        geometry.draw(
            "Members that answer",
            [series.answering("answer", seen, span)],
            span,
            plain_number,
            [(float(members), f"all {members}: below it etcdMembersDown")],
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
    """In UTC, as everywhere."""
    at = datetime.fromtimestamp(second, UTC)
    return at.strftime("%H:%M") if span_seconds <= 86400 else at.strftime("%m-%d")


def marks(cluster: Cluster, span: Span, changes: Iterable[LeaderChange]) -> list[geometry.Mark]:
    """Actions through this console and leader changes, for the time line."""
    first = datetime.fromtimestamp(span.first, UTC)
    rows = AuditRow.objects.filter(cluster=cluster, at__gte=first).order_by("-id")[:MARKS_MAX]
    found = [
        geometry.Mark(
            geometry.x_of(int(row.at.timestamp()), span),
            f"{row.at:%m-%d %H:%M:%S} {row.account_name}: {row.action} {row.target[:60]}",
            "audit",
        )
        for row in rows
    ]
    found += [
        geometry.Mark(
            geometry.x_of(change.second, span),
            f"{datetime.fromtimestamp(change.second, UTC):%m-%d %H:%M:%S} leader: "
            f"{change.before} → {change.after}, term {change.term}",
            "leader",
        )
        for change in changes
    ]
    return found
