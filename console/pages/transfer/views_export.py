"""Views that download keys as an NDJSON or YAML file.

An export may not fit in memory, so the keys are read and sent one page at a time. All pages are
read at the same revision, so the file is consistent."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import chain

from channels.db import database_sync_to_async
from django.core.handlers.asgi import ASGIRequest
from django.http import HttpResponse, StreamingHttpResponse

from console.audit_log import note_read
from console.cluster_api import ClusterError, Reader
from console.domain.byte_text import describe_range, show
from console.domain.keys.view_options import ViewOptions
from console.domain.records import Part
from console.domain.roles import Role
from console.models import AuditRow
from console.pages.transfer.forms import ExportForm
from console.web.access import ConsoleRequest, allow
from console.web.errors import attempt, plain
from console.web.file_download import as_download, file_name
from console.web.key_urls import bytes_of
from kvserver.admin.imports.key_files import (
    FORMATS,
    encode_end,
    encode_entry,
    encode_error,
    encode_partial,
    encode_start,
)
from kvserver.client.key_ranges import KeyRange, after, one_key, prefix_range

PAGE_KEYS = 200
PAGE_BYTES = 2 * 2**20
CONTENT_TYPES = {"ndjson": "application/x-ndjson", "yaml": "application/yaml"}

_page_readers = ThreadPoolExecutor(2, "export")
"""The threads that read pages of keys. There are only two, because a response can use 100 MiB
of memory before it is cut to `PAGE_BYTES`."""


@allow(Role.VIEWER, own_ranges=True)
def export(request: ConsoleRequest) -> StreamingHttpResponse | HttpResponse:
    view_options = ViewOptions.from_query(request.GET)
    prefix = bytes_of(request.GET.get("prefix", ""))
    file_format = request.GET.get("format", "ndjson")
    if file_format not in FORMATS:
        return plain(request, "Unknown format", "Choose ndjson or yaml.", 400)
    reader = request.reader.reading(is_serializable=view_options.is_serializable)
    keys = prefix_range(prefix)
    with attempt("Exporting keys", section="keys"):
        # Read one key first, so that a failure shows an error page instead of an empty file.
        revision = view_options.revision or reader.newest_revision(keys)
        reader.part(keys, 1, revision)
    parts = reader.parts(keys)
    ranges = ", ".join(map(describe_range, parts))
    row = note_read(request, "export keys", ranges, f"revision {revision}")
    pages = _pages(reader, [keys], revision, file_format, row)
    name = file_name(prefix) if prefix else "all"
    if parts != [keys]:
        name += "-partial"
        reason = "it was exported by a user who may read only some of the keys"
        pages = chain([encode_partial(reason, file_format)], pages)
    response = _streamed(request, pages, file_format)
    return as_download(response, f"{request.cluster.slug}-{name}-r{revision}.{file_format}")


@allow(Role.VIEWER, "POST")
def export_selected(request: ConsoleRequest) -> StreamingHttpResponse:
    """Export the selected keys as NDJSON."""
    given = ExportForm.posted(request).cleaned_or_raise()
    reader = request.reader
    with attempt("Exporting keys", section="keys"):
        revision = given["rev"] or reader.newest_revision(one_key(given["key"][0]))
        keys = [key for key in given["key"] if reader.count(one_key(key), revision)]
    names = ", ".join(map(show, keys)) or "no keys"
    row = note_read(request, "export keys", names, f"revision {revision}")
    notice = encode_partial("it has only the keys that were selected", "ndjson")
    pages = chain([notice], _pages(reader, list(map(one_key, keys)), revision, "ndjson", row))
    response = _streamed(request, pages, "ndjson")
    return as_download(response, f"{request.cluster.slug}-{len(keys)}-keys.ndjson")


def _pages(
    reader: Reader, ranges: list[KeyRange], revision: int, file_format: str, row: AuditRow
) -> Iterator[bytes]:
    """Yield the export file, one page of keys at a time.

    If a read fails, record that in `row`, yield the error as the file's last line, and then raise
    it. Raising aborts the connection, so that the browser reports a failed download."""
    remaining_range: KeyRange | None
    limit = PAGE_KEYS
    is_first = True
    if start := encode_start(file_format):
        yield start
    try:
        for remaining_range in ranges:
            while remaining_range is not None:
                part = reader.part(remaining_range, limit, revision, has_values=True)
                page, remaining_range, limit = _first_page(
                    part, remaining_range, file_format, is_first=is_first
                )
                is_first = False
                # Free the response before yielding, because the memory budget counts only the page.
                del part
                yield page
    except ClusterError as error:
        row.outcome = AuditRow.Outcome.FAILED
        row.detail += f"; only a part was sent: {error.message}"
        row.save()
        yield encode_error(error.message, file_format)
        raise
    if end := encode_end(file_format):
        yield end


def _first_page(
    part: Part, keys: KeyRange, file_format: str, *, is_first: bool
) -> tuple[bytes, KeyRange | None, int]:
    """Encode the first keys of `part`, until the result has about `PAGE_BYTES`.

    `part` is the response to a read of the range `keys`. Return (encoded page, remaining key range
    or None, number of keys to read next)."""
    page = bytearray()
    for count, key in enumerate(part.keys, 1):
        has_more = count < len(part.keys) or part.has_more
        page += encode_entry(key, file_format, is_first=is_first and count == 1, has_more=has_more)
        is_cut = count < len(part.keys) and len(page) >= PAGE_BYTES
        needs_next_part = count == len(part.keys) and part.has_more
        if is_cut or needs_next_part:
            keys_per_page = count * PAGE_BYTES // len(page) + 1
            return bytes(page), KeyRange(after(key.key), keys.end), min(keys_per_page, PAGE_KEYS)
    return bytes(page), None, PAGE_KEYS


def _streamed(
    request: ConsoleRequest, pages: Iterator[bytes], file_format: str
) -> StreamingHttpResponse:
    body = _iterate_in_thread(pages) if isinstance(request, ASGIRequest) else pages
    return StreamingHttpResponse(body, content_type=CONTENT_TYPES[file_format])


async def _iterate_in_thread(pages: Iterator[bytes]) -> AsyncIterator[bytes]:
    next_page = database_sync_to_async(
        lambda: next(pages, None), thread_sensitive=False, executor=_page_readers
    )
    while (page := await next_page()) is not None:
        yield page
