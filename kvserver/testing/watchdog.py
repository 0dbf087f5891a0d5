"""Kills the test servers and removes their data when the test process ends, even by SIGKILL.

The watchdog is a shell that reads from a pipe to which nothing is written. The kernel closes the
pipe when the test process ends. The shell then kills its own process group, to which the servers
belong.

Linux's PR_SET_PDEATHSIG isn't suitable: it fires when the starting thread ends, and setting it
needs `preexec_fn`, which can deadlock in a process with threads.
"""

from __future__ import annotations

import functools
import os
import tempfile
from pathlib import Path
from typing import NamedTuple

# The script ignores SIGHUP, because the kernel sends that signal to an orphaned process group in
# which a process is paused.
SCRIPT = 'trap "" HUP; read -r line; command -p rm -rf -- "$1"; kill -s KILL 0'
_open_pipes: list[int] = []


class Watchdog(NamedTuple):
    """A running watchdog. When the test process ends, the watchdog removes `directory` and kills
    all processes in `process_group`."""

    process_group: int
    directory: Path


@functools.cache
def watchdog() -> Watchdog:
    """Return this process's watchdog, which starts on first use."""
    directory = tempfile.mkdtemp(prefix="keydeck-members-")
    reading, writing = os.pipe()
    _open_pipes.append(writing)
    streams = [
        (os.POSIX_SPAWN_DUP2, reading, 0),
        (os.POSIX_SPAWN_OPEN, 1, os.devnull, os.O_WRONLY, 0),
        (os.POSIX_SPAWN_DUP2, 1, 2),
    ]
    arguments = ["sh", "-c", SCRIPT, "keydeck-watchdog", directory]
    shell = os.posix_spawn("/bin/sh", arguments, {}, file_actions=streams, setpgroup=0)
    os.close(reading)
    return Watchdog(shell, Path(directory))


def _close_pipes_after_fork() -> None:
    """Close the watchdog's pipe in a forked child, such as a worker of a process pool. Otherwise
    the watchdog wouldn't notice when the parent process ends."""
    watchdog.cache_clear()
    while _open_pipes:
        os.close(_open_pipes.pop())


os.register_at_fork(after_in_child=_close_pipes_after_fork)
