"""A small file system for each member, to simulate full disks and power failures.

It is ext4 on an image in memory. `cut_power` is the ioctl that xfstests uses: the file system stops
at once, and everything that its journal and syncs have not written to the image is lost: data,
sizes and names. Mounting the image again replays the journal, as after a real power failure.
"""

from __future__ import annotations

import fcntl
import os
import struct
import subprocess
import tempfile
from pathlib import Path

DISK_BYTES = 384 * 1024 * 1024
"""The size of a disk: enough for two WAL segments and the database."""
EXT4_IOC_SHUTDOWN = 0x8004587D
WITHOUT_FLUSHING_THE_JOURNAL = 2


class Disk:
    """A mounted file system. Owner: the thread that runs the rounds."""

    def __init__(self, directory: Path, size_bytes: int = DISK_BYTES) -> None:
        """Create the file system and mount it at `directory`. Raises OSError if mounting isn't
        possible."""
        self.directory = directory
        self._memory = directory.with_name(directory.name + ".disk")
        self._image = self._memory / "0"
        self._failures = 0
        self._has_power = True
        directory.mkdir(parents=True, mode=0o700)
        self._memory.mkdir()
        _run("mount", "-t", "tmpfs", "tmpfs", str(self._memory))
        try:
            with self._image.open("wb") as file:
                file.truncate(size_bytes)
            _run("mkfs.ext4", "-q", "-m", "0", str(self._image))
            self._mount()
        except OSError:
            self.close()
            raise
        (directory / "lost+found").rmdir()
        directory.chmod(0o700)

    @property
    def ballast(self) -> Path:
        """The path of the file that is used to fill the disk."""
        return self.directory / "ballast"

    def cut_power(self) -> None:
        """Simulate a power failure: unsynced writes are lost, and every later access fails."""
        if self._has_power:
            self._has_power = False
            handle = os.open(self.directory, os.O_RDONLY | os.O_DIRECTORY)
            try:
                flags = struct.pack("I", WITHOUT_FLUSHING_THE_JOURNAL)
                fcntl.ioctl(handle, EXT4_IOC_SHUTDOWN, flags)
            finally:
                os.close(handle)

    def restore_power(self) -> None:
        """Mount the disk image again after a power failure.

        It is copied first: other mount namespaces may keep the stopped file system mounted, and
        the original image would then be mounted in that state.
        """
        if self._has_power:
            return
        unmount(self.directory)
        stopped, self._failures = self._image, self._failures + 1
        self._image = self._memory / str(self._failures)
        _run("cp", "--sparse=always", str(stopped), str(self._image))
        stopped.unlink()
        self._mount()
        self._has_power = True

    def _mount(self) -> None:
        _run("mount", "-t", "ext4", "-o", "loop", str(self._image), str(self.directory))

    def close(self) -> None:
        unmount(self.directory)
        unmount(self._memory)


def mount_tmpfs(directory: Path, size_bytes: int) -> bool:
    """Mount a file system in memory; False if this process may not mount one."""
    options = f"size={size_bytes},mode=0700"
    try:
        _run("mount", "-t", "tmpfs", "-o", options, "tmpfs", str(directory))
    except OSError:
        return False
    return True


def unmount(directory: Path) -> None:
    # Unmount lazily: a process that still has a file open keeps the mount until it exits.
    subprocess.run(["umount", "-l", directory], capture_output=True, check=False)


def _run(*command: str) -> None:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise OSError(f"{' '.join(command)}: {done.stderr.strip()}")


def can_mount() -> bool:
    """Whether this process can create a `Disk`, which needs root, loop devices and ext4."""
    with tempfile.TemporaryDirectory() as directory:
        try:
            disk = Disk(Path(directory) / "probe", size_bytes=16 * 1024 * 1024)
        except OSError:
            return False
        try:
            disk.cut_power()
            return True
        except OSError:
            return False
        finally:
            disk.close()
