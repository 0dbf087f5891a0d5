"""Chooses and injects the faults of a run. The seed selects at least three kinds."""

from __future__ import annotations

import errno
import random
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from kvserver.app.core import RaftLimits
from kvserver.limits import WORK_LIMITS, WorkLimits
from kvserver.platform import failpoints
from tests.support.sim.machine import Machine, Process, Settings
from tests.support.sim.network import LinkConditions, split
from tests.support.sim.shapes import SHAPES
from tests.support.sim.transfer import LIMITS
from tests.support.sim.transfer_faults import SHARE, TransferFaults
from tests.support.sim.world import Death

if TYPE_CHECKING:
    from tests.support.sim.cluster import Cluster

STEADY = ("drop", "duplicate", "reorder", "delay")
SUDDEN = (
    "partition",
    "slow link",
    "crash",
    "crash in a plan",
    "crash at a failpoint",
    "crash all",
    "restart storm",
    "pause",
    "clock drift",
    "clock jump",
    "slow disk",
    "disk error",
    "bit rot",
    "transfer",
    "membership",
    "defragment",
)


DATABASE = "broken database"
"""The fault that breaks database transfers. It is added only to runs that send snapshots."""


NOT_SIMULATED = frozenset(
    {
        "beforeCheckpointInLeaseRenew",
        "beforeLookupWhenForwardLeaseTimeToLive",
        "beforeLookupWhenLeaseTimeToLive",
        "beforeRangeStreamChunk",
        "beforeServeHTTPLeaseRenew",
    }
)
"""Failpoints that no run reaches: in HTTP requests, or in requests that simulated clients don't
send."""
PLACES = tuple(name for name in failpoints.NAMES if name not in NOT_SIMULATED)
"""Failpoints at which a process may die."""


AUTH_SHARE = 0.25
"""Share of the seeds with authentication enabled."""
DISTANCE_SHARE = 0.15
"""Share of the seeds with distant members: a round trip exceeds `READ_RETRY_SECONDS`."""
DISTANCE_SECONDS = (0.26, 0.3, 0.35)
LOW_LIMITS_SHARE = 0.5
CONTENDERS_SHARE = 0.35
RESTORED_SHARE = 0.25
DAMAGE_SHARE = 0.5
SHAPES_SHARE = 0.6
SLOW_APPLY = "slow apply"
PROFILES = {
    "basic": (),
    "damage": ("damage",),
    "shapes": ("damage", "shapes"),
    "full": ("damage", "shapes", "range streams"),
}
"""The optional features among which a seed chooses. A new feature changes every run of its
profiles, so tests that rely on a seed use the smallest profile that they need."""


@dataclass(frozen=True)
class Profile:
    """The settings and faults of one seed."""

    size: int
    faults: tuple[str, ...]
    settings: Settings
    clients: int
    keys: int
    pause_seconds: float
    encodes: bool
    distance_seconds: float = 0.0
    """Minimum delay of a message between members during the whole run; not counted as a fault."""
    has_auth: bool = False
    """Whether authentication is enabled, with users who log in while permissions change
    (users.py)."""
    work_limits: WorkLimits = WORK_LIMITS
    contenders: int = 0
    """The number of clients of the Lock and Election services."""
    bump: int | None = None
    """If not None, the cluster is restored from a backup, with revisions bumped by this amount."""
    goals: tuple[int, ...] = ()
    """The numbers of voters that the cluster is brought to, in turn (shapes.py)."""
    tears_repairs: bool = False
    has_range_streams: bool = False


def focused(seed: int, *faults: str, **changes: Any) -> Profile:
    """Return the profile of a seed with only these faults, injected more often."""
    return replace(profile_of(seed), faults=faults, **changes)


