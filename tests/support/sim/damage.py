"""Damages the files of a minority, next to the other faults of a run. No admin helps these members.

With `Settings.has_admission`, members lose whole disks instead, and old disks come back.

One file of a member is damaged at a time. Two things that a member can't notice are left out:
a format number that turns into another, and damage to the last moments of
the WAL if a power failure has also lost the record of its end."""

from __future__ import annotations

import errno
import os
import random
from functools import partial
from typing import TYPE_CHECKING

from kvserver.app.recovery.repair import REPAIRS_MAX
from kvserver.errors import DamagedDatabase
from kvserver.storage.wal.end_file import END_NAME
from tests.support.sim.disk import DAMAGED_NUMBER, Disk
from tests.support.sim.machine import Machine, Process, name_of
from tests.support.sim.world import Death
from tests.support.storage.damage import DELETION, KINDS, TRUNCATION, change
from tests.support.storage.sim_fs import SECTOR

if TYPE_CHECKING:
    from tests.support.sim.cluster import Cluster

READ_ERROR = "read error"
SIM_KINDS = (*KINDS, READ_ERROR)
PAUSE_SECONDS = 2.5
"""The mean time between two attempts."""


class Damage:
    """Injects the damage of one run, with separate random numbers."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._world = cluster.world
        self._rng = cluster.world.rng("damage")
        self._is_over = False

    def start(self) -> None:
        seconds = self._rng.expovariate(1 / PAUSE_SECONDS)
        self._world.call_later(seconds, self._cluster.fabric, self._inject)

    def stop(self) -> None:
        """Inject no more damage, and restart the members that haven't noticed theirs."""
        self._is_over = True
        for machine in self._cluster.machines.values():
            self._restart(machine)

    def _inject(self) -> None:
        if self._is_over:
            return
        self.start()
        if fit := self._fit_machines():
            # The first member replays the oldest configurations as a voter.
            is_first = self._cluster.profile.goals and self._rng.random() < 0.7
            self.inject(fit[0] if is_first else self._rng.choice(fit))

    def inject(self, machine: Machine) -> None:
        """Damage one file of `machine`, unless the cluster can't afford that."""
        if self._is_over or machine not in self._fit_machines():
            return
        rng = self._rng
        if self._cluster.profile.tears_repairs:
            machine.after_start = self._tear_a_write
        if machine.settings.has_admission:
            self._swap_disk(machine)
            return
        path, kind = self._choose_file(machine), rng.choice(SIM_KINDS)
        if path is not None:
            damage(machine, path, kind, rng)
            seconds = rng.choice((0.0, 0.0, 0.05, 1.0, 3.0))
            notice = partial(self._notice, machine, path, machine.repairs)
            self._world.call_later(seconds, self._cluster.fabric, notice)

    def _swap_disk(self, machine: Machine) -> None:
        """Take the member's disk away, or bring back the one that it has lost."""
        # A second empty disk in a row would discard the one that a refused member needs.
        is_back = machine.is_damaged or self._rng.random() < 0.6
        if machine.lost_disk is None:
            self._return_disk_if_refused(machine)
        machine.swap_disk(is_back=machine.lost_disk is not None and is_back)
        seconds = self._rng.choice((0.0, 0.05, 1.0, 3.0))
        self._world.call_later(seconds, self._cluster.fabric, self._cluster.restart, machine)

    def _return_disk_if_refused(self, machine: Machine) -> None:
        """From now on, mount the member's disk again whenever the others refuse an empty one."""
        if machine.is_refused_as_repetition:
            machine.swap_disk(is_back=True)
            self._cluster.restart(machine)
        self._world.call_later(2.0, self._cluster.fabric, self._return_disk_if_refused, machine)

    def _fit_machines(self) -> list[Machine]:
        """Return the machines without which a majority stays intact. A member that is still
        receiving its data may be damaged again."""
        cluster = self._cluster
        machines = [m for m in cluster.machines.values() if not m.is_removed]
        damaged = [machine for machine in machines if machine.is_damaged]
        is_changing = "membership" in cluster.profile.faults or cluster.profile.goals
        minority = 1 if is_changing else (len(cluster.founders) - 1) // 2
        voters = [name_of(m.peer_urls) for m in cluster.invariants.members if not m.is_learner]
        return [
            machine
            for machine in (machines if len(damaged) < minority else damaged)
            if machine.has_served
            and not (machine.has_damaged_file or machine.is_forced)
            and machine.repairs < REPAIRS_MAX
            and (len(voters) > 2 or machine.name not in voters)
        ]

    def _tear_a_write(self, process: Process) -> None:
        """Kill a member during one of the first large writes of its repair. The write ends at a
        sector's boundary, often the last one: its entries are stored, but not the hard state."""
        machine, rng = process.machine, self._rng
        if not machine.is_damaged or rng.random() < 0.2:
            return
        process.loop.pause()  # a real start takes time, in which the others write
        self._world.call_later(rng.uniform(0, 2), self._cluster.fabric, process.loop.resume)
        write, writes_left = machine.disk.fs.write, rng.choice((1, 2, 2, 2, 2, 3))

        def torn(handle: int, data: bytes, offset: int, *, sync: bool) -> None:
            nonlocal writes_left
            ends = range(SECTOR - offset % SECTOR, len(data), SECTOR)
            writes_left -= len(data) > SECTOR
            if writes_left or self._is_over or machine.process is not process:
                write(handle, data, offset, sync=sync)
                return
            write(
                handle,
                data[: rng.choice([ends[-1], ends[-1], rng.choice(ends)])],
                offset,
                sync=True,
            )
            process.on_death("torn write")
            cluster = self._cluster
            self._world.call_later(rng.uniform(0.01, 1.0), cluster.fabric, cluster.restart, machine)
            raise Death("torn write")

        machine.disk.fs.write = torn  # type: ignore[method-assign]

    def _choose_file(self, machine: Machine) -> str | None:
        """Choose a file, preferring those that the next start reads. It reads the record's copy
        only if the record is damaged."""
        paths = [path for path in data_files(machine.disk) if not path.endswith(".copy")]
        segments = [path for path in paths if path.endswith(".wal")]
        snapshots = [path for path in paths if path.endswith(".snap")]
        databases = [path for path in paths if path.endswith("/db")]
        path = self._rng.choice(
            self._rng.choice(
                [paths, paths, segments[-1:], segments[-1:], snapshots[-1:], databases]
            )
            or paths
        )
        return None if not machine.is_up and path in segments[-1:] else path

    def _notice(self, machine: Machine, path: str, repairs: int) -> None:
        """Let the member find a damaged database while it runs, or else at its next start."""
        process, is_unrepaired = machine.process, machine.repairs == repairs
        if process and is_unrepaired and machine.has_damaged_file and path.endswith("/db"):
            process.on_failure(DamagedDatabase(f"{path} is damaged"))
        self._restart(machine)

    def _restart(self, machine: Machine) -> None:
        if machine.has_damaged_file:
            if machine.is_up:
                machine.crash()
            self._cluster.restart(machine)


