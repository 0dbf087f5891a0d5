"""Restarts the member if LMDB crashes on a file that was damaged after the start.

LMDB reads its file through a memory map and trusts it. A truncated file or an unreadable sector
raises SIGBUS, and an invalid page may raise SIGSEGV or SIGABRT. The interrupted call can't
continue. So the handler checks the file, and if it is damaged, replaces the process by a new one
with the same ID and arguments. For the data this is a crash; the new process finds the damage at
its start. If the file is intact, the signal ends the process as usual.

Python's own handlers run only after the C handler has returned, which repeats the fault. So the
handler is installed with ctypes."""

from __future__ import annotations

import ctypes
import os
import signal
import sys
from typing import NoReturn

from kvserver.errors import DamagedDatabase
from kvserver.observability.logs import Logger
from kvserver.storage.backend.check import check_file

SIGNALS = (signal.SIGBUS, signal.SIGSEGV, signal.SIGABRT)
CHECK_SECONDS_MAX = 600
"""After a crash with another cause, the handler might deadlock. SIGALRM then ends the process."""

_Handler = ctypes.CFUNCTYPE(None, ctypes.c_int)
_installed: list[object] = []
"""Keeps the handler's machine code from being freed."""


def restart_on_damage(database: str, log: Logger) -> None:
    """Install the handler for this process. `database` is the path of the member's database."""
    set_handler = ctypes.CDLL(None).signal

    def handle(number: int) -> None:
        try:
            set_handler(signal.SIGALRM, None)
            signal.alarm(CHECK_SECONDS_MAX)
            check_file(database)
        except (DamagedDatabase, FileNotFoundError) as error:
            name = signal.Signals(number).name
            log.error("restarting after a fault in the database", signal=name, error=str(error))
            restart_process()
        finally:
            set_handler(number, None)
            signal.raise_signal(number)

    _installed.append(_Handler(handle))
    for number in SIGNALS:
        set_handler(number, _installed[-1])


def restart_process() -> NoReturn:
    """Replace this process by a new one with the same ID and arguments."""
    signal.alarm(0)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    for name in os.listdir("/proc/self/fd"):  # LMDB lets programs inherit its file
        if int(name) > 2 and os.path.exists(f"/proc/self/fd/{name}"):
            os.set_inheritable(int(name), False)
    os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])
