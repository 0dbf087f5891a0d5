"""Views that chart a cluster's recorded health. static/pages/charts.js draws the charts.

The console regularly stores the metrics of each member (samples). For a chart, the chosen period
(`span`) is divided into time slots of equal length. Each slot becomes one point, computed from the
highest values that were measured in it."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from time import time
from typing import Any

from django import forms
from django.db.models import Min, QuerySet
from django.http import HttpResponse
from django.shortcuts import render

from console.cluster_api.personal_credentials import with_stored_user
from console.domain.byte_size import bytesize
from console.domain.charts import series
from console.domain.charts.series import Line, SlotSample, TimeSpan
from console.domain.cluster.verdict import LINKS, MEMBERS
from console.domain.roles import Role
from console.models import Cluster, Sample
from console.monitoring.sampler import Poll, sampler
from console.monitoring.thinning import (
    COARSE_SECONDS,
    FINE_KEPT_SECONDS,
    FINE_SECONDS,
    MAXIMA,
    by_slot,
)
from console.pages.charts.events import alert_events, change_events, gap_events, outage_events
from console.web.access import ConsoleRequest, allow
from console.web.forms import Form
from console.web.key_urls import page_url
from console.web.layout import page_context
from console.web.visibility import may_open
from kvserver.admin.health.latency_checks import SLOW_SECONDS
from kvserver.admin.health.model import Finding
from kvserver.admin.health.storage_checks import FREE_SHARE_MAX, QUOTA_SHARE_MAX

SPANS = {
    "1h": ("1 hour", 3600),
    "6h": ("6 hours", 6 * 3600),
    "24h": ("24 hours", 24 * 3600),
    "7d": ("7 days", 7 * 86400),
    "90d": ("90 days", 90 * 86400),
}
"""The time ranges that charts offer: label and duration in seconds."""
DEFAULT_SPAN = "1h"
TABLE_ROWS = 12
CURRENT_SECONDS = 4 * FINE_SECONDS
"""The age after which a sample no longer counts as current."""
UNIX_SECONDS_MAX = 2**33
OVERVIEW_CHARTS = 3
"""The number of charts on the overview page, which has room for one row."""
SLOW_THRESHOLDS = {
    "fsync": (("Slow if sustained", 1000 * SLOW_SECONDS["fsync"]),),
    "commit": (("Slow if sustained", 1000 * SLOW_SECONDS["commit"]),),
    "network": (("Slow with default timeouts", 1000 * SLOW_SECONDS["network"]),),
}


class PeriodForm(Form):
    """The period to show: a `span` that ends now or, after zooming, two Unix times."""

    span = forms.ChoiceField(choices=[(name, name) for name in SPANS], required=False)
    first = forms.IntegerField(min_value=1, max_value=UNIX_SECONDS_MAX, required=False)
    until = forms.IntegerField(min_value=1, max_value=UNIX_SECONDS_MAX, required=False)


@dataclass(frozen=True, slots=True)
class Chart:
    """A chart. `unit` is a key of `FORMATS`, and `limits` are thresholds as (name, value)."""

    title: str
    unit: str
    lines: list[Line]
    limits: tuple[tuple[str, float], ...] = ()
    newest: tuple[float | None, ...] = ()
    """The value of each line that the legend shows while the pointer isn't over the chart."""

    @property
    def is_empty(self) -> bool:
        return all(value is None for line in self.lines for _, value in line.points)

    @property
    def as_json(self) -> str:
        """The data for charts.js. A limit above four times the largest value is left out, because
        scaling the axis to that limit would flatten the lines."""
        largest = max(line.largest for line in self.lines)
        lines = []
        for line in self.lines:
            values = [None if value is None else round(value, 2) for _, value in line.points]
            lines.append((line.name, values))
        limits = [(name, limit) for name, limit in self.limits if 0 < limit <= 4 * largest]
        return json.dumps(
            {"unit": self.unit, "lines": lines, "limits": limits, "newest": self.newest}
        )

    @property
    def rows(self) -> list[tuple[int, list[str]]]:
        """The chart as a short table of evenly spaced points, newest first. Each row is (Unix time,
        the formatted value of each of the chart's lines)."""
        slots = list(zip(*(line.points for line in self.lines), strict=True))
        stride = len(slots) // TABLE_ROWS + 1
        rows = []
        for points in slots[::-stride]:
            second, _ = points[0]
            texts = ["–" if value is None else FORMATS[self.unit](value) for _, value in points]
            rows.append((second, texts))
        return rows


FORMATS: dict[str, Callable[[float], str]] = {
    "bytes": lambda value: bytesize(int(value)),
    "ms": "{:.1f} ms".format,
    "%": "{:.0f} %".format,
    "": lambda value: f"{round(value, 2):,g}",
}


@allow(Role.VIEWER)
def over_time(request: ConsoleRequest) -> HttpResponse:
    context = page_context("overview", "Health over time", "Over time") | chart_context(request)
    return render(request, "charts/page.html", context)


