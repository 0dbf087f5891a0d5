"""Exports keys as a file. A range is streamed page by page at one revision, in bounded memory."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator

from asgiref.sync import sync_to_async
from django.core.handlers.asgi import ASGIRequest
from django.http import HttpResponse, StreamingHttpResponse

from console.audit_log import note_read
from console.cluster_api import ClusterError, Reader
from console.cluster_api.limited_reader import LimitedReader
from console.domain.byte_text import describe_range, show
from console.domain.keys.view_options import ViewOptions
from console.domain.records import read_parts
from console.domain.roles import Role
from console.pages.transfer.forms import ExportForm
from console.web.access import ConsoleRequest, allow
from console.web.errors import attempt, plain
from console.web.file_download import as_download, file_name
from console.web.key_urls import bytes_of
from kvserver.admin.key_files import FORMATS, encode_entry, encode_error
from kvserver.client.key_ranges import KeyRange, prefix_range

PAGE_KEYS = 200
TYPES = {"ndjson": "application/x-ndjson", "yaml": "application/yaml"}


@allow(Role.VIEWER, own_ranges=True)
def export(request: ConsoleRequest) -> StreamingHttpResponse | HttpResponse:
    view_options = ViewOptions.from_query(request.GET)
    prefix = bytes_of(request.GET.get("prefix", ""))
    kind = request.GET.get("format", "ndjson")
    if kind not in FORMATS:
        return plain(request, "Unknown format", "Choose ndjson or yaml.", 400)
    reader = request.reader.reading(is_serializable=view_options.is_serializable)
    keys = prefix_range(prefix)
    with attempt("Exporting keys", section="keys"):
        # If reading fails at the start, an error page is shown instead of an empty file.
        revision = view_options.revision or reader.newest_revision(keys)
        reader.part(keys, 1, revision)
    note_read(request, "export keys", describe_range(keys), f"revision {revision}")
    pages = export_chunks(reader, keys, revision, kind)
    body = _iterate_in_thread(pages) if isinstance(request, ASGIRequest) else pages
    response = StreamingHttpResponse(body, content_type=TYPES[kind])
    name = file_name(prefix) if prefix else "all"
    if isinstance(reader, LimitedReader) and reader.parts(keys) != [keys]:
        name += "-partial"
    return as_download(response, f"{request.cluster.slug}-{name}-r{revision}.{kind}")


@allow(Role.VIEWER, "POST")
def export_selected(request: ConsoleRequest) -> HttpResponse:
    """Export the selected keys as NDJSON."""
    given = ExportForm.posted(request).checked()
    keys, revision = given["key"], given["rev"]
    with attempt("Exporting keys", section="keys"):
        found = request.reader.keys_at(keys, revision)
    note_read(request, "export keys", ", ".join(map(show, keys)))
    body = b"".join(encode_entry(key, "ndjson") for key in found if key)
    response = HttpResponse(body, content_type=TYPES["ndjson"])
    return as_download(response, f"{request.cluster.slug}-{len(keys)}-keys.ndjson")


def export_chunks(reader: Reader, keys: KeyRange, revision: int, kind: str) -> Iterator[bytes]:
    """Yield the export file, one page of keys at a time. After a failure, the last line is the
    error."""
    parts = read_parts(lambda rest: reader.part(rest, PAGE_KEYS, revision, has_values=True), keys)
    try:
        for part in parts:
            yield b"".join(encode_entry(key, kind) for key in part)
    except ClusterError as error:
        yield encode_error(f"{error.code}: {error.message}", kind)


async def _iterate_in_thread(pages: Iterator[bytes]) -> AsyncIterator[bytes]:
    next_page = sync_to_async(lambda: next(pages, None), thread_sensitive=False)
    while (page := await next_page()) is not None:
        yield page
