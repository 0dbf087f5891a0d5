"""A model of Kubernetes nodes that run one etcd cluster, and of the operator's access to them.

The operator's decisions come from the real `plan`, `Outage`, `Passwords`, `judge` and `diagnose`.
The model fails an assertion as soon as an acknowledged write is lost without a recovery request for
that outage, two clusters serve clients, or a step is unsafe.
"""

from __future__ import annotations

import random
from dataclasses import dataclass, field
from functools import cache
from math import inf

from kvserver.admin import observation
from kvserver.admin.diagnosis import diagnose, quorum
from kvserver.admin.observation import Cause, Observation
from kvserver.tools.operator import steps
from kvserver.tools.operator.images import judge
from kvserver.tools.operator.observer import Passwords
from kvserver.tools.operator.outage import Outage, shows_no_quorum
from kvserver.tools.operator.plan import plan
from kvserver.tools.operator.state import (
    SEVERAL_IMAGES,
    ClusterState,
    Image,
    Instance,
    Member,
    Pod,
    Recovery,
)

TICK_SECONDS = 5.0
GRACE_SECONDS = 30.0
REPLACE_AFTER_SECONDS = 40.0
BAD_SETTINGS = "bad"
"""Pods with these settings are OOM-killed at every start."""
KEYDECK, ETCD, MISSING = "keydeck:1", "etcd:3.7", "missing:1"
PROGRAMS = {KEYDECK: "keydeck", "store:2": "keydeck", ETCD: "etcd", "keydeck/etcd:3.7": "etcd"}
"""The server in each image that can be pulled."""
OUTPUTS = {"etcd": "etcd Version: 3.7.5", "keydeck": "etcd Version: 3.7.5\nKeydeck Version: 0.1.0"}


@dataclass
class Entry:
    id: int
    is_learner: bool = False


@dataclass(eq=False)
class Cluster:
    """The replicated state of the members that share one history."""

    members: dict[str, Entry]
    writes: int = 0
    password: str = ""
    leader: int = 0


@dataclass
class Volume:
    created: float
    has_joined: bool = False
    is_retired: bool = False
    is_recovering: bool = False
    image: str = ""
    is_deleted: bool = False
    """Whether the volume disappears as soon as no pod uses it."""
    node_down_until: float = 0.0
    cluster: Cluster | None = None
    writes: int = 0
    format: str = ""


@dataclass
class NodePod:
    step: steps.StartPod
    settings: str
    initial_members: frozenset[str]
    starts_at: float
    is_running: bool = False
    is_converted: bool = False
    has_ended: bool = False
    deleted_at: float = inf


@dataclass
class Status:
    """What the operator keeps in the EtcdCluster, which is lost when that is deleted."""

    is_formed: bool = False
    members: dict[str, bool] = field(default_factory=dict)
    """Whether each member is a learner."""
    unhealthy_since: dict[str, float] = field(default_factory=dict)
    outage: str = ""


