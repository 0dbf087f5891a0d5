"""Progress bars on a terminal."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager

Update = Callable[[float, float], object]
"""A callback that updates a progress bar with the completed amount and the total."""


@contextmanager
def progress_bar(*, counts_bytes: bool = False) -> Iterator[Update]:
    """Show a progress bar during the block, if standard output is a terminal."""
    if not os.isatty(1):
        yield lambda done, total: None
        return
    # Imported here because the import takes longer than most commands.
    from rich import progress
    from rich.console import Console

    byte_counts = (progress.DownloadColumn(), progress.TransferSpeedColumn())
    counts = byte_counts if counts_bytes else (progress.MofNCompleteColumn(),)
    parts = (progress.BarColumn(), *counts, progress.TimeRemainingColumn())
    with progress.Progress(*parts, console=Console(file=sys.__stdout__), transient=True) as bar:
        task = bar.add_task("", total=None)
        yield lambda done, total: bar.update(task, completed=done, total=total)
