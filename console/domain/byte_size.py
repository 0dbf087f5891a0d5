"""Formats a number of bytes."""

from __future__ import annotations


def bytesize(size: int | None) -> str:
    """Format a size with a no-break space before the unit: 1536 → 1.5 KiB."""
    if size is None:
        return "–"
    if size < 1024:
        return f"{size}\N{NO-BREAK SPACE}B"
    amount = float(size)
    for unit in ("KiB", "MiB", "GiB", "TiB"):
        amount /= 1024
        if amount < 1024 or unit == "TiB":
            break
    digits = 0 if amount >= 100 else 1
    return f"{amount:.{digits}f}\N{NO-BREAK SPACE}{unit}"
