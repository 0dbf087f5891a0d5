"""Reads JSON that other members have written, with the same rules as Go and therefore etcd.

- Field names are case-insensitive.
- A missing or null field has the zero value of its type, such as 0, "" or False.
- Invalid Unicode becomes U+FFFD.

Invalid JSON, a field of the wrong type and too deep nesting all raise `ValueError`."""

from __future__ import annotations

import json
import re
from typing import Any, TypeVar

T = TypeVar("T")
INT64 = range(-(2**63), 2**63)
UINT64 = range(2**64)
_SURROGATE = re.compile("[\ud800-\udfff]")


class JsonObject:
    """A parsed JSON object that is read as Go would read it. Field names are case-insensitive, and
    a missing field has the zero value of its type."""

    def __init__(self, value: Any) -> None:
        self._fields: dict[str, Any] = _typed(value, dict)
        self._in_lower_case = {name.lower(): inner for name, inner in self._fields.items()}

    @classmethod
    def parse(cls, text: bytes | str) -> JsonObject:
        return cls(_parse(text))

    @classmethod
    def parse_list(cls, text: bytes | str) -> list[JsonObject]:
        return [cls(item) for item in _typed(_parse(text), list)]

    def __contains__(self, name: str) -> bool:
        return self._get(name) is not None

    def names(self) -> list[str]:
        return list(self._fields)

    def inner(self, name: str) -> JsonObject:
        return JsonObject(self._get(name))

    def flag(self, name: str) -> bool:
        return _typed(self._get(name), bool)

    def text(self, name: str) -> str:
        return _text(self._get(name))

    def texts(self, name: str) -> tuple[str, ...]:
        return tuple(map(_text, _typed(self._get(name), list)))

    def number(self, name: str, allowed: range = INT64) -> int:
        return _number(self._get(name), allowed)

    def numbers(self, name: str, allowed: range = INT64) -> tuple[int, ...]:
        return tuple(_number(item, allowed) for item in _typed(self._get(name), list))

    def _get(self, name: str) -> Any:
        return self._fields.get(name, self._in_lower_case.get(name.lower()))


def parse_texts(text: str) -> list[str]:
    """Parse a JSON array of strings."""
    return [_text(item) for item in _typed(_parse(text), list)]


def _parse(text: bytes | str) -> object:
    try:
        return json.loads(text.decode(errors="replace") if isinstance(text, bytes) else text)
    except RecursionError:
        raise ValueError("the JSON is nested too deeply") from None


def _typed(value: object, kind: type[T]) -> T:
    if value is None:
        return kind()
    if type(value) is not kind:
        raise ValueError(
            f"wrong type in JSON: expected {kind.__name__}, got {type(value).__name__}"
        )
    return value


def _text(value: object) -> str:
    return _SURROGATE.sub("\ufffd", _typed(value, str))


def _number(value: object, allowed: range) -> int:
    number = _typed(value, int)
    if number not in allowed:
        raise ValueError(
            f"JSON number out of range: expected {allowed.start} to {allowed.stop - 1}"
        )
    return number
