"""Limits root to the permissions of a data directory's owner.

The server's user can put symbolic links into its data directory. If root followed them with its own
permissions, that user could make `kvutl` read or overwrite any file."""

from __future__ import annotations

import os
import pwd
import stat
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

from kvserver.storage.bbolt.backup_file import open_backup
from kvserver.storage.bbolt.restore import NewCluster, restore
from kvserver.storage.bbolt.tables import Contents
from kvserver.storage.datadir import SET_ASIDE_NAME, DataDir
from kvserver.storage.filesystem import RealFileSystem
from kvserver.tools.cli.arguments import CommandFailed


@contextmanager
def as_owner_of(path: str) -> Iterator[None]:
    """If this process is root, and `path` is another user's data directory or in one, access files
    as that user. Raises `CommandFailed` if that user lacks a permission."""
    directory = _foreign_directory(path)
    if directory is None:
        yield
        return
    owner = _status(directory)
    is_reachable = False
    with suppress(PermissionError), _acting_as(owner):  # a container may forbid changing the user
        is_reachable = os.path.lexists(directory)
    if not is_reachable:  # for example, a copy in root's home directory
        _refuse_links(directory)
        yield
        return
    try:
        with _acting_as(owner):
            yield
    except PermissionError as error:
        raise CommandFailed(
            f"open {error.filename}: permission denied for the user {owner.st_uid}. kvutl works as "
            f"that user, who owns {directory}"
        ) from None


@contextmanager
def open_backup_as_owner(path: str, *, needs_digest: bool) -> Iterator[Contents]:
    """Like `open_backup`, but `as_owner_of` applies while the file is being opened."""
    with ExitStack() as files:
        with as_owner_of(path):
            contents = files.enter_context(open_backup(path, needs_digest=needs_digest))
        yield contents


def restore_as_owner(
    path: str,
    target: DataDir,
    cluster: NewCluster,
    *,
    skip_hash_check: bool = False,
    **options: Any,
) -> None:
    """Call `restore`. The source is opened, and the target is written, as their owners."""
    fs = RealFileSystem()
    if not (_foreign_directory(path) or _foreign_directory(target.root)):
        restore(fs, path, target, cluster, skip_hash_check=skip_hash_check, **options)
        return
    if not skip_hash_check:
        with open_backup_as_owner(path, needs_digest=True):
            pass  # the digest is verified when this block ends
    with open_backup_as_owner(path, needs_digest=False) as contents, as_owner_of(target.root):
        restore(fs, contents, target, cluster, **options)


def _foreign_directory(text: str) -> Path | None:
    """If this process is root, return the outermost data directory of another user on the way to a
    path. A regular file outside of `member`, such as a snapshot that root has saved, has none."""
    if os.geteuid() != 0:
        return None
    path = Path(text).absolute()
    if path.is_file() and not path.is_symlink() and "member" not in path.parent.parts:
        return None
    for part in (*reversed(path.parents), path, path / "member"):
        has_data = any(os.path.lexists(part / name) for name in ("member", SET_ASIDE_NAME))
        is_data_directory = has_data or part.name == "member" or (part == path and path.is_dir())
        with suppress(OSError):
            if is_data_directory and _status(part).st_uid != 0:
                return part
    return None


def _status(path: Path) -> os.stat_result:
    """Return a path's status. Only a link that root has made is followed."""
    status = path.lstat()
    return path.stat() if status.st_uid == 0 else status


@contextmanager
def _acting_as(owner: os.stat_result) -> Iterator[None]:
    # The directory's group may be root's, so the account's groups are preferred.
    try:
        account = pwd.getpwuid(owner.st_uid)
        group = account.pw_gid
        groups = os.getgrouplist(account.pw_name, group)
    except KeyError:
        group = owner.st_gid
        groups = []
    with ExitStack() as undo:
        undo.callback(os.setgroups, os.getgroups())
        os.setgroups(groups)
        undo.callback(os.setegid, os.getegid())
        os.setegid(group)
        undo.callback(os.seteuid, 0)
        os.seteuid(owner.st_uid)
        yield


def _refuse_links(directory: Path) -> None:
    for path in (directory, *directory.rglob("*")):
        status = path.lstat()
        if stat.S_ISLNK(status.st_mode) and status.st_uid != 0:
            raise CommandFailed(
                f"{path} is a link of the user {status.st_uid}, so root doesn't follow it. Remove "
                "it, or move the directory to a place that this user can reach"
            )
