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
    from rich.console import Console
    from rich.progress import (
        BarColumn,
        DownloadColumn,
        MofNCompleteColumn,
        Progress,
        TimeRemainingColumn,
        TransferSpeedColumn,
    )

    counts = (DownloadColumn(), TransferSpeedColumn()) if counts_bytes else (MofNCompleteColumn(),)
    parts = (BarColumn(), *counts, TimeRemainingColumn())
    with Progress(*parts, console=Console(file=sys.__stdout__), transient=True) as progress:
        task = progress.add_task("")
        yield lambda done, total: progress.update(task, completed=done, total=total)
