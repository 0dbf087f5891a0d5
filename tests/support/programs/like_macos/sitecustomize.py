"""With this directory in PYTHONPATH, Python on Linux lacks the names that it lacks on macOS, and
Keydeck uses its system calls for macOS. The kernel's locks, syncs and memory maps stay Linux's."""

import ctypes  # noqa: F401  # it must see the real platform
import errno
import fcntl
import importlib
import os
import resource
import signal
import socket
import sys

LINUX_NAMES = {
    errno: "EUCLEAN",
    fcntl: "F_OFD_SETLK",
    os: "fdatasync posix_fadvise posix_fallocate sched_getaffinity RWF_DSYNC waitid",
    resource: "RUSAGE_THREAD",
    signal: "SIGPWR",
    socket: "SOCK_CLOEXEC TCP_KEEPIDLE",
}


def refuse_proc(event: str, arguments: tuple) -> None:
    """Hide /proc from all code but psutil, which has other sources on macOS."""
    if event in ("open", "os.listdir") and str(arguments[0]).startswith(("/proc/", "/sys/")):
        caller = sys._getframe(1).f_globals["__name__"]
        if not caller.startswith("psutil"):
            raise FileNotFoundError(errno.ENOENT, "No such file or directory", arguments[0])


if sys.platform == "linux":
    socket.TCP_KEEPALIVE = socket.TCP_KEEPIDLE
    for module, names in LINUX_NAMES.items():
        for name in names.split():
            vars(module).pop(name, None)
    fcntl.F_FULLFSYNC = 51  # Linux rejects it, like a network file system on macOS
    importlib.import_module("kvserver.platform")
    importlib.import_module("pathlib")
    sys.platform = "darwin"
    importlib.import_module("kvserver.platform.system")
    sys.platform = "linux"
    sys.addaudithook(refuse_proc)
