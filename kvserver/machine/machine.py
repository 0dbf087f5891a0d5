"""Reads and writes the files that `keydeck init`, `join` and `restore` manage: the settings in
/etc/keydeck and the data in /var/lib/keydeck. The package's docstring shows their layout.

Old data and settings are "set aside": moved to a path that contains the time, and not deleted.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import stat
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from kvserver.machine.addresses import address_in
from kvserver.machine.state import Authorities, Settings, State, parse_state, to_json
from kvserver.machine.system import System
from kvserver.machine.validation import is_address
from kvserver.platform.clock import local
from kvserver.platform.private_files import create_private
from kvserver.storage.datadir import SET_ASIDE_NAME
from kvserver.storage.filesystem import RealFileSystem
from kvserver.storage.member_record import MemberRecord, read_record
from kvserver.tools.cli.arguments import CommandFailed
from kvserver.tools.cli.environment_files import parse_variables, read_settings, with_variables

SERVER_USER = "keydeck"
CONSOLE_USER = "keydeck-console"
"""The backup runs as this user too, so that the console can read its files."""
CONSOLE_USER_ID = 60879
"""The number of that user in `systemd/sysusers.conf`. `useradd` and systemd don't assign it."""
CA_NAME = "peer-ca.crt"
"""The file in a set-aside data directory with the certificate of the machine's peer CA."""


