"""Converts between key ranges and the ways to enter them in a form, such as a prefix."""

from __future__ import annotations

from kvserver.client.key_ranges import FROM_NUL, KeyRange, prefix_end

SHAPES = {
    "key": "exactly this key",
    "prefix": "every key with this prefix",
    "from": "every key from this one on",
    "range": "from this key up to another",
    "all": "every key",
}
"""The ways to enter a key range in a form, such as one key or a prefix, in menu order."""


def bounds(shape: str, key: bytes, end: bytes = b"") -> tuple[bytes, bytes]:
    """Convert a form's range to etcd's `key` and `range_end`. `shape` is one of SHAPES. Raises
    ValueError if input is missing, or the end isn't after the start."""
    if shape not in SHAPES:
        raise ValueError("choose a range type")
    if shape == "all" or (not key and shape in {"prefix", "from"}):
        return FROM_NUL, FROM_NUL  # an empty key is refused by newer servers (spec/auth.md §4)
    if not key:
        raise ValueError("enter a key")
    if shape == "key":
        return key, b""
    if shape == "prefix":
        return key, prefix_end(key)
    if shape == "from":
        return key, FROM_NUL
    if not end or end <= key:
        raise ValueError("the end must come after the start; it is not included in the range")
    return key, end


def shape_of(key: bytes, range_end: bytes) -> str:
    """Return the entry of SHAPES, such as one key or a prefix, that best describes a key range."""
    if not range_end:
        return "key"
    if range_end == FROM_NUL:
        return "all" if key <= FROM_NUL else "from"
    return "prefix" if range_end == prefix_end(key) else "range"


def shape_fields(span: KeyRange) -> dict[str, bytes | str]:
    """Return the form fields `shape`, `key` and `end` that describe a key range."""
    key = span.start
    range_end = span.range_end
    shape = shape_of(key, range_end)
    fields: dict[str, bytes | str] = {"shape": shape}
    if shape != "all":
        fields["key"] = key
    if shape == "range":
        fields["end"] = range_end
    return fields
