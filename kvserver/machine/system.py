"""The calls to the operating system that `keydeck init` and the related commands make: systemd,
file owners and the network. They are in one class so that tests can replace them."""

from __future__ import annotations

import ctypes
import grp
import os
import pwd
import socket
import stat
import subprocess
import sys
import sysconfig
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from ipaddress import ip_address
from pathlib import Path

import psutil

from kvserver.machine.addresses import PEER_PORT
from kvserver.machine.validation import DNS_NAME
from kvserver.platform.clock import SystemClock
from kvserver.tools.cli.arguments import CommandFailed, os_reason

PROGRAMS = Path(sysconfig.get_path("scripts"))
"""The directory with this installation's commands."""
HIDDEN_DIRECTORIES = ("/home", "/root", "/tmp", "/var/tmp")
"""Directories that the services can't see, because of the sandbox settings in their units."""


class System:
    """A Linux machine with systemd. Methods raise `CommandFailed` or `OSError`."""

    root = Path("/")

    def check(self) -> None:
        """Raise `CommandFailed` unless this process is root, systemd is running, and the services
        can read Keydeck's installation."""
        if not self.is_root():
            raise CommandFailed("this command needs root: run it with sudo")
        if not (self.root / "run/systemd/system").is_dir():
            raise CommandFailed(
                "this machine doesn't run systemd; to start members yourself, see "
                "`kvctl guide clusters`"
            )
        for path in (PROGRAMS, Path(sys.executable), Path(__file__)):
            if problem := self.why_hidden(path):
                raise CommandFailed(
                    f"{problem}: install Keydeck in /opt/keydeck, with the system's Python, and "
                    "run `chmod -R a+rX /opt/keydeck`"
                )

    def is_root(self) -> bool:
        return os.geteuid() == 0

    def why_hidden(self, path: Path) -> str:
        """Return why the services can't reach `path`, or "" if they can."""
        for parent in path.resolve().parents:
            problem = f"Keydeck's services can't use {path}, because"
            if parent.exists() and not parent.stat().st_mode & stat.S_IXOTH:
                return f"{problem} other users have no permission to enter {parent}"
            if str(parent) in HIDDEN_DIRECTORIES:
                return f"{problem} it is in {parent}"
        return ""

    def now(self) -> float:
        return SystemClock.wall()

    def run(self, *command: str | Path, variables: Mapping[str, str] | None = None) -> str:
        """Run a program with additional environment `variables`, and return its output. Raises
        `CommandFailed` if the exit code isn't 0."""
        done = subprocess.run(
            command,
            env={**os.environ, **(variables or {})},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
        )
        if done.returncode:
            raise CommandFailed(f"`{' '.join(map(str, command))}` failed: {done.stderr.strip()}")
        return done.stdout

    def set_owner(self, path: Path, user: str, group: str) -> None:
        os.lchown(path, pwd.getpwnam(user).pw_uid, grp.getgrnam(group).gr_gid)

    def owner_id(self, path: Path) -> int:
        return path.stat().st_uid

    def user_id(self, name: str) -> int | None:
        with suppress(KeyError):
            return pwd.getpwnam(name).pw_uid
        return None

    def user_name(self, user_id: int) -> str:
        """Return "" if no user has that ID."""
        with suppress(KeyError):
            return pwd.getpwuid(user_id).pw_name
        return ""

    @contextmanager
    def acting_as(self, user: str) -> Iterator[None]:
        """Access files as `user`, in this thread and in the threads that it starts.

        `os.seteuid` isn't used, because it waits for all threads, and one of them may be stuck on
        a hanging mount."""
        account = pwd.getpwnam(user)
        libc = ctypes.CDLL(None)
        group_before = libc.setfsgid(account.pw_gid)
        user_before = libc.setfsuid(account.pw_uid)
        try:
            yield
        finally:
            libc.setfsuid(user_before)
            libc.setfsgid(group_before)

    # Services

    def start(self, unit: str) -> None:
        """Start a unit now and at each boot. Don't wait until it is ready."""
        self.run("systemctl", "enable", unit)
        if self._property(unit, "ActiveState") == "failed":
            self.run("systemctl", "reset-failed", unit)
        self.run("systemctl", "start", "--no-block", unit)

    def stop(self, unit: str) -> None:
        """Stop a unit, if it exists, and don't start it at the next boot."""
        if self.is_running(unit) or self.is_enabled(unit):
            self.run("systemctl", "disable", "--now", unit)

    def cancel_start(self, *units: str) -> None:
        """Keep units from starting during this boot. They stay enabled."""
        self.run("systemctl", "stop", "--no-block", *units)

    def is_enabled(self, unit: str) -> bool:
        return self._property(unit, "UnitFileState") == "enabled"

    def is_running(self, unit: str) -> bool:
        """Whether a unit is ready, or systemd is trying to start it."""
        return self._property(unit, "ActiveState") not in ("inactive", "failed")

    def is_ready(self, unit: str) -> bool:
        return self._property(unit, "ActiveState") == "active"

    def has_exited(self, unit: str) -> bool:
        """Whether the program of a started unit has ended. systemd may start it again later."""
        if self._property(unit, "Job"):
            return False
        return self._property(unit, "SubState") in ("dead", "failed", "auto-restart")

    def last_log_lines(self, unit: str) -> str:
        return self.run("journalctl", f"--unit={unit}", "--lines=6", "--output=cat").strip()

    def _property(self, unit: str, name: str) -> str:
        return self.run("systemctl", "show", f"--property={name}", "--value", unit).strip()

    # The network

    def host_name(self) -> str:
        return socket.gethostname().partition(".")[0]

    def host_names(self) -> list[str]:
        """Return the names that `hostname` and `hostname --fqdn` print."""
        name = socket.gethostname()
        names = {name.lower()}
        with suppress(OSError, UnicodeError):
            _, _, _, full_name, _ = socket.getaddrinfo(name, None, flags=socket.AI_CANONNAME)[0]
            names.add(full_name.lower())
        return sorted(filter(DNS_NAME.fullmatch, names))

    def addresses(self) -> list[str]:
        """Return the IP addresses at which other machines may reach this one."""
        addresses = []
        for entries in psutil.net_if_addrs().values():
            for entry in entries:
                if entry.family not in (socket.AF_INET, socket.AF_INET6):
                    continue
                address = ip_address(entry.address)
                if not (address.is_loopback or address.is_link_local):
                    addresses.append(str(address))
        return addresses

    def address_towards(self, other: str) -> str:
        """Return the local address from which this machine would connect to the address `other`. No
        packet is sent. Raises `CommandFailed` if there is no route."""
        with socket.socket(_family(other), socket.SOCK_DGRAM) as probe:
            try:
                probe.connect((other, PEER_PORT))
            except OSError as error:
                raise CommandFailed(
                    f"this machine has no route to {other} ({os_reason(error)}): check the "
                    "network, or specify this machine's address with --address"
                ) from None
            return str(probe.getsockname()[0])

    def is_port_free(self, address: str, port: int) -> bool:
        try:
            socket.create_server((address, port), family=_family(address)).close()
        except OSError:
            return False
        return True


def _family(address: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in address else socket.AF_INET
