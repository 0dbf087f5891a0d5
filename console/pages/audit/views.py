"""The audit page: every write, newest first, paged by row id."""

from __future__ import annotations

import json
from dataclasses import dataclass
from datetime import date, datetime, time, timedelta
from urllib.parse import urlencode

from django.db.models import Q, QuerySet
from django.http import HttpRequest, HttpResponse, StreamingHttpResponse
from django.shortcuts import render
from django.utils.timezone import get_current_timezone

from console.models import AuditRow
from console.web.access import Who, allow
from console.web.key_urls import number_of
from console.web.layout import page_context

PAGE_ROWS = 50
CHOICES_MAX = 200
EXPORT_CHUNK_ROWS = 500


@dataclass(frozen=True, slots=True)
class Filter:
    """The filter of the audit page. `since` and `until` are inclusive dates in the user's zone."""

    search_text: str = ""
    outcome: str = ""
    account: str = ""
    cluster: str = ""
    action: str = ""
    since: date | None = None
    until: date | None = None
    problem: str = ""

    @classmethod
    def of(cls, request: HttpRequest) -> Filter:
        query = request.GET
        days, problem = {}, ""
        for name in ("since", "until"):
            try:
                days[name] = _date(query[name]) if query.get(name) else None
            except ValueError:
                days[name], problem = None, "Enter a date such as 2026-01-31."
        outcome = query.get("outcome", "")
        return cls(
            search_text=query.get("q", "")[:200],
            outcome=outcome if outcome in AuditRow.Outcome.values else "",
            account=query.get("account", "")[:200],
            cluster=query.get("cluster", "")[:200],
            action=query.get("action", "")[:200],
            since=days["since"],
            until=days["until"],
            problem=problem,
        )

    @property
    def query(self) -> str:
        """The filter as a query string, for links to other pages of the result."""
        params = {
            "q": self.search_text,
            "outcome": self.outcome,
            "account": self.account,
            "cluster": self.cluster,
            "action": self.action,
            "since": self.since.isoformat() if self.since else "",
            "until": self.until.isoformat() if self.until else "",
        }
        return urlencode({name: value for name, value in params.items() if value})

    @property
    def is_on(self) -> bool:
        return bool(self.query)

    def rows(self) -> QuerySet[AuditRow]:
        rows = AuditRow.objects.all()
        if self.search_text:
            rows = rows.filter(
                Q(account_name__icontains=self.search_text)
                | Q(cluster_name__icontains=self.search_text)
                | Q(action__icontains=self.search_text)
                | Q(target__icontains=self.search_text)
            )
        for field, value in (
            ("outcome", self.outcome),
            ("account_name", self.account),
            ("cluster_name", self.cluster),
            ("action", self.action),
        ):
            if value:
                rows = rows.filter(**{field: value})
        if self.since:
            rows = rows.filter(
                at__gte=datetime.combine(self.since, time.min, get_current_timezone())
            )
        if self.until:
            end = datetime.combine(self.until, time.min, get_current_timezone()) + timedelta(days=1)
            rows = rows.filter(at__lt=end)
        return rows


def _date(text: str) -> date:
    """Parse a date that every time zone can represent. Raises ValueError."""
    day = date.fromisoformat(text)
    if not date.min < day < date.max:
        raise ValueError(text)
    return day


def _filter_choices() -> dict[str, list[str]]:
    """Return the accounts, clusters and actions that the filter offers."""
    return {
        "accounts": _distinct("account_name"),
        "clusters": _distinct("cluster_name"),
        "actions": _distinct("action"),
    }


def _distinct(field: str) -> list[str]:
    rows = AuditRow.objects.exclude(**{field: ""}).order_by(field)
    return list(rows.values_list(field, flat=True).distinct()[:CHOICES_MAX])


@allow(Who.CONSOLE_ADMIN)
def export(request: HttpRequest) -> StreamingHttpResponse:
    """Export the rows that match the filter as NDJSON, newest first.

    Rows are read in chunks to limit memory use.
    """
    rows = Filter.of(request).rows().iterator(chunk_size=EXPORT_CHUNK_ROWS)
    response = StreamingHttpResponse(map(_line, rows), content_type="application/x-ndjson")
    response["Content-Disposition"] = 'attachment; filename="audit.ndjson"'
    return response


def _line(row: AuditRow) -> str:
    fields = {
        "id": row.pk,
        "at": row.at.isoformat(),
        "account": row.account_name,
        "address": row.address,
        "cluster": row.cluster_name,
        "action": row.action,
        "target": row.target,
        "command": row.command,
        # Use strings for 64-bit numbers, because some JSON parsers would round them.
        "revision_before": None if row.revision_before is None else str(row.revision_before),
        "revision_after": None if row.revision_after is None else str(row.revision_after),
        "outcome": row.outcome,
        "detail": row.detail,
    }
    return json.dumps(fields, ensure_ascii=False) + "\n"


@allow(Who.CONSOLE_ADMIN)
def audit(request: HttpRequest) -> HttpResponse:
    row_filter = Filter.of(request)
    rows = row_filter.rows()
    if before := number_of(request.GET.get("before", "")):
        rows = rows.filter(id__lt=before)
    page = list(rows[: PAGE_ROWS + 1])
    return render(
        request,
        "audit/list.html",
        {
            **page_context("audit"),
            "rows": page[:PAGE_ROWS],
            "older": page[PAGE_ROWS - 1].id if len(page) > PAGE_ROWS else None,
            "filter": row_filter,
            "query": row_filter.query,
            "outcomes": AuditRow.Outcome.choices,
            "names": _filter_choices(),
            "is_first": not before,
        },
    )
