"""Durations as people write them: `90`, `90s`, `10m`, `2h`, `1d`."""

from __future__ import annotations

import re

UNITS = {"": 1, "s": 1, "m": 60, "h": 3600, "d": 86400}
FORM = re.compile(r"(?P<number>\d{1,10})\s*(?P<unit>[smhd]?)", re.ASCII)


def parse_seconds(text: str) -> int:
    """Convert a duration to seconds. Returns 0 if the text is invalid."""
    match = FORM.fullmatch(text.strip().lower())
    if match is None:
        return 0
    number, unit = match.groups()
    return int(number) * UNITS[unit]
