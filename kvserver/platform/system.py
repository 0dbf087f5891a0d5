"""The system calls that differ between Linux and macOS. All other code uses portable calls.

The two branches of `if sys.platform` define the same names; the docstrings are in the Linux branch.
A `handle` is a file descriptor, and errors are `OSError`. tests/e2e/test_portability.py runs the
branch for macOS on Linux."""

from __future__ import annotations

import atexit
import ctypes
import errno
import fcntl
import os
import resource
import signal
import socket
import struct
import sys
from pathlib import Path

NOT_SUPPORTED = (errno.ENOSYS, errno.EOPNOTSUPP, errno.ENOTSUP, errno.EINVAL, errno.EPERM)
"""The error numbers which mean that a system call or one of its flags isn't supported."""


def flock(handle: int, *, is_shared: bool) -> bool:
    """Lock a whole file with flock(2), as bbolt does. Return False at once if another handle holds
    a conflicting lock."""
    try:
        fcntl.flock(handle, (fcntl.LOCK_SH if is_shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def synced_write_flag() -> int:
    """Return the flag with which `os.pwritev` also syncs what it writes, or 0 if there is none."""
    return getattr(os, "RWF_DSYNC", 0)


if sys.platform == "linux":
    BAD_SECTOR = (errno.EIO, errno.EBADMSG, errno.EUCLEAN, errno.ENODATA)
    """The error numbers with which disks and file systems report that stored data is lost."""
    POWER_SIGNALS = (signal.SIGPWR,)
    OPEN_FILES_DIRECTORY = "/proc/self/fd"
    """Has an entry for each of this process's file descriptors."""
    THREAD_USAGE = resource.RUSAGE_THREAD
    """The argument with which `getrusage` measures the calling thread. On macOS, it measures the
    whole process."""
    TCP_KEEPALIVE_IDLE = socket.TCP_KEEPIDLE
    """The socket option for the idle seconds before the first keep-alive probe."""

    _LIBC = ctypes.CDLL(None)
    _MFD_CLOEXEC = 1
    _PUNCH_HOLE = 0x03  # FALLOC_FL_PUNCH_HOLE with FALLOC_FL_KEEP_SIZE
    _F_OFD_SETLK = 37  # `fcntl` lacks it if it was built for an old glibc
    _PR_SET_PDEATHSIG = 1
    _CAPABILITY_VERSION_3 = 0x20080522
    _CAP_DAC_READ_SEARCH = 1 << 2

    def sync(handle: int) -> None:
        """Make a file or a directory durable."""
        os.fsync(handle)

    def sync_data(handle: int) -> None:
        """Make a file's content and size durable."""
        os.fdatasync(handle)

    def allocate(handle: int, size_bytes: int) -> None:
        """Extend a file with zeros to `size_bytes`, and reserve the space if that is possible."""
        try:
            os.posix_fallocate(handle, 0, size_bytes)
        except OSError as error:
            if error.errno not in NOT_SUPPORTED:
                raise
            # Extend the file without reserving space. glibc has its own fallback, but musl doesn't.
            os.ftruncate(handle, size_bytes)

    def deallocate(handle: int, offset: int, size_bytes: int) -> bool:
        """Free the space of a part of a file. Return False if that isn't possible."""
        span = ctypes.c_int64(offset), ctypes.c_int64(size_bytes)
        return not _LIBC.fallocate(handle, _PUNCH_HOLE, *span)

    def lock(handle: int, *, is_shared: bool = False, offset: int = 0) -> bool:
        """Lock a file until `handle` is closed. Return False if the file is already locked, whether
        by etcd, by Keydeck or through another handle of this process.

        The lock covers the bytes from `offset` on. On macOS and old Linux kernels, it covers the
        whole file."""
        kind = fcntl.F_RDLCK if is_shared else fcntl.F_WRLCK
        request = struct.pack("hhqqi4x", kind, os.SEEK_SET, offset, 0, 0)
        try:
            fcntl.fcntl(handle, _F_OFD_SETLK, request)
        except (BlockingIOError, PermissionError):
            return False
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
            return flock(handle, is_shared=is_shared)  # as etcd does on kernels before 3.15
        return True

    def processor_count() -> int:
        """Return the number of processors on which this process may run."""
        return len(os.sched_getaffinity(0))

    def open_files_max() -> int:
        """Return the highest value for this process's soft limit on open files."""
        _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        return hard

    def ephemeral_ports() -> range:
        """Return the ports that the system gives to outgoing connections."""
        try:
            low, high = Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split()
        except OSError:
            return range(32_768, 61_000)
        return range(int(low), int(high) + 1)

    def end_with_parent() -> None:
        """Request SIGTERM for this process when the thread that started it exits."""
        _LIBC.prctl(_PR_SET_PDEATHSIG, signal.SIGTERM)

    def keep_right_to_read() -> None:
        """After root has called `os.seteuid`, let this thread and its new threads still read all
        files. Does nothing if root lacks that capability, as in many containers."""
        header = (ctypes.c_uint32 * 2)(_CAPABILITY_VERSION_3, 0)
        sets = (ctypes.c_uint32 * 6)()  # effective, permitted and inheritable, in two halves
        if _LIBC.capget(header, sets) == 0:
            sets[0] = sets[1] & _CAP_DAC_READ_SEARCH
            _LIBC.capset(header, sets)

    def temporary_copy(data: bytes) -> str:
        """Return the path of a file with `data`, which this process can open until it exits. On
        Linux, the file is in memory, so a full disk doesn't matter."""
        # Builds of Python for old C libraries may lack `os.memfd_create`.
        handle = _LIBC.memfd_create(b"keydeck", _MFD_CLOEXEC)
        if handle < 0:
            raise OSError("memfd_create failed")
        with open(handle, "wb", closefd=False) as file:
            file.write(data)
        return f"{OPEN_FILES_DIRECTORY}/{handle}"

else:
    BAD_SECTOR = (errno.EIO, errno.EBADMSG)
    POWER_SIGNALS = ()
    OPEN_FILES_DIRECTORY = "/dev/fd"
    THREAD_USAGE = resource.RUSAGE_SELF
    TCP_KEEPALIVE_IDLE = socket.TCP_KEEPALIVE

    _OPEN_MAX = 10_240  # macOS reports no hard limit, but may refuse a higher soft one

    def sync(handle: int) -> None:
        try:
            # Use F_FULLFSYNC, because fsync on macOS leaves the data in the drive's cache.
            fcntl.fcntl(handle, fcntl.F_FULLFSYNC)
        except OSError as error:
            if error.errno not in NOT_SUPPORTED:
                raise
            os.fsync(handle)

    def sync_data(handle: int) -> None:
        sync(handle)

    def allocate(handle: int, size_bytes: int) -> None:
        os.ftruncate(handle, size_bytes)

    def deallocate(handle: int, offset: int, size_bytes: int) -> bool:
        return False

    def lock(handle: int, *, is_shared: bool = False, offset: int = 0) -> bool:
        return flock(handle, is_shared=is_shared)

    def processor_count() -> int:
        return os.cpu_count() or 1

    def open_files_max() -> int:
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        return max(soft, min(hard, _OPEN_MAX))

    def ephemeral_ports() -> range:
        return range(49_152, 65_536)

    def end_with_parent() -> None:
        """Do nothing, because macOS can't signal a process when its parent exits."""

    def keep_right_to_read() -> None:
        """Do nothing, because macOS has no capabilities."""

    def temporary_copy(data: bytes) -> str:
        import tempfile  # slow to import, and rarely needed

        with tempfile.NamedTemporaryFile(delete=False) as file:
            atexit.register(os.unlink, file.name)
            file.write(data)
            return file.name
