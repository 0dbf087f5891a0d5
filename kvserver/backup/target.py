"""The *target*, where a backup is stored: a directory, or a prefix in an S3 bucket.

This module has the interface, its implementation for directories, and the temporary files for
downloads. `bucket.py` has the implementation for S3.
"""

from __future__ import annotations

import errno
import io
import os
import re
import stat
import tempfile
from collections.abc import Hashable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, BinaryIO, Protocol
from urllib.parse import parse_qsl, unquote, urlsplit

from kvserver.backup.errors import Damaged, TargetError
from kvserver.errors import READ_ONLY_ADVICE
from kvserver.platform import system
from kvserver.platform.clock import SystemClock
from kvserver.storage.temporary import NoRoom, Room, temporary_directory, temporary_room

URL_OPTIONS = ("endpoint", "region")
PARTIAL = re.compile(r".*/\.keydeck-partial-(?P<time>\d+)-\w+")
"""The name of a file that is still being written, or was left by a crash, with its Unix time."""


class Target(Hashable, Protocol):
    """Stores objects under names such as `folder/name`. It is thread-safe, and its methods raise
    `TargetError`."""

    url: str
    """The location for messages. It has no credentials."""

    def list(self, folder: str, after: str = "") -> Iterator[tuple[str, int]]:
        """Yield the full name and the size in bytes of each object in `folder` whose full name
        sorts after `after`, in order. An object store is listed only as far as the caller reads."""

    def read(self, name: str, file: BinaryIO) -> None:
        """Copy an object to `file`. Raises `Damaged` if it doesn't exist, and `OSError` if `file`
        can't be written."""

    def chunks(self, name: str) -> Iterator[bytes]:
        """Yield the content of an object. Raises `Damaged` if it doesn't exist."""

    def write(self, name: str, file: BinaryIO) -> None:
        """Store the content of `file` durably. Readers see all of it or nothing."""

    def delete(self, name: str) -> None:
        """Delete an object if it exists."""


def open_target(
    url: str, options: Mapping[str, str] | None = None, *, reserve_bytes: int = 0
) -> Target:
    """Return the target at a path or a `file://` or `s3://` URL, without accessing it.
    Raises `TargetError` for an invalid URL.

    An object store's credentials come from the environment or from `options`, which are obstore's
    configuration keys, such as `access_key_id`. The URL's query can set `endpoint` and `region`.
    `reserve_bytes` applies only to a `Directory`."""
    if url and not re.match(r"\w+:", url):  # a mistyped URL must not become a directory
        return Directory(Path(url), reserve_bytes)
    try:
        parts = urlsplit(url)
    except ValueError:
        parts = urlsplit("")
    if "#" in url or "?" in parts.query:  # the parser would drop or misread the rest of the URL
        raise TargetError(
            "a backup URL can't contain '#', or more than one '?': separate options with '&', and "
            "write these characters in a path as %23 and %3F"
        )
    pairs = parse_qsl(parts.query, keep_blank_values=True)
    query = dict(pairs)
    if len(query) < len(pairs):
        raise TargetError("a backup URL can have each option only once")
    has_credentials = "@" in parts.netloc or "@" in query.get("endpoint", "")
    has_unknown_option = any(name not in URL_OPTIONS for name in query)
    if has_credentials or has_unknown_option:
        raise TargetError(
            "a backup URL can only have the options endpoint and region; credentials belong in "
            "environment variables"
        )
    if parts.scheme == "file" and parts.path and not parts.netloc and not query:
        return Directory(Path(unquote(parts.path)), reserve_bytes)
    if parts.scheme != "s3" or not parts.netloc or ":" in parts.netloc:
        raise TargetError("a backup URL must be a directory or s3://BUCKET/PREFIX")
    try:
        from kvserver.backup.bucket import Bucket  # obstore is optional
    except ImportError:
        raise TargetError("s3:// needs the package obstore: pip install '.[backup]'") from None
    return Bucket(f"s3://{parts.netloc}{parts.path}", {**query, **(options or {})})


