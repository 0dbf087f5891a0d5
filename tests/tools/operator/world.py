"""A model of a Kubernetes namespace with one etcd cluster in it, for `plan`.

It models the volumes and their data, the member list, whether a quorum is running, and how many of
the acknowledged writes each volume has. Time passes in ticks of one second.
"""

from __future__ import annotations

import random
from dataclasses import dataclass, replace

from kvserver.client.diagnosis import quorum
from kvserver.tools.operator import steps
from kvserver.tools.operator.state import ClusterState, Instance, Member, Pod

BAD_REVISION = "bad"
"""Pods made from this template never become ready."""
START_TICKS = 3
REPLACE_AFTER = 10.0


@dataclass
class Data:
    """What a member has on its disk."""

    cluster: int
    writes: int = 0


@dataclass
class Volume:
    created: float
    has_joined: bool = False
    is_retired: bool = False
    data: Data | None = None
    is_lost: bool = False
    has_run: bool = False


@dataclass
class RunningPod:
    revision: str
    founds: bool = False
    forces: bool = False
    ready_at: float = 0.0
    ends_at: float | None = None


@dataclass
class Entry:
    id: int
    name: str
    is_learner: bool


class World:
    def __init__(self, replicas: int, *, seed: int = 0) -> None:
        self.random = random.Random(seed)
        self.now = 1000.0
        self.replicas = replicas
        self.revision = "r1"
        self.recover_from = ""
        self.recovered_from = ""
        self.is_formed = False
        self.volumes: dict[str, Volume] = {}
        self.pods: dict[str, RunningPod] = {}
        self.members: list[Entry] = []
        self.cluster = 0
        self.acknowledged = 0
        self.leader = 0
        self.unhealthy_since: dict[str, float] = {}
        self.names = 0
        self.is_unreachable = False
        """Whether the operator can't reach the members now."""

    # The cluster

    def runs(self, name: str) -> bool:
        pod, volume = self.pods.get(name), self.volumes.get(name)
        return (
            pod is not None
            and volume is not None
            and pod.revision != BAD_REVISION
            and self.now >= pod.ready_at
            and volume.data is not None
            and volume.data.cluster == self.cluster
        )

    def running_voters(self) -> list[Entry]:
        return [entry for entry in self.members if not entry.is_learner and self.runs(entry.name)]

    def has_quorum(self) -> bool:
        voters = sum(not entry.is_learner for entry in self.members)
        return voters > 0 and len(self.running_voters()) >= quorum(voters)

    def write(self) -> None:
        """Simulate a write. With a quorum it is acknowledged, and no earlier write may be
        missing."""
        if not self.has_quorum():
            return
        self.check_writes()
        self.acknowledged += 1
        for entry in self.members:
            volume = self.volumes.get(entry.name)
            if self.runs(entry.name) and volume is not None and volume.data is not None:
                volume.data.writes = self.acknowledged

    def check_writes(self) -> None:
        newest = max(self.writes_of(entry.name) for entry in self.running_voters())
        assert newest == self.acknowledged, "acknowledged writes are lost"

    def writes_of(self, name: str) -> int:
        volume = self.volumes.get(name)
        return volume.data.writes if volume is not None and volume.data is not None else 0

    def _boot(self, name: str, pod: RunningPod) -> None:
        """Simulate the start of a member's process."""
        volume = self.volumes[name]
        if pod.forces and volume.data is not None:
            self.cluster += 1
            self.acknowledged = volume.data.writes
            volume.data.cluster = self.cluster
            self.members = [Entry(self._new_id(), name, False)]
        elif volume.data is None and pod.founds:
            assert not self.is_formed, "founded a second cluster"
            self.cluster += 1
            self.acknowledged = 0
            volume.data = Data(self.cluster)
            self.members = [Entry(self._new_id(), name, False)]
        elif volume.data is None and self.has_quorum() and name in self._names():
            volume.data = Data(self.cluster)

    def _names(self) -> set[str]:
        return {entry.name for entry in self.members}

    def _new_id(self) -> int:
        self.names += 1
        return self.names

    # Time

    def tick(self) -> None:
        self.now += 1
        for name, pod in list(self.pods.items()):
            if pod.ends_at is not None and self.now >= pod.ends_at:
                del self.pods[name]
                if name in self.volumes and self.volumes[name].is_lost:
                    del self.volumes[name]
            elif pod.revision != BAD_REVISION and name in self.volumes:
                is_due = self.now == pod.ready_at
                if is_due or (self.now > pod.ready_at and not self.runs(name)):
                    self._boot(name, pod)
        running = self.running_voters()
        if not self.has_quorum():
            self.leader = 0
        elif self.leader not in [entry.id for entry in running]:
            newest = max(running, key=lambda entry: self.writes_of(entry.name))
            self.leader = newest.id
        for entry in self.members:
            if self.runs(entry.name):
                self.unhealthy_since.pop(entry.name, None)
            else:
                self.unhealthy_since.setdefault(entry.name, self.now)
        self.write()

    # The operator's view

    def observe(self) -> ClusterState:
        instances = []
        for name in self.volumes.keys() | self.pods.keys():
            volume, pod = self.volumes.get(name), self.pods.get(name)
            seen = pod and Pod(pod.revision, self.runs(name), pod.ends_at is not None, pod.forces)
            created = volume.created if volume else 0.0
            instance = Instance(name, created, pod=seen or None)
            if volume is None or volume.is_lost:
                instance = replace(instance, has_data=False, has_volume=False)
            if volume is not None:
                joined, retired = volume.has_joined, volume.is_retired
                has_run = volume.has_run
                instance = replace(instance, has_joined=joined, is_retired=retired, has_run=has_run)
            instances.append(instance)
        members = None
        if self.has_quorum() and not self.is_unreachable:
            members = tuple(
                Member(
                    entry.id,
                    entry.name,
                    entry.is_learner,
                    self.runs(entry.name),
                    self.writes_of(entry.name) == self.acknowledged,
                    unhealthy_since=self.unhealthy_since.get(entry.name),
                )
                for entry in self.members
            )
        instances.sort(key=lambda instance: instance.name)
        return ClusterState(
            now=self.now,
            replicas=self.replicas,
            revision=self.revision,
            new_name=f"m{self._new_id():05}",
            is_formed=self.is_formed or any(v.has_joined for v in self.volumes.values()),
            instances=tuple(instances),
            members=members,
            leader=self.leader,
            problem="No response" if self.has_quorum() else "No quorum",
            is_quorum_lost=not self.has_quorum(),
            replace_after_seconds=REPLACE_AFTER,
            recover_from=self.recover_from,
            recovered_from=self.recovered_from,
        )

    # The operator's steps

    def do(self, step: steps.Step) -> None:
        match step:
            case steps.CreateVolume(name):
                assert name not in self.volumes
                self.volumes[name] = Volume(self.now)
            case steps.StartPod(name, founds, forces):
                assert name not in self.pods
                is_first = not self.volumes[name].has_run and not founds
                assert not is_first or self.has_quorum(), "started without the member list"
                self.volumes[name].has_run = True
                ready_at = self.now + self.random.randint(1, START_TICKS)
                self.pods[name] = RunningPod(self.revision, founds, forces, ready_at)
            case steps.StopPod(name):
                self.end_pod(name)
            case steps.DeleteVolume(name):
                assert name not in self.pods
                assert all(entry.name != name for entry in self.members), "deleted a member's data"
                del self.volumes[name]
            case steps.NoteFormed(name) | steps.NoteJoined(name):
                self.volumes[name].has_joined = True
                self.is_formed = True
            case steps.NoteRecovered(name):
                for other, volume in self.volumes.items():
                    volume.is_retired = other != name
                self.recovered_from = name
            case steps.AddLearner(name):
                self._needs_quorum()
                self.members.append(Entry(self._new_id(), name, True))
            case steps.Promote(name):
                self._needs_quorum()
                (entry,) = [entry for entry in self.members if entry.name == name]
                assert self.writes_of(name) == self.acknowledged
                entry.is_learner = False
            case steps.RemoveMember(name):
                self._needs_quorum()
                self.members = [entry for entry in self.members if entry.name != name]
                assert self.has_quorum(), f"removing {name} cost the quorum"
            case steps.MoveLeader(member_id):
                assert member_id in [entry.id for entry in self.running_voters()]
                self.leader = member_id
            case _:
                raise AssertionError(step)

    def _needs_quorum(self) -> None:
        assert self.has_quorum()

    # Faults

    def end_pod(self, name: str) -> None:
        pod = self.pods[name]
        if pod.ends_at is None:
            pod.ends_at = self.now + self.random.randint(1, 3)
            pod.ready_at = float("inf")  # it no longer answers

    def lose_volume(self, name: str) -> None:
        if name in self.pods:
            self.volumes[name].is_lost = True
            self.end_pod(name)
        else:
            del self.volumes[name]

    def may_lose(self, name: str) -> bool:
        """Whether a quorum would still have all data without this member's volume."""
        voters = [entry.name for entry in self.members if not entry.is_learner]
        have = [
            voter
            for voter in voters
            if voter != name
            and voter in self.volumes
            and not self.volumes[voter].is_lost
            and self.writes_of(voter) == self.acknowledged
        ]
        return len(have) >= quorum(len(voters))