def data_files(disk: Disk) -> list[str]:
    """The files of a member that aren't empty or temporary."""
    return [
        f"{path}/{name}"
        for path, directory in sorted(disk.fs.directories.items())
        for name, inode in sorted(directory.live.items())
        if inode.live and "tmp" not in name
    ]


def damage(machine: Machine, path: str, kind: str, rng: random.Random) -> None:
    """Damage one file durably, whether the member runs or not."""
    machine.world.trace(machine.name, f"damage: {kind} in {path}")
    machine.is_damaged = machine.has_damaged_file = True
    directories, name = machine.disk.fs.directories, os.path.basename(path)
    end = directories[f"{machine.disk.root}/data/member"].live[END_NAME]
    end.flush(set(end.dirty))
    directory = directories[os.path.dirname(path)]
    inode = directory.live[name]
    if kind == DELETION:
        del directory.live[name]
        directory.disk, directory.pending = dict(directory.live), []
        return
    if kind == READ_ERROR and not name.endswith("db"):
        inode.read_errno = errno.EIO
        return
    offset, data = change(bytes(inode.live), kind, rng, SECTOR)
    if name.endswith("db"):
        offset, data, kind = 0, DAMAGED_NUMBER, ""
    elif name == "keydeck.format" and any(byte in b"0123456789" for byte in data):
        data = b"?"
    inode.live[offset : len(inode.live) if kind == TRUNCATION else offset + len(data)] = data
    inode.disk = bytearray(inode.live)
