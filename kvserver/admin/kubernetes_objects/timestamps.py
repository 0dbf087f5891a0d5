"""Converts Kubernetes' timestamps, `metav1.Time` and `MicroTime`, between protobuf and JSON.

JSON has RFC 3339 text. Protobuf has the Unix seconds in field 1, and the nanoseconds in field 2."""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta
from typing import Final

from kvserver.admin.kubernetes_objects.errors import ObjectError
from kvserver.admin.kubernetes_objects.read_fields import read_fields
from kvserver.wire.fields import VARINT, signed, write_field

FORM: Final = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(?P<fraction>\.\d{1,9})?(Z|[+-]\d\d:\d\d)")
EPOCH: Final = datetime(1970, 1, 1)
ZERO_SECONDS: Final = int((datetime.min - EPOCH).total_seconds())
"""Go's zero time, which JSON shows as null."""


def read_time(data: bytes) -> str | None:
    """Decode a time to text with whole seconds, or to None if it is unset. Raises ObjectError if
    the time is malformed or out of range."""
    moment, _ = _read(data)
    return None if moment is None else f"{moment.isoformat()}Z"


def read_microtime(data: bytes) -> str | None:
    """Decode a time to text with microseconds, or to None if it is unset. Raises ObjectError if
    the time is malformed or out of range."""
    moment, nanoseconds = _read(data)
    if moment is None:
        return None
    return f"{moment.isoformat()}.{nanoseconds // 1000:06d}Z"


def _read(data: bytes) -> tuple[datetime | None, int]:
    """Decode a timestamp into a time in whole seconds and the remaining nanoseconds."""
    numbers = {number: value for number, _, value in read_fields(data) if isinstance(value, int)}
    seconds = signed(numbers.get(1, 0))
    nanoseconds = signed(numbers.get(2, 0))
    if not data or seconds == ZERO_SECONDS:
        return None, 0
    try:
        return EPOCH + timedelta(seconds=seconds), nanoseconds
    except OverflowError:
        raise ObjectError(
            f"the Unix time {seconds} is out of range; the year must be 1 to 9999"
        ) from None


def write_time(text: str | None, *, keeps_fraction: bool = False) -> bytes:
    """Encode an RFC 3339 time as protobuf. Raises ObjectError if the text is invalid."""
    if text is None:
        return b""
    match = FORM.fullmatch(text) if isinstance(text, str) else None
    try:
        if match is None:
            raise ValueError
        fraction = match["fraction"] or ""
        moment = datetime.fromisoformat(text.replace(fraction, "", 1))
        since = moment - EPOCH.replace(tzinfo=UTC)
    except (ValueError, OverflowError):
        raise ObjectError(
            f"{text!r} is not a valid time; expected the form 2026-01-31T12:00:00Z"
        ) from None
    seconds = since.days * 86400 + since.seconds
    if seconds == ZERO_SECONDS:
        return b""
    microseconds = 0
    if keeps_fraction:
        digits = fraction.removeprefix(".")
        microseconds = int(digits[:6].ljust(6, "0"))
    return write_field(1, VARINT, seconds) + write_field(2, VARINT, microseconds * 1000)