def profile_of(seed: int, name: str = "basic") -> Profile:
    """Return a seed's choices within one of the `PROFILES`."""
    allowed = PROFILES[name]
    rng = random.Random(f"{seed}/profile")
    steady = [fault for fault in STEADY if rng.random() < 0.4]
    sudden = rng.sample(SUDDEN, rng.randint(3, 6))
    if "bit rot" in sudden and "membership" in sudden:
        sudden.remove("membership")  # or damaged members might become a majority
    distance = random.Random(f"{seed}/distance")
    is_distant = distance.random() < DISTANCE_SHARE
    # With one entry per round trip, distant members would never catch up.
    tiny = rng.random() < 0.25 and not is_distant
    limits = RaftLimits(1, 1, 1) if tiny else RaftLimits()
    extra = random.Random(f"{seed}/checks")
    snapshots = rng.choice((10, 10, 50, 10_000))
    if snapshots < 10_000 and random.Random(f"{seed}/transfers").random() < SHARE:
        sudden += [DATABASE, DATABASE]
    settings = Settings(
        snapshot_entries=snapshots,
        catch_up_entries=rng.choice((1, 5, 20)) if snapshots < 10_000 else 5000,
        segment_bytes=rng.choice((1 << 13, 1 << 15, 1 << 17)),
        raft_limits=limits,
        compaction_batch=rng.choice((1, 5, 1000)),
        fsync_seconds=rng.choice((0.0002, 0.001, 0.005)),
        max_wals=rng.choice((1, 2, 5)),
        is_strict=rng.random() < 0.7,
        corruption_check_seconds=extra.choice((0.0, 0.0, 1.0, 4.0)),
        stutter_seconds=extra.choice((0.0, 0.0, 0.0, 0.002)),
        quota_bytes=extra.choice((0,) * 7 + (30_000,)),
        transfer_limits=LIMITS._replace(transfers_max=1) if tiny else LIMITS,
        sends_images=random.Random(f"{seed}/images").random() < 0.25,
    )
    if "damage" in allowed and random.Random(f"{seed}/damage share").random() < DAMAGE_SHARE:
        settings = replace(settings, has_damage=True)
        sudden = [fault for fault in sudden if fault != "bit rot"]
    features = random.Random(f"{seed}/features")
    profile = Profile(
        size=rng.choice((3, 3, 5)),
        faults=tuple(steady + sudden),
        settings=settings,
        clients=rng.randint(3, 5),
        keys=rng.choice((3, 6, 12)),
        pause_seconds=rng.choice((0.1, 0.2, 0.4)),
        encodes=rng.random() < 0.2,
        distance_seconds=distance.choice(DISTANCE_SECONDS) if is_distant else 0.0,
        has_auth=random.Random(f"{seed}/auth").random() < AUTH_SHARE,
        work_limits=_low_limits(features) if features.random() < LOW_LIMITS_SHARE else WORK_LIMITS,
        contenders=3 if features.random() < CONTENDERS_SHARE else 0,
        bump=features.choice((0, 1, 1000)) if features.random() < RESTORED_SHARE else None,
        has_range_streams="range streams" in allowed,
    )
    if "shapes" in allowed:
        return _with_shape(profile, random.Random(f"{seed}/shape"))
    return profile


def _low_limits(rng: random.Random) -> WorkLimits:
    """Return limits that the few keys of a run can reach."""
    return WorkLimits(
        long_delete_keys=rng.choice((0, 0, 1, 2)),
        delete_step_keys=rng.choice((1, 1, 2)),
        revision_step_events=rng.choice((1, 1, 2)),
        first_read_events=rng.choice((1, 2, 8)),
        revision_events_max=rng.choice((1, 2, 500)),
        queued_deletions_max=rng.choice((1, 3, 128)),
        long_deletes_max=rng.choice((1, 3, 64)),
        delete_pause_seconds=rng.choice((0.001, 0.05, 0.5)),
    )


