"""Parses and formats Go's durations, such as `1h30m`, `100ms` or `0`, as seconds."""

from __future__ import annotations

import re

_PART = re.compile(r"(\d+\.?\d*|\.\d+)(ns|us|µs|μs|ms|s|m|h)")
_NUMBER = re.compile(r"\d+\.?\d*|\.\d+")
_SECONDS = {
    "ns": 1e-9,
    "us": 1e-6,
    "µs": 1e-6,
    "μs": 1e-6,
    "ms": 1e-3,
    "s": 1.0,
    "m": 60.0,
    "h": 3600.0,
}


def parse_duration(text: str) -> float:
    """Parse a Go duration into seconds. Raises ValueError with Go's message if it is invalid."""
    sign = 1.0
    rest = text
    if rest[:1] in ("+", "-"):
        sign = -1.0 if rest[0] == "-" else 1.0
        rest = rest[1:]
    if rest == "0":
        return 0.0
    if not rest:
        raise ValueError(f'time: invalid duration "{text}"')
    if _NUMBER.fullmatch(rest):
        raise ValueError(f'time: missing unit in duration "{text}"')
    total = 0.0
    position = 0
    while position < len(rest):
        part = _PART.match(rest, position)
        if part is None:
            raise ValueError(f'time: invalid duration "{text}"')
        number, unit = part.groups()
        total += float(number) * _SECONDS[unit]
        position = part.end()
    return sign * round(total, 9)


def parse_long_duration(text: str) -> float:
    """Like `parse_duration`, but the text may begin with days, as in `30d` or `1d12h`."""
    days, unit, rest = text.partition("d")
    has_days = unit and _NUMBER.fullmatch(days)
    if not has_days or rest.startswith(("+", "-")):
        return parse_duration(text)
    return float(days) * 86400 + parse_duration(rest or "0")


def format_duration(seconds: float) -> str:
    """Format like Go: `1m0s`, `100ms`, `0s`."""
    nanoseconds = round(abs(seconds) * 1e9)
    sign = "-" if seconds < 0 and nanoseconds else ""
    if nanoseconds < 1_000_000_000:
        for unit, size in (("ms", 1_000_000), ("µs", 1_000), ("ns", 1)):
            if nanoseconds >= size:
                return f"{sign}{_decimal(nanoseconds, size)}{unit}"
        return "0s"
    minutes, rest = divmod(nanoseconds, 60_000_000_000)
    hours, minutes = divmod(minutes, 60)
    text = f"{_decimal(rest, 1_000_000_000)}s"
    if hours or minutes:
        text = f"{minutes}m{text}"
    return f"{sign}{hours}h{text}" if hours else sign + text


def _decimal(value: int, unit: int) -> str:
    integer, fraction = divmod(value, unit)
    if not fraction:
        return str(integer)
    digits = str(fraction).rjust(len(str(unit)) - 1, "0").rstrip("0")
    return f"{integer}.{digits}"
