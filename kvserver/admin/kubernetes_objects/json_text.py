"""Parses JSON, and formats it as Go does.

Go escapes strings and writes floats differently from Python's `json`. Following Go gives the same
text that an apiserver stores and that `kubectl get -o json` prints."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Iterator, Sequence
from decimal import Decimal
from json.encoder import encode_basestring
from typing import Any, Final

from kvserver.admin.kubernetes_objects.errors import ObjectError, limited_nesting

Json = Any
"""None, bool, int, float, str, list or dict: a value as `json.loads` returns it."""

KUBECTL_INDENT: Final = "    "
ESCAPED: Final = {ord(char): f"\\u{ord(char):04x}" for char in "<>&\u2028\u2029"}
NEEDS_ESCAPE: Final = re.compile("[<>&\u2028\u2029]")
UNDECODED: Final = re.compile("[\ud800-\udfff]")


class Embedded(dict[str, Json]):
    """A parsed JSON object that remembers its source text. If the object isn't modified, it is
    written back as that exact text."""

    def __init__(self, content: dict[str, Json], source: str) -> None:
        super().__init__(content)
        self.source = source


def parse(text: str) -> Json:
    """Parse any JSON value. An object is returned as an `Embedded`, which keeps its source text.
    Raises ObjectError if the text is invalid or nested too deeply."""
    try:
        value = json.loads(text, parse_constant=_reject_non_finite)
    except json.JSONDecodeError as error:
        raise ObjectError(f"invalid JSON, line {error.lineno}: {error.msg}") from None
    except ObjectError:
        raise
    except ValueError:
        raise ObjectError("a number has too many digits") from None
    except RecursionError:
        raise ObjectError("the JSON text is nested too deeply") from None
    return Embedded(value, text) if isinstance(value, dict) else value


def _reject_non_finite(constant: str) -> None:
    raise ObjectError(f"invalid JSON: {constant} is not allowed; numbers must be finite")


def compact(value: Json) -> str:
    """Format JSON on one line, keeping the order of object members. Raises ObjectError for NaN and
    infinity."""
    if isinstance(value, Embedded) and json.loads(value.source) == value:
        return value.source
    return "".join(_pieces(value, "", "", is_sorted=False))


@limited_nesting()
def pretty(value: Json) -> str:
    """Format JSON like `kubectl get -o json`: sorted by name and indented by four spaces. Raises
    ObjectError for NaN, infinity, or a value that is nested too deeply."""
    return "".join(_pieces(value, "\n", KUBECTL_INDENT, is_sorted=True)) + "\n"


def _pieces(value: Json, line: str, indent: str, is_sorted: bool) -> Iterator[str]:
    """Yield the JSON text of `value` in pieces. `line` is the newline and indentation to put before
    each line; if it is empty, the text has only one line."""
    inner_line = line + indent if line else ""
    if isinstance(value, dict) and value:
        names: Sequence[str] = sorted(value) if is_sorted else list(value)
        colon = ": " if line else ":"
        opener = "{"
        for name in names:
            yield opener + line + indent + quoted(name) + colon
            yield from _pieces(value[name], inner_line, indent, is_sorted)
            opener = ","
        yield line + "}"
    elif isinstance(value, list) and value:
        opener = "["
        for element in value:
            yield opener + line + indent
            yield from _pieces(element, inner_line, indent, is_sorted)
            opener = ","
        yield line + "]"
    elif isinstance(value, str):
        yield quoted(value)
    elif isinstance(value, float):
        yield float_text(value)
    else:
        yield json.dumps(value)


def quoted(text: str) -> str:
    """Quote a string like Go, which also escapes characters that are unsafe in HTML or
    JavaScript."""
    written: str = encode_basestring(valid_text(text))
    return written.translate(ESCAPED) if NEEDS_ESCAPE.search(written) else written


def valid_text(text: str) -> str:
    """Replace invalid UTF-8 bytes, kept by `surrogateescape`, with replacement characters."""
    return UNDECODED.sub("\ufffd", text) if not text.isascii() else text


def float_text(number: float) -> str:
    """Format a float like Go: plain digits from 1e-6 to 1e21, otherwise with an unpadded exponent.
    Raises ObjectError for NaN and infinity."""
    if not math.isfinite(number):
        raise ObjectError(f"{number} can't be written as JSON; numbers must be finite")
    shortest = f"{number!r}"
    if number == 0 or 1e-6 <= abs(number) < 1e21:
        return f"{Decimal(shortest):f}".removesuffix(".0")
    mantissa, _, exponent = shortest.partition("e")
    return f"{mantissa}e{int(exponent):+d}"