class World:
    def __init__(self, replicas: int, *, seed: int = 0) -> None:
        self.random = random.Random(seed)
        self.now = 1000.0
        # The user's objects
        self.replicas = replicas
        self.settings = "s1"
        self.image = KEYDECK
        self.password = "p1"
        self.recovery: Recovery | None = None
        # Kubernetes
        self.volumes: dict[str, Volume] = {}
        self.pods: dict[str, NodePod] = {}
        self.status = Status()
        self.recorded_passwords: dict[str, bytes] = {}
        # The truth
        self.cluster = Cluster({})
        self.acknowledged = 0
        """The number of writes that were ever acknowledged, including discarded ones."""
        self.requested_at: int | None = None
        """The value of `acknowledged` when the user last requested a recovery."""
        self.was_formed = False
        self.last_id = 0
        # The operator
        self.unreachable_until = self.operator_down_until = 0.0
        self.restart_operator()

    def restart_operator(self) -> None:
        self.outage = Outage()
        self.used_password = self.checked_image = ""

    # The members

    def serving(self, cluster: Cluster) -> list[str]:
        """Return the running members of `cluster` if they have a quorum, otherwise none."""
        running = [
            name
            for name, pod in self.pods.items()
            if pod.is_running and name in cluster.members and self.volumes[name].cluster is cluster
        ]
        voters = {name for name, entry in cluster.members.items() if not entry.is_learner}
        return running if len(voters.intersection(running)) >= quorum(len(voters)) else []

    def has_quorum(self) -> bool:
        return bool(self.serving(self.cluster))

    def intact_voters(self) -> list[str]:
        """Return the voters whose data will stay available."""
        return [
            name
            for name, entry in self.cluster.members.items()
            if (volume := self.volumes.get(name)) and volume.cluster is self.cluster
            if not (entry.is_learner or volume.is_deleted or volume.node_down_until == inf)
        ]

    def tick(self) -> steps.Step | None:
        """Let the operator take one step if it is running, then let time pass."""
        step = None
        if self.now >= self.operator_down_until:
            step = plan(self.observe())
            if step.is_action:
                self.execute(step)
        self.now += TICK_SECONDS
        for name, pod in list(self.pods.items()):
            self._run_pod(name, pod)
        for name, volume in list(self.volumes.items()):
            if volume.is_deleted and name not in self.pods:
                del self.volumes[name]
            elif volume.cluster and volume.cluster is not self.cluster:
                assert not self.serving(volume.cluster), "two clusters serve clients"
        self._write()
        return step

    def _write(self) -> None:
        cluster = self.cluster
        serving = self.serving(cluster)
        if not serving:
            return
        voters = [name for name in serving if not cluster.members[name].is_learner]
        newest = max(voters, key=lambda name: self.volumes[name].writes)
        assert self.volumes[newest].writes == cluster.writes, "acknowledged writes are lost"
        if all(cluster.members[name].id != cluster.leader for name in voters):
            cluster.leader = cluster.members[newest].id
        cluster.writes += 1
        self.acknowledged += 1
        for name in serving:
            self.volumes[name].writes = cluster.writes

    # The nodes

    def _run_pod(self, name: str, pod: NodePod) -> None:
        volume = self.volumes[name]
        if self.now < volume.node_down_until:
            return
        if pod.deleted_at < self.now:
            if self.random.random() < 0.7 or self.now >= pod.deleted_at + GRACE_SECONDS / 2:
                del self.pods[name]
        elif not (pod.is_running or pod.has_ended) and self.now >= pod.starts_at:
            pod.is_running = self._open_data(pod, volume) and self._boot(name, pod, volume)

    def _open_data(self, pod: NodePod, volume: Volume) -> bool:
        """Run the init container, and return whether the server can then read the data."""
        if pod.step.converts_to_etcd and not pod.is_converted:
            pod.is_converted, volume.format = True, "etcd"
            return False
        program = PROGRAMS.get(pod.step.image)
        if program is None or (program, volume.format) == ("etcd", "keydeck"):
            return False
        if volume.cluster or pod.settings != BAD_SETTINGS:
            volume.format = program
        return pod.settings != BAD_SETTINGS

    def _boot(self, name: str, pod: NodePod, volume: Volume) -> bool:
        if pod.step.forces_new_cluster:
            assert volume.cluster, "forced a new cluster without data"
            members = {name: Entry(self._new_id())}
            self.cluster = volume.cluster = Cluster(members, volume.writes, volume.cluster.password)
        elif volume.cluster is None and pod.step.founds_cluster:
            assert not self.was_formed, "founded a second cluster"
            self.cluster = volume.cluster = Cluster({name: Entry(self._new_id())})
        elif self.has_quorum() and pod.initial_members == self.cluster.members.keys():
            volume.cluster = volume.cluster or self.cluster
        return volume.cluster is not None

    def _new_id(self) -> int:
        self.last_id += 1
        return self.last_id

    # The operator's view

    def observe(self) -> ClusterState:
        serving, status = self.serving(self.cluster), self.status
        is_reachable = self.now >= self.unreachable_until
        members = self._members(serving) if serving and is_reachable and self.sign_in() else None
        instances = tuple(self._instance(name, name in serving) for name in sorted(self.volumes))
        status.is_formed |= any(found.has_joined and found.has_volume for found in instances)
        known = status.members or {i.name: False for i in instances if i.has_joined}
        is_down = members is None and self.has_evidence(known, instances)
        is_outage = is_down and status.is_formed and self.replicas > 0
        status.outage = self.outage.observe(is_outage, self.now)
        return ClusterState(
            now=self.now,
            replicas=self.replicas,
            revision=f"{self.settings} {self.image}",
            image=self.check_image(instances),
            new_name=f"m{self._new_id():05}",
            is_formed=status.is_formed,
            instances=instances,
            members=members,
            known_voters=frozenset(name for name, is_learner in known.items() if not is_learner),
            leader=self.cluster.leader,
            problem="No response" if serving else "No quorum",
            outage=status.outage,
            replace_after_seconds=REPLACE_AFTER_SECONDS,
            recovery=self.recovery,
            wants_auth=not self.cluster.password,
            wants_new_password=self.used_password != self.password,
        )

    def sign_in(self) -> bool:
        passwords = Passwords(self.password, self.recorded_passwords)
        for password in passwords.candidates(self.used_password):
            self.used_password = password
            if self.cluster.password in ("", password):
                self.recorded_passwords = passwords.to_record(password)
                return True
        return False

    def has_evidence(self, known: dict[str, bool], instances: tuple[Instance, ...]) -> bool:
        """Whether the operator takes what it sees as a lost quorum. Members without a quorum don't
        respond, as etcd's don't after a restart."""
        ready = {found.name for found in instances if found.pod and found.pod.is_ready}
        members = tuple((is_learner, name in ready) for name, is_learner in known.items())
        return _diagnose_silent(members, bool(ready))

    def check_image(self, instances: tuple[Instance, ...]) -> Image:
        if not any(instance.had_other_image(self.image) for instance in instances):
            return Image(self.image, is_new=False)
        if self.image not in PROGRAMS:
            return Image(self.image, problem="ErrImagePull")
        if self.checked_image != self.image:
            self.checked_image = self.image
            return Image(self.image)
        return judge(self.image, OUTPUTS[PROGRAMS[self.image]], "3.7.5", announced=False)

    def _members(self, serving: list[str]) -> tuple[Member, ...]:
        entries, status = self.cluster.members, self.status
        status.members = {name: entry.is_learner for name, entry in entries.items()}
        since = status.unhealthy_since = {
            name: status.unhealthy_since.get(name, self.now)
            for name in entries
            if name not in serving
        }
        return tuple(
            Member(e.id, name, e.is_learner, name in serving, unhealthy_since=since.get(name))
            for name, e in entries.items()
        )

    def _instance(self, name: str, is_ready: bool) -> Instance:
        volume, pod, seen = self.volumes[name], self.pods.get(name), None
        if pod is not None:
            if is_ready:
                volume.image = pod.step.image
            seen = Pod(
                revision=f"{pod.settings} {pod.step.image}",
                is_ready=is_ready,
                is_terminating=pod.deleted_at != inf,
                is_overdue=self.now > pod.deleted_at + GRACE_SECONDS,
                has_ended=pod.has_ended,
                forces_new_cluster=pod.step.forces_new_cluster,
            )
        is_stranded = volume.node_down_until == inf and seen is not None and not seen.is_terminating
        return Instance(
            name,
            volume.created,
            has_data=not (volume.is_deleted or is_stranded),
            has_volume=not volume.is_deleted,
            image=volume.image,
            has_joined=volume.has_joined,
            is_retired=volume.is_retired,
            is_recovering=volume.is_recovering,
            pod=seen,
        )

    # The operator's steps

    def execute(self, step: steps.Step) -> None:
        match step:
            case steps.CreateVolume(name):
                self.volumes[name] = Volume(self.now)
            case steps.StartPod():
                self.start_pod(step)
            case steps.StopPod(name):
                self.delete_pod(name)
            case steps.DeleteVolume(name):
                assert name not in self.pods
                assert name not in self.cluster.members, "deleted a member's data"
                del self.volumes[name]
            case steps.NoteFormed(name) | steps.NoteJoined(name):
                self.volumes[name].has_joined = self.was_formed = True
            case steps.BeginRecovery(name):
                assert not self.has_quorum(), "recovery of a cluster that has a quorum"
                assert self.requested_at == self.acknowledged, "recovery for another outage"
                self.volumes[name].is_recovering = True
            case steps.CancelRecovery(name):
                self.volumes[name].is_recovering = False
            case steps.NoteRecovered(name):
                for other, volume in self.volumes.items():
                    volume.is_retired, volume.is_recovering = other != name, False
            case _:
                assert self.has_quorum()
                self._call_members(step)

    def start_pod(self, step: steps.StartPod) -> None:
        assert step.name not in self.pods
        volume = self.volumes[step.name]
        if volume.image != step.image:
            volume.image = SEVERAL_IMAGES if volume.image else step.image
        starts_at = self.now + self.random.choice((1, 1, 2)) * TICK_SECONDS
        members = frozenset({step.name, *self.status.members})
        self.pods[step.name] = NodePod(step, self.settings, members, starts_at)

    def _call_members(self, step: steps.Step) -> None:
        cluster, serving = self.cluster, self.serving(self.cluster)
        match step:
            case steps.AddLearner(name):
                if len(serving) == len(cluster.members):  # otherwise "unhealthy cluster"
                    cluster.members[name] = Entry(self._new_id(), is_learner=True)
            case steps.Promote(name):
                assert self.volumes[name].writes == cluster.writes
                cluster.members[name].is_learner = self.status.members[name] = False
            case steps.RemoveMember(name):
                del cluster.members[name]
                assert self.has_quorum(), f"removing {name} cost the quorum"
            case steps.MoveLeader(member_id, name):
                assert name in serving
                cluster.leader = member_id
            case steps.EnableAuth() | steps.ChangePassword():
                cluster.password = self.used_password = self.password
            case _:
                raise AssertionError(step)

    # What users and faults do

    def delete_pod(self, name: str) -> None:
        if pod := self.pods.get(name):
            pod.is_running, pod.deleted_at = False, min(pod.deleted_at, self.now)

    def evict(self, name: str) -> None:
        """End the pod as Succeeded or Failed."""
        if pod := self.pods.get(name):
            pod.is_running, pod.has_ended = False, True

    def kill_container(self, name: str, seconds: float) -> None:
        """Stop the server, as the OOM killer does. The node starts it again after `seconds`."""
        if pod := self.pods.get(name):
            pod.is_running, pod.starts_at = False, self.now + seconds

    def fail_node(self, name: str, seconds: float) -> None:
        """Fail the node of a member's volume. Its pod stays Terminating, or a new one Pending."""
        volume = self.volumes[name]
        volume.node_down_until = max(volume.node_down_until, self.now + seconds)
        self.delete_pod(name)

    def lose_volume(self, name: str) -> None:
        self.volumes[name].is_deleted = True
        self.delete_pod(name)

    def delete_and_apply(self) -> None:
        """Delete the EtcdCluster, which deletes its pods, and apply the same manifest."""
        self.status = Status()
        self.restart_operator()
        for name in self.pods:
            self.delete_pod(name)

    def request_recovery(self, name: str) -> None:
        """Request a recovery for the outage in the status. The request is never removed."""
        self.recovery, self.requested_at = Recovery(name, self.status.outage), self.acknowledged


@cache
def _diagnose_silent(members: tuple[tuple[bool, bool], ...], has_ready_pod: bool) -> bool:
    """Diagnose members that don't respond, each given as (is a learner, has a ready pod)."""
    silent = tuple(
        observation.Member(
            id=number,
            name=f"m{number}",
            is_learner=is_learner,
            endpoints=(),
            peer_urls=("url",),
            cause=Cause.NO_RESPONSE if is_ready else Cause.NOT_READY,
        )
        for number, (is_learner, is_ready) in enumerate(members, 1)
    )
    return shows_no_quorum(diagnose(Observation(silent)), has_ready_pod)