@allow(Role.VIEWER)
def over_time_live(request: ConsoleRequest) -> HttpResponse:
    """Render only the charts, for polling. The overview embeds them below its own diagnosis."""
    context = chart_context(request) | {"is_embedded": "embedded" in request.GET}
    if context["is_embedded"]:
        context["charts"] = context["charts"][:OVERVIEW_CHARTS]
    return render(request, "charts/_charts.html", context)


def chart_context(request: ConsoleRequest, member: str = "") -> dict[str, Any]:
    """Return the template context for the cluster's charts, in the period that the URL selects.
    With `member` (a hexadecimal ID), the charts show only that member."""
    cluster = request.cluster
    form = PeriodForm(request, request.GET)
    now = int(time())
    chosen = form.cleaned_data if form.is_valid() else {}
    span_name = chosen.get("span") or DEFAULT_SPAN
    until = min(chosen.get("until") or now, now)
    _, span_seconds = SPANS[span_name]
    _, span_seconds_max = SPANS["90d"]
    first = chosen.get("first") or until - span_seconds
    first = max(first, until - span_seconds_max)
    is_zoomed = bool(chosen.get("first"))
    span = _span_of(cluster, first, until, now=now, is_zoomed=is_zoomed)
    includes_now = span.until > now
    poll = sampler.latest(with_stored_user(cluster) if cluster.is_monitored else cluster)
    slot_samples = _with_removed_marked(samples(cluster, span), poll)
    events = alert_events(cluster, first, until)
    events += outage_events(_rows_in(cluster, span), slot_samples)
    events += gap_events(slot_samples, span) + change_events(cluster, span)
    events.sort(key=lambda event: -event.first)
    growth_limit = 0 if poll and poll.health.is_growth_bounded else _quota_bytes(slot_samples)
    findings = [
        *(poll.health.problems if poll and "embedded" not in request.GET else ()),
        *series.check_growth(_file_sizes(slot_samples, span), growth_limit),
    ]
    charts = _charts(slot_samples, span, member)
    if includes_now:  # the last slot may be hours long, so use the latest samples instead
        end = series.latest_span(now, CURRENT_SECONDS, FINE_SECONDS)
        charts = _with_newest(charts, samples(cluster, end), end, member)
    else:
        charts = _with_newest(charts, slot_samples, span, member)
    if member:
        url = page_url(cluster, "member", member=member, span=span_name)
    else:
        url = page_url(cluster, "over_time", span=span_name)
    marks = [asdict(event) for event in events if event.kind != "omitted"]
    return {
        "charts_url": url,
        "span_name": span_name,
        "is_zoomed": is_zoomed,
        "span": span,
        "spans": [(key, label) for key, (label, _) in SPANS.items()],
        "charts": [chart for chart in charts if not chart.is_empty],
        "timeline": json.dumps({"span": asdict(span), "events": marks}),
        "events": events,
        "problems": list(dict.fromkeys(event.name for event in events if event.is_problem)),
        "has_gaps": any(event.kind == "gap" for event in events),
        "findings": [(each, *_link(request, each)) for each in findings if includes_now],
        "is_sampled": cluster.is_monitored,
        "has_samples": len({sample.second for sample in slot_samples}) > 1,
    }


def _link(request: ConsoleRequest, finding: Finding) -> tuple[str, str]:
    """Return the link text and the URL name of the page about `finding` for this account."""
    text, page = LINKS.get(finding.id, MEMBERS)
    return (text, page) if may_open(request.cluster, request.user, page) else MEMBERS


def _span_of(cluster: Cluster, first: int, until: int, *, now: int, is_zoomed: bool) -> TimeSpan:
    """Divide a period into time slots. Unless the user has zoomed, start at the oldest sample."""
    oldest = _sample_rows(cluster).filter(second__gte=first).aggregate(at=Min("second"))["at"]
    is_coarse = max(first, oldest or 0) < now - FINE_KEPT_SECONDS
    slot_seconds_min = COARSE_SECONDS if is_coarse else 0
    return series.fitted_span(first, until, None if is_zoomed else oldest, slot_seconds_min)


def _sample_rows(cluster: Cluster) -> QuerySet[Sample]:
    # The condition on `grain_seconds` lets the query use the index.
    return Sample.objects.filter(cluster=cluster, grain_seconds__in=(FINE_SECONDS, COARSE_SECONDS))


def _rows_in(cluster: Cluster, span: TimeSpan) -> QuerySet[Sample]:
    return _sample_rows(cluster).filter(second__gte=span.first, second__lt=span.until)


def samples(cluster: Cluster, span: TimeSpan) -> list[SlotSample]:
    """Return one sample for each member and time slot, with the maximum of each metric."""
    return [
        SlotSample(
            second=row["slot"] * span.slot_seconds,
            member=row["member"],
            is_up=row["up"] > 0,
            was_down=row["up"] < row["count"],
            **{name: row[name] for name in MAXIMA},
        )
        for row in by_slot(_rows_in(cluster, span), span.slot_seconds)
    ]


