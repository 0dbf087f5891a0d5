"""The audit page: every write, newest first, paged by row id."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator

from django.db.models import QuerySet
from django.http import HttpRequest, HttpResponse, StreamingHttpResponse
from django.shortcuts import render
from django.urls import reverse

from console.models import AuditRow
from console.pages.audit.forms import FilterForm
from console.web.access import Who, allow
from console.web.errors import plain
from console.web.file_download import as_download
from console.web.key_urls import number_of
from console.web.layout import page_context

PAGE_ROWS = 50
EXPORT_CHUNK_ROWS = 500


@allow(Who.CONSOLE_ADMIN)
def export(request: HttpRequest) -> HttpResponse | StreamingHttpResponse:
    """Stream the rows that match the filter as NDJSON, newest first."""
    form = FilterForm(request, request.GET)
    if not form.is_valid():
        back = reverse("audit", query=request.GET)
        return plain(request, "Nothing was exported", "The filter is invalid.", 400, back=back)
    rows = form.rows()
    response = StreamingHttpResponse(_ndjson_chunks(rows), content_type="application/x-ndjson")
    return as_download(response, "audit.ndjson")


async def _ndjson_chunks(rows: QuerySet[AuditRow]) -> AsyncIterator[str]:
    """Read each chunk with a separate query, so that a slow download keeps no cursor open."""
    remaining = rows
    while chunk := [row async for row in remaining[:EXPORT_CHUNK_ROWS]]:
        yield "".join(map(_ndjson_line, chunk))
        remaining = rows.filter(id__lt=chunk[-1].id)


def _ndjson_line(row: AuditRow) -> str:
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
    form = FilterForm(request, request.GET)
    unlisted_choices = form.load_choices()
    rows = form.rows()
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
            "form": form,
            "unlisted_choices": unlisted_choices,
            "before": before,
        },
    )
