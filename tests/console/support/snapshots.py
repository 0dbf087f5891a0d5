"""Damages snapshot files."""

from __future__ import annotations

from pathlib import Path


def damage(path: Path) -> None:
    """Invert 64 bytes in the middle of a file, which keeps its size. A second call repairs it."""
    with path.open("r+b") as file:
        middle = file.seek(path.stat().st_size // 2)
        inverted = bytes(255 - byte for byte in file.read(64))
        file.seek(middle)
        file.write(inverted)