class Machine:
    """Reads and changes this machine's state, settings files and data directory. Each change is
    atomic. Methods raise `OSError` if a file operation fails."""

    def __init__(self, system: System) -> None:
        self.system = system
        self.etc = system.root / "etc/keydeck"
        self.units = system.root / "etc/systemd/system"
        self.data = system.root / "var/lib/keydeck/server"
        self.new_data = self.data / "new"
        self.old_data = self.data / SET_ASIDE_NAME
        self.console_data = system.root / "var/lib/keydeck/console"
        self._state_file = self.etc / "machine.json"

    @contextmanager
    def locked(self, *, waits: bool = True) -> Iterator[None]:
        """Lock the machine against other commands. If another command has the lock, wait for it;
        with `waits=False`, raise `BlockingIOError` instead."""
        handle = os.open(self.system.root / "run/keydeck.lock", os.O_CREAT | os.O_RDWR, 0o600)
        try:
            try:
                fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                if not waits:
                    raise
                print("Waiting for another keydeck command on this machine…")
                fcntl.flock(handle, fcntl.LOCK_EX)
            yield
        finally:
            os.close(handle)

    def write(self, path: Path, content: str, mode: int = 0o600, group: str = "root") -> bool:
        """Write a file unless it already has this content. Return whether the file has changed."""
        data = content.encode(errors="surrogateescape")  # see `read_settings`
        if path.exists() and path.read_bytes() == data:
            return False
        path.parent.mkdir(parents=True, exist_ok=True)
        partial = path.with_name(f".{path.name}.part")
        with os.fdopen(create_private(str(partial)), "wb") as file:
            file.write(data)
            file.flush()
            self.system.set_owner(partial, "root", group)
            os.fchmod(file.fileno(), mode)
            os.fsync(file.fileno())
        move(partial, path)
        return True

    def hand_over(self, directory: Path, user: str) -> None:
        """Make a service's user the owner of a directory and its content. No link is followed,
        except that `directory` may be a link that root has made."""
        status = directory.lstat()
        if stat.S_ISLNK(status.st_mode) and status.st_uid == 0:
            directory = directory.resolve()
        self.system.run("chown", "--recursive", "--no-dereference", f"{user}:{user}", directory)

    def service_owning(self, path: Path) -> str:
        """Return the user of the service that controls where `path` leads, because it owns the
        path or a directory above it. Return "" if no service does."""
        path = path.absolute()
        for part in (*reversed(path.parents), path):
            try:
                status = part.lstat()
                if status.st_uid == 0:
                    status = part.stat()  # follow only the links that root has made
            except OSError:
                break
            owner = self.system.user_name(status.st_uid)
            if owner in (SERVER_USER, CONSOLE_USER):
                return owner
            if status.st_gid == 0 and not status.st_mode & stat.S_IXOTH:
                break  # no service can enter this directory, such as /root
        return ""

    @contextmanager
    def as_owner_of(self, path: Path) -> Iterator[None]:
        """If a service controls `path`, access all files as that service's user. A link that the
        service has made then leads only where the service can go itself.

        Raises `CommandFailed` instead of `PermissionError`."""
        user = self.service_owning(path)
        if not user:
            yield
            return
        try:
            with self.system.acting_as(user):
                yield
        except PermissionError as error:
            raise CommandFailed(
                f"the user {user} can't access {error.filename}. If you have copied files into "
                f"that user's directory, run `chown -R {user}: {path}`"
            ) from None

    # The state

    def find_state(self) -> State | None:
        if not self._state_file.exists():
            return None
        return parse_state(self._state_file.read_text(), str(self._state_file))

    def state_with(self, authorities: Authorities) -> State | None:
        """Return the state, unless this machine is new or belongs to a cluster with other CAs."""
        state = self.find_state()
        return state if state and state.authorities == authorities else None

    @property
    def state(self) -> State:
        """The state on disk. Raises `CommandFailed` if there is none."""
        if state := self.find_state():
            return state
        raise CommandFailed(
            "this machine isn't a member: run this command on a machine that `keydeck init` or "
            "`keydeck join` has set up"
        )

    def new_state(
        self, authorities: Authorities, settings: Settings, name: str, address: str, command: str
    ) -> State:
        """Return the state with which `command` begins. It isn't saved."""
        host_names = set(self.system.host_names())
        unknown = {}
        if earlier := self.state_with(authorities):
            host_names.update(earlier.host_names)
            unknown = earlier.unknown
        state = State(authorities, settings, name, address, command, has_later_variables=True)
        return replace(state, host_names=sorted(host_names), unknown=unknown)

    def save(self, state: State) -> None:
        self.write(self._state_file, to_json(state))

    def update(self, **changes: Any) -> None:
        """Change fields of the `State` on disk."""
        self.save(replace(self.state, **changes))

    # The settings files of "server", "console", "backup" and "kvctl"

    def variables(self, program: str) -> dict[str, str]:
        return parse_variables(self._settings_text(program))

    def set_variables(self, program: str, changes: Mapping[str, str]) -> bool:
        """Change variables, and return whether the file has changed. "" removes a variable."""
        text = self._settings_text(program)
        changed = with_variables(text, changes)
        if parse_variables(changed) == parse_variables(text):
            return False
        return self.write(self.etc / f"{program}.env", changed)

    def _settings_text(self, program: str) -> str:
        path = self.etc / f"{program}.env"
        return read_settings(path) if path.exists() else ""

    # The data

    @property
    def data_disk(self) -> Path:
        """The data directory or, on a new machine, the nearest directory above it."""
        return next(path for path in (self.data, *self.data.parents) if path.exists())

    @property
    def has_data(self) -> bool:
        """Whether the data directory has a WAL or a member record. Other files don't count, because
        a server that refuses to start creates them too."""
        try:
            with self.as_owner_of(self.data):
                has_log = any(self.data.glob("member/wal/*.wal*"))
            return has_log or self.member_record() is not None
        except CommandFailed:
            return True  # unreadable data isn't absent

    def member_record(self, directory: Path | None = None) -> MemberRecord | None:
        """Read the record in the data directory, or in a `directory` that was set aside."""
        with self.as_owner_of(self.data):
            return read_record(RealFileSystem(), str((directory or self.data) / "member"))

    def peer_addresses(self, *, only_voters: bool = False) -> list[str]:
        """Return the addresses of the members that this machine's member last knew, as far as its
        record is readable."""
        record = None
        with suppress(CommandFailed):
            record = self.member_record()
        addresses: list[str] = []
        for peer in record.peers if record else ():
            if not (only_voters and peer.is_learner):
                addresses += filter(is_address, map(address_in, peer.peer_urls))
        return addresses

    def set_data_aside(self) -> None:
        """Move the stopped member's data, if any, into `old_data`. That directory is inside the
        data directory, because a rename can't cross a mount point."""
        if not self.data.exists():
            return
        self.hand_over(self.data, SERVER_USER)
        state = self.find_state()
        with self.as_owner_of(self.data):
            if (self.data / "member").exists():
                record = self.member_record()
                directory = self._unused_path(self.old_data, "")
                directory.mkdir(parents=True)
                if state:
                    (directory / CA_NAME).write_bytes(state.authorities.peer.certificate)
                move(self.data / "member", directory / "member")
                if record:
                    print(f"  The data of the cluster {record.cluster_id:x} is in {directory}.")

    def last_set_aside(self) -> Path | None:
        """Return the data directory that was last set aside, if there is one."""
        with self.as_owner_of(self.data):
            directories = [member.parent for member in self.old_data.glob("*/member")]
            return max(directories, key=lambda path: (path.stat().st_mtime, path), default=None)

    def was_set_aside_with(self, directory: Path, authorities: Authorities) -> bool:
        """Whether this machine had these CAs when it set `directory` aside."""
        with self.as_owner_of(self.data), suppress(FileNotFoundError):
            return (directory / CA_NAME).read_bytes() == authorities.peer.certificate
        return False

    @property
    def has_settings(self) -> bool:
        return self._state_file.exists() or bool(self.variables("server"))

    def set_settings_aside(self) -> None:
        """Move the settings and the console's accounts, which belong to another cluster."""
        self._rename_as_old(self.console_data / "console")
        self._rename_as_old(self.etc)

    def old_settings(self) -> list[Path]:
        """Return the directories that `set_settings_aside` has made of /etc/keydeck."""
        return sorted(self.etc.parent.glob(f"{self.etc.name}.until-*"))

    def delete_keys(self) -> None:
        """Delete all files that Keydeck has written to /etc/keydeck, and set the console's accounts
        aside."""
        with self.as_owner_of(self.console_data):
            # This key decrypts the copy of root's key in the console's database.
            (self.console_data / "console/encryption-key").unlink(missing_ok=True)
        self._rename_as_old(self.console_data / "console")
        for name in ("server", "peer", "root", "console", "backup", "kvctl"):
            (self.etc / f"{name}.env").unlink(missing_ok=True)
            with suppress(FileNotFoundError):
                shutil.rmtree(self.etc / name)
        for partial in self.etc.glob(".*.part"):
            partial.unlink()
        self._state_file.unlink()

    def _rename_as_old(self, path: Path) -> None:
        with self.as_owner_of(path.parent):
            if path.exists():
                move(path, self._unused_path(path.parent, f"{path.name}.until-"))

    def _unused_path(self, directory: Path, prefix: str) -> Path:
        """Return a path whose name ends with the current time."""
        name = f"{prefix}{local(self.system.now()):%Y-%m-%d-%H%M%S}"
        while (directory / name).exists():
            name += "+"
        return directory / name


def move(source: Path, target: Path) -> None:
    """Rename a file or a directory durably."""
    source.rename(target)
    RealFileSystem().sync_dir(str(target.parent))