def _with_removed_marked(slot_samples: list[SlotSample], poll: Poll | None) -> list[SlotSample]:
    """Add "(removed)" to the names of former members, because a replacement may reuse the name."""
    if poll is None or not poll.health.has_member_list:
        return slot_samples
    current = {row.member.hex_id for row in poll.health.rows}
    return [
        sample if sample.member in current else replace(sample, name=f"{sample.name} (removed)")
        for sample in slot_samples
    ]


def _with_newest(
    charts: list[Chart], slot_samples: list[SlotSample], span: TimeSpan, member: str
) -> list[Chart]:
    """Give each chart the values of its lines in the last slot of `span` that was sampled. A member
    that was down or removed at that time has no value."""
    last = max((sample.second for sample in slot_samples), default=span.first)
    result = []
    for chart, source in zip(charts, _charts(slot_samples, span, member), strict=True):
        values = {line.member or line.name: dict(line.points)[last] for line in source.lines}
        newest = tuple(values.get(line.member or line.name) for line in chart.lines)
        result.append(replace(chart, newest=newest))
    return result


def _charts(slot_samples: list[SlotSample], span: TimeSpan, member: str) -> list[Chart]:
    if member:
        return member_charts([sample for sample in slot_samples if sample.member == member], span)
    return cluster_charts(slot_samples, span)


def _file_sizes(slot_samples: list[SlotSample], span: TimeSpan) -> Line:
    return series.max_over_members("File", slot_samples, span, lambda sample: sample.db_size_bytes)


def _quota_bytes(slot_samples: list[SlotSample]) -> int:
    return max((sample.db_quota_bytes for sample in slot_samples), default=0)


def cluster_charts(slot_samples: list[SlotSample], span: TimeSpan) -> list[Chart]:
    """The charts of the whole cluster."""

    def by_member(field: str) -> list[Line]:
        return series.by_member(slot_samples, span, lambda sample: getattr(sample, field))

    in_use = series.max_over_members(
        "In use", slot_samples, span, lambda sample: sample.db_in_use_bytes
    )
    revisions = series.max_over_members(
        "Revisions", slot_samples, span, lambda sample: sample.revision
    )
    quota = _quota_bytes(slot_samples)
    quota_thresholds = ("Almost full", QUOTA_SHARE_MAX * quota), ("Quota", quota)
    free = series.by_member(slot_samples, span, series.free_percent)
    return [
        Chart("Requests per second", "", by_member("requests_per_second")),
        Chart(
            "WAL writes (fsync, 99th percentile)",
            "ms",
            by_member("fsync_ms"),
            SLOW_THRESHOLDS["fsync"],
        ),
        Chart(
            "Largest database", "bytes", [_file_sizes(slot_samples, span), in_use], quota_thresholds
        ),
        Chart("Reachable members", "", [series.answering("Members", slot_samples, span)]),
        Chart("Revisions per second", "", [series.rate(revisions, span.slot_seconds)]),
        Chart("Apply lag (entries)", "", by_member("applied_lag")),
        Chart("Round trip from the console", "ms", by_member("round_trip_ms")),
        Chart(
            "Database commits (99th percentile)",
            "ms",
            by_member("commit_ms"),
            SLOW_THRESHOLDS["commit"],
        ),
        Chart("Request apply time (99th percentile)", "ms", by_member("apply_ms")),
        Chart("Free pages in the file", "%", free, (("Fragmented", 100 * FREE_SHARE_MAX),)),
    ]


def member_charts(slot_samples: list[SlotSample], span: TimeSpan) -> list[Chart]:
    """The charts of one member, from its samples."""

    def line(name: str, field: str) -> Line:
        values = {sample.second: getattr(sample, field) for sample in slot_samples}
        return Line(name, tuple((slot, values.get(slot)) for slot in span.slots))

    requests = [line("Requests", "requests_per_second"), line("Errors", "errors_per_second")]
    durations = [line("Reads", "read_ms"), line("Writes", "write_ms")]
    syncs = [line("WAL", "fsync_ms"), line("Database", "commit_ms")]
    peers = [line("All peers", "peer_ms")]
    return [
        Chart("Requests and errors per second", "", requests),
        Chart("Request latency (99th percentile)", "ms", durations),
        Chart("Disk syncs (99th percentile)", "ms", syncs),
        Chart("Round trips to peers (99th percentile)", "ms", peers, SLOW_THRESHOLDS["network"]),
        Chart("CPU", "%", [line("Share of one core", "cpu_percent")]),
        Chart("Memory", "bytes", [line("Resident", "memory_bytes")]),
        Chart("Watchers", "", [line("Watchers", "watchers")]),
    ]