def _with_shape(profile: Profile, rng: random.Random) -> Profile:
    """Choose how the cluster is built, and the conditions that matter most while it changes."""
    settings = replace(profile.settings, has_old_reads=rng.random() < 0.3)
    faults = (*profile.faults, *[SLOW_APPLY] * rng.choice((0, 1, 2)))
    if rng.random() < SHAPES_SHARE:
        size, goals = rng.choice(SHAPES)
        faults = tuple(fault for fault in faults if fault not in ("bit rot", "membership"))
        profile = replace(profile, size=size, goals=goals)
        settings = replace(settings, may_need_damaged=True)
    if settings.has_damage and rng.random() < (0.9 if profile.size == 1 else 0.5):
        # A repair replays the whole log, in several writes and faster than it compacts.
        settings = replace(
            settings,
            snapshot_entries=10_000,
            catch_up_entries=5000,
            raft_limits=RaftLimits(append_bytes_max=rng.choice((600, 1500))),
            compaction_batch=1,
            quota_bytes=rng.choice((0, 10_000, 6_000)),
        )
        faults = tuple(fault for fault in faults if fault != DATABASE)
        profile = replace(profile, bump=None)
    return replace(profile, settings=settings, faults=faults, tears_repairs=rng.random() < 0.8)


class Nemesis:
    """Injects faults until stopped, then repairs everything."""

    def __init__(self, cluster: Cluster, profile: Profile) -> None:
        self._cluster = cluster
        self._world = cluster.world
        self._faults = profile.faults
        self._rng = cluster.world.rng("nemesis")
        self._is_over = False
        self._acts: dict[str, Callable[[], None]] = {
            "partition": self._partition,
            "slow link": self._slow_link,
            "crash": self._crash,
            "crash in a plan": self._crash_in_a_plan,
            "crash at a failpoint": self._crash_at_a_failpoint,
            "crash all": self._crash_all,
            "restart storm": self._restart_storm,
            "pause": self._pause,
            "clock drift": self._drift,
            "clock jump": self._jump,
            "slow disk": self._slow_disk,
            "disk error": self._disk_error,
            "bit rot": self._bit_rot,
            "transfer": self._transfer,
            "membership": self._membership,
            "defragment": self._defragment,
            DATABASE: self._break_databases,
            SLOW_APPLY: self._slow_apply,
        }
        self._sudden = [fault for fault in profile.faults if fault in self._acts]

    def start(self) -> None:
        self._change_link_conditions()
        self._next()

    def _later(self, seconds: float, act: Callable[[], None]) -> None:
        self._world.call_later(seconds, self._cluster.fabric, act)

    def _next(self) -> None:
        if self._is_over:
            return
        self._later(self._rng.expovariate(1 / 2.0), self._inject)

    def _inject(self) -> None:
        if self._is_over:
            return
        if self._sudden:
            fault = self._rng.choice(self._sudden)
            self._world.trace("*", f"fault: {fault}")
            self._acts[fault]()
        self._next()

    def _some(self) -> Machine | None:
        up = [machine for machine in self._cluster.machines.values() if machine.is_up]
        return self._rng.choice(up) if up else None

    def _leader_or_some(self) -> Machine | None:
        leader = self._cluster.leader()
        return leader.machine if leader is not None and self._rng.random() < 0.5 else self._some()

    # -- the network

    def _change_link_conditions(self) -> None:
        if self._is_over:
            return
        rng, on = self._rng, set(self._faults)
        conditions = LinkConditions()
        if "drop" in on and rng.random() < 0.6:
            conditions.drop = rng.choice((0.01, 0.05, 0.2))
        if "duplicate" in on and rng.random() < 0.6:
            conditions.duplicate = rng.choice((0.02, 0.2))
        if "reorder" in on and rng.random() < 0.6:
            conditions.reorder = rng.choice((0.05, 0.3))
        if "delay" in on and rng.random() < 0.6:
            conditions.delay_max = rng.choice((0.02, 0.1, 0.3))
        self._cluster.fabric.conditions = conditions
        self._world.trace("*", f"conditions: {conditions}")
        self._later(rng.uniform(3, 12), self._change_link_conditions)

    def _partition(self) -> None:
        fabric, rng = self._cluster.fabric, self._rng
        names = sorted(self._cluster.machines)
        cut = split(rng, names) if len(names) > 1 else set()
        if rng.random() < 0.3:  # clients are partitioned as well
            for client in self._cluster.client_names:
                for name in rng.sample(names, len(names) // 2):
                    cut |= {(client, name), (name, client)}
        self._world.trace("*", f"cut: {' '.join(f'{a}>{b}' for a, b in sorted(cut))}")
        fabric.set_cut(cut)
        self._later(rng.choice((0.2, 1.0, 2.5, 5.0, 10.0)), self._heal)

    def _heal(self) -> None:
        if self._cluster.fabric.cut:
            self._world.trace("*", "links are mended")
            self._cluster.fabric.set_cut(())

    def _slow_link(self) -> None:
        names = sorted(self._cluster.machines)
        link = self._rng.choice(names), self._rng.choice(names)
        self._cluster.fabric.slow[link] = self._rng.choice((0.05, 0.2, 1.0))
        self._later(self._rng.uniform(1, 8), lambda: self._fast_link(link))

    def _fast_link(self, link: tuple[str, str]) -> None:
        self._cluster.fabric.slow.pop(link, None)

    # -- processes

    def _restart_later(self, machine: Machine, seconds: float) -> None:
        self._later(seconds, lambda: self._cluster.restart(machine))

    def _crash(self) -> None:
        machine = self._leader_or_some()
        if machine is not None:
            machine.crash()
            self._restart_later(machine, self._rng.choice((0.01, 0.5, 2.0, 8.0)))

    def _crash_in_a_plan(self) -> None:
        machine = self._leader_or_some()
        if machine is not None and machine.process is not None:
            machine.process.steps_left = self._rng.randint(1, 30)
            self._restart_later(machine, self._rng.uniform(1.0, 6.0))

    def _crash_at_a_failpoint(self) -> None:
        """Crash a process the next time that it passes a randomly chosen failpoint."""
        machine = self._leader_or_some()
        process = machine.process if machine is not None else None
        if machine is None or process is None:
            return
        place = self._rng.choice(PLACES)

        def die() -> None:
            if self._world.running is process.loop:
                failpoints.disarm(place)
                process.on_death(f"crash at {place}")
                raise Death(place)  # ends the running callback

        failpoints.arm_call(place, die)
        self._restart_later(machine, self._rng.uniform(1.0, 6.0))

    def _crash_all(self) -> None:
        for machine in list(self._cluster.machines.values()):
            machine.crash("crash of all")
            self._restart_later(machine, self._rng.uniform(0.01, 3.0))

    def _restart_storm(self) -> None:
        """Restart all machines, some of them repeatedly."""
        for machine in list(self._cluster.machines.values()):
            at = self._rng.uniform(0, 1)
            for _ in range(self._rng.randint(1, 3)):
                self._later(at, machine.crash)
                at += self._rng.uniform(0.001, 1.0)
                self._restart_later(machine, at)
                at += self._rng.uniform(0.01, 1.5)

    def _pause(self) -> None:
        machine = self._leader_or_some()
        process = machine.process if machine is not None else None
        if process is None:
            return
        seconds = self._rng.choice((0.01, 0.3, 1.5, 4.0, 10.0, 30.0))
        self._world.trace(process.name, f"is paused for {seconds} s")
        process.loop.pause()
        self._later(seconds, process.loop.resume)

    def _slow_apply(self) -> None:
        machine = self._leader_or_some()
        if machine is not None and machine.process is not None:
            self.stall_applying(machine.process)

    def stall_applying(self, process: Process) -> None:
        if not self._is_over:
            seconds = self._rng.choice((0.05, 0.5, 2.0, 4.0))
            process.stall_applying(seconds)

    # -- clocks

    def _drift(self) -> None:
        machine = self._some()
        if machine is not None:
            machine.clock.set_rate(self._rng.uniform(0.9, 1.1))

    def _jump(self) -> None:
        machine = self._leader_or_some()
        if machine is not None:
            jump = self._rng.choice((-3600, -10, -1, 1, 10, 3600))
            self._world.trace(machine.name, f"wall clock jumps by {jump} s")
            machine.clock.wall_offset += jump

    # -- disks

    def _slow_disk(self) -> None:
        machine = self._leader_or_some()
        if machine is not None:
            machine.fsync_seconds = self._rng.choice((0.02, 0.1, 0.5, 2.0))
            self._later(self._rng.uniform(1, 6), lambda: self._fast_disk(machine))

    def _fast_disk(self, machine: Machine) -> None:
        machine.fsync_seconds = machine.settings.fsync_seconds

    def _disk_error(self) -> None:
        """Fail one of the next disk operations, which must stop the member at once."""
        machine = self._leader_or_some()
        if machine is not None:
            fs = machine.disk.fs
            fs.fail_at = fs.calls + self._rng.randint(1, 20)
            fs.fail_errno = self._rng.choice((errno.EIO, errno.ENOSPC))
            machine.disk_fault_due = True
            self._restart_later(machine, self._rng.uniform(2.0, 6.0))

    def _bit_rot(self) -> None:
        """Damage the disks of a minority. A member that finds its log damaged refuses to start and
        is replaced by a new one."""
        machines = self._cluster.machines.values()
        damaged = [machine for machine in machines if machine.has_bit_rot]
        machine = self._some()
        if machine is None or machine.process is None:
            return
        voters = machine.process.core.member.node.conf_state.voters
        if len(damaged) >= (min(len(voters), len(self._cluster.founders)) - 1) // 2:
            return
        machine.crash()
        machine.has_bit_rot = True
        self._world.trace(machine.name, f"a bit turns over in {machine.disk.flip_bit(self._rng)}")
        self._restart_later(machine, self._rng.uniform(0.1, 1.0))
        self._later(self._rng.uniform(2.0, 4.0), self._cluster.admins[0].change_something)

    # -- the cluster

    def _transfer(self) -> None:
        leader = self._cluster.leader()
        if leader is not None:
            voters = leader.core.member.node.conf_state.voters
            target = self._rng.choice(voters)
            leader.core.member.node.transfer_leader(target)
            leader.core.member.main_loop.wake()

    def _membership(self) -> None:
        """Make one or both of two independent admins change the membership."""
        first, second = self._rng.sample(self._cluster.admins, 2)
        first.change_something()
        if self._rng.random() < 0.3:
            second.change_something()

    def _defragment(self) -> None:
        machine = self._some()
        if machine is not None and machine.process is not None:
            defragmenter = machine.process.core.member.defragmenter
            if not defragmenter.is_running:
                defragmenter.run(lambda failure: None)

    def _break_databases(self) -> None:
        def later(seconds: float, act: Callable[[], None]) -> None:
            self._later(seconds, lambda: None if self._is_over else act())

        TransferFaults(self._cluster, self._rng, later, self._restart_later).inject()

    # -- the end

    def stop(self) -> None:
        """Repair everything and inject no further faults."""
        self._is_over = True
        self._world.trace("*", "all faults are repaired")
        cluster = self._cluster
        failpoints.disarm_all()
        cluster.fabric.conditions = LinkConditions()
        cluster.fabric.set_cut(())
        cluster.fabric.slow.clear()
        cluster.fabric.on_database = None
        for machine in cluster.machines.values():
            machine.fsync_seconds = machine.settings.fsync_seconds
            machine.disk.fs.fail_at = None
            if machine.process is not None:
                machine.process.steps_left = None
                machine.process.loop.resume()
            cluster.restart(machine)
