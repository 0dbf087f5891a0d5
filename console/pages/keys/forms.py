"""Reads a range or a selection of keys from a request."""

from __future__ import annotations

from console.domain.byte_text import show
from console.web.access import ConsoleRequest
from console.web.key_urls import BadAddress, bytes_of
from kvserver.admin.batches import OPS_MAX
from kvserver.client.key_ranges import KeyRange, prefix_range


def range_of(request: ConsoleRequest) -> tuple[KeyRange, dict[str, str], bytes]:
    """Parse a key range from `prefix`, or from `start` and `end`. Raises `BadAddress`.

    Return the range, the form fields that describe it, and the prefix (empty if there is none).
    """
    fields = request.POST if request.method == "POST" else request.GET
    if "start" in fields:
        start, end = bytes_of(fields["start"]), bytes_of(fields.get("end", ""))
        if not start or not end:
            raise BadAddress("a range needs a start and an end")
        return KeyRange(start, end), {"start": show(start), "end": show(end)}, b""
    if "prefix" not in fields:
        raise BadAddress("the URL doesn't specify a range")
    prefix = bytes_of(fields["prefix"])
    return prefix_range(prefix), {"prefix": show(prefix)}, prefix


def selected_keys(request: ConsoleRequest) -> list[bytes]:
    """Return the sorted keys from the request's `key` parameters. Raises `BadAddress`."""
    fields = request.POST if request.method == "POST" else request.GET
    keys = sorted({bytes_of(text) for text in fields.getlist("key")} - {b""})
    if not keys:
        raise BadAddress("no key is selected")
    if len(keys) > OPS_MAX:
        raise BadAddress(f"more than {OPS_MAX} keys are selected")
    return keys