class Directory:
    """A `Target` in the file system. `Target` describes the methods and their errors.

    Files are synced to disk, and only their owner can read them. The local store of the obstore
    library guarantees neither, so it isn't used.

    Writes leave `reserve_bytes` of the disk free. With 0, they may fill it."""

    def __init__(self, root: Path, reserve_bytes: int = 0) -> None:
        self.url = str(root)
        self._reserve_bytes = reserve_bytes
        self._root = root.absolute()
        self._known: tuple[os.stat_result, Path] | None = None
        """The root directory's `stat`, and a file that it had then: the last one that was written,
        or before that, the first one that was listed."""

    def list(self, folder: str, after: str = "") -> Iterator[tuple[str, int]]:
        with self._converting_errors("read"), suppress(FileNotFoundError):
            root = self._root.stat()
            names = (f"{folder}/{name}" for name in os.listdir(self._root / folder))
            for name in sorted(name for name in names if name > after):
                with suppress(FileNotFoundError):  # renamed or deleted meanwhile
                    size = (self._root / name).stat().st_size
                    self._known = self._known or (root, self._root / name)
                    yield name, size

    def changed_at(self, name: str) -> int:
        """Return a number that changes whenever the file is written; 0 if it is missing."""
        with self._converting_errors("read"), suppress(FileNotFoundError):
            return (self._root / name).stat().st_ctime_ns
        return 0

    def read(self, name: str, file: BinaryIO) -> None:
        file.writelines(self.chunks(name))

    def chunks(self, name: str) -> Iterator[bytes]:
        with self._converting_errors("read"):
            try:
                with (self._root / name).open("rb") as stored:
                    while chunk := stored.read(1 << 20):
                        yield chunk
            except FileNotFoundError:
                raise Damaged(f"{name} is missing in {self.url}") from None

    def write(self, name: str, file: BinaryIO) -> None:
        path = self._root / name
        with self._converting_errors("write to"):
            self._make_directory(path.parent)
            root = self._root.stat()
            self._check_root()
            prefix = f".keydeck-partial-{int(SystemClock().wall())}-"
            descriptor, partial = tempfile.mkstemp(prefix=prefix, dir=path.parent)
            try:
                with os.fdopen(descriptor, "wb") as stored:
                    self._give_to_folder_owner(descriptor, path.parent)
                    self._copy(file, stored)
                    stored.flush()
                    system.sync(descriptor)
                os.replace(partial, path)
            except BaseException:
                os.unlink(partial)
                raise
            _sync(path.parent)
            self._known = root, path

    def _copy(self, file: BinaryIO, stored: BinaryIO) -> None:
        while chunk := file.read(1 << 20):
            if self._reserve_bytes:
                Room(self.url, self._reserve_bytes).check(len(chunk))
            stored.write(chunk)

    def _make_directory(self, path: Path) -> None:
        if not path.exists():
            self._make_directory(path.parent)
            path.mkdir(mode=0o700, exist_ok=True)
            if self._root in path.parents:
                descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW)
                try:
                    self._give_to_folder_owner(descriptor, path.parent)
                except BaseException:
                    path.rmdir()
                    raise
                finally:
                    os.close(descriptor)
            _sync(path.parent)

    def _give_to_folder_owner(self, descriptor: int, folder: Path) -> None:
        """Give a new file the same owner as its folder. Otherwise, after a backup that ran as root,
        the folder's owner couldn't read the file."""
        owner = folder.stat()
        if os.fstat(descriptor).st_uid != owner.st_uid:
            try:
                os.fchown(descriptor, owner.st_uid, owner.st_gid)
            except PermissionError:
                is_shared_folder = owner.st_mode & (stat.S_IWGRP | stat.S_IWOTH)
                if not is_shared_folder:
                    text = f"{folder} belongs to another user: run this as the user {owner.st_uid}"
                    raise TargetError(text) from None

    def _check_root(self) -> None:
        """Raise `TargetError` if the root directory was replaced since it was first used. A
        directory that was only mounted again is accepted, because it has the known file."""
        if known := self._known:
            root, file = known
            is_same = self._root.exists() and os.path.samestat(root, self._root.stat())
            if not (is_same or file.exists()):
                raise TargetError(
                    f"{self.url} was unmounted, moved or deleted: "
                    "put it back, or start a new backup"
                )

    def delete(self, name: str) -> None:
        path = self._root / name
        with self._converting_errors("delete from"):
            path.unlink(missing_ok=True)
        if path.parent.parent != self._root:
            with suppress(OSError):  # it isn't empty
                path.parent.rmdir()

    @contextmanager
    def _converting_errors(self, action: str) -> Iterator[None]:
        try:
            self._check_root()
            yield
        except NoRoom as error:
            raise TargetError(str(error)) from None
        except OSError as error:
            reason = (error.strerror or str(error)).lower()
            if error.errno == errno.EROFS:
                reason += f". {READ_ONLY_ADVICE}"
            where = error.filename if isinstance(error, PermissionError) else None
            raise TargetError(f"can't {action} {where or self.url}: {reason}") from None


@contextmanager
def temporary_space() -> Iterator[None]:
    """Turn the error for a full temporary directory into `NoRoom`."""
    try:
        yield
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG):
            raise
        raise NoRoom(temporary_directory()) from None


@contextmanager
def temporary_file() -> Iterator[BinaryIO]:
    """Yield a file without a name in the temporary directory. A write raises `NoRoom` instead of
    using the disk's reserve. Errors of the caller's other files aren't converted."""
    with temporary_space():
        raw = _TemporaryFile()
    with io.BufferedRandom(raw) as file:
        yield file


def _unnamed_descriptor() -> int:
    with tempfile.TemporaryFile(dir=temporary_directory()) as file:
        return os.dup(file.fileno())


class _TemporaryFile(io.FileIO):
    def __init__(self) -> None:
        self._room = temporary_room()
        super().__init__(_unnamed_descriptor(), "r+b")

    def write(self, data: Any) -> int:
        self._room.check(len(data))
        with temporary_space():
            return super().write(data)


def _sync(directory: Path) -> None:
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        system.sync(descriptor)
    finally:
        os.close(descriptor)
