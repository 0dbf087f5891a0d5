"""A model of Kubernetes nodes that run one etcd cluster, and of the operator's access to them.

The operator's decisions come from the real `plan`, `Outage`, `evaluate_image` and `diagnose`.
The model fails an assertion as soon as an acknowledged write is lost without a recovery request for
that outage, two clusters serve clients, or a step is unsafe.
"""

from __future__ import annotations

import random
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import cache
from math import inf

from kvserver.admin.health import facts
from kvserver.admin.health.diagnosis import diagnose
from kvserver.admin.health.facts import Cause, Observation
from kvserver.admin.health.model import quorum
from kvserver.operator import steps
from kvserver.operator.images import evaluate_image
from kvserver.operator.outage import Outage, shows_no_quorum
from kvserver.operator.plan import disagreement, lost_since, plan, serving
from kvserver.operator.state import (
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
REPLACE_AFTER_SECONDS = STUCK_SECONDS = 40.0
BAD_SETTINGS = "bad"
"""Pods with these settings are OOM-killed at every start."""
ISOLATING_SETTINGS = "isolating"
"""Pods with these settings run, but reach no other member."""
REFUSING_SETTINGS, UNREADY_SETTINGS = "refusing", "unready"
"""Members with these settings vote, but fail the operator's calls or their probe, respectively."""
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
    corrupt: set[int] = field(default_factory=set)
    """The members with a CORRUPT alarm, which makes all pods unready."""
    is_stray: bool = False
    """Whether this is the past of the cluster, on a volume that was rolled back."""


@dataclass
class Volume:
    created: float
    has_joined: bool = False
    is_leaving: bool = False
    is_retired: bool = False
    is_removed: bool = False
    is_permanently_retired: bool = False
    is_recovering: bool = False
    image: str = ""
    settings: str = ""
    ready_revision: str = ""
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
    ready_at: float
    may_start_empty: bool
    has_clients: bool = False
    is_crashing: bool = False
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
    disagreement: str = ""
    password: str = ""
    """Stands for the version of the Secret that was last applied."""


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
        self.pods_max = inf
        """The limit of a ResourceQuota."""
        self.failing_settings = {BAD_SETTINGS}
        """The settings with which no pod starts, even if they have worked before."""
        self.status = Status()
        # The truth
        self.cluster = Cluster({})
        self.acknowledged = 0
        """The number of writes that were ever acknowledged, including discarded ones."""
        self.requested_at: int | None = None
        """The value of `acknowledged` when the user last requested a recovery."""
        self.was_formed = False
        """Whether the Service has ever led to a member."""
        self.last_id = 0
        # The operator
        self.observed = self.cluster
        """The cluster that has answered the operator's last request."""
        self.unreachable_until = self.operator_down_until = 0.0
        self.restart_operator()

    def restart_operator(self) -> None:
        self.outage = Outage()
        self.lost_since: Mapping[str, float] = {}
        self.checked_image = ""

    # The members

    def serving(self, cluster: Cluster) -> list[str]:
        """Return the running members of `cluster` if they have a quorum, otherwise none."""
        running = [
            name
            for name, pod in self.pods.items()
            if pod.is_running and name in cluster.members and self.volumes[name].cluster is cluster
            if pod.settings != ISOLATING_SETTINGS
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
            state = self.observe()
            self._label_pods(state)
            step = self._plan(state)
            if step.is_action:
                self.execute(step)
        self.now += TICK_SECONDS
        for name, pod in list(self.pods.items()):
            self._run_pod(name, pod)
        for name, volume in list(self.volumes.items()):
            if volume.is_deleted and name not in self.pods:
                del self.volumes[name]
            elif volume.cluster and volume.cluster is not self.cluster:
                is_serving = not volume.cluster.is_stray and self.serving(volume.cluster)
                assert not is_serving, "two clusters serve clients"
        self._write()
        return step

    def _plan(self, state: ClusterState) -> steps.Step:
        step = plan(state)
        if not isinstance(step, steps.StartPod) or len(self.pods) < self.pods_max:
            return step
        if step.name in state.rejected_pods:
            return steps.Wait("exceeded quota", True)
        return self._plan(replace(state, rejected_pods=state.rejected_pods | {step.name}))

    def _label_pods(self, state: ClusterState) -> None:
        selected = serving(state)
        self.was_formed |= bool(selected)
        self.status.disagreement = disagreement(state)
        for name, pod in self.pods.items():
            pod.has_clients = name in selected
            if state.works(name):
                self.volumes[name].ready_revision = f"{pod.settings} {pod.step.image}"
            is_seen = state.members is not None and pod.is_running and not state.recovering
            assert not (is_seen and pod.has_clients and self.is_stray(name)), "clients see the past"

    def is_stray(self, name: str) -> bool:
        cluster = self.volumes[name].cluster
        return cluster is not None and cluster.is_stray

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
            pod.is_crashing = not pod.is_running

    def _open_data(self, pod: NodePod, volume: Volume) -> bool:
        """Run the init container, and return whether the server can then read the data."""
        if pod.step.converts_to_etcd and not pod.is_converted:
            pod.is_converted, volume.format = True, "etcd"
            return False
        program = PROGRAMS.get(pod.step.image)
        if program is None or (program, volume.format) == ("etcd", "keydeck"):
            return False
        if volume.cluster or pod.settings not in self.failing_settings:
            volume.format = program
        return pod.settings not in self.failing_settings

    def _boot(self, name: str, pod: NodePod, volume: Volume) -> bool:
        if pod.step.forces_new_cluster:
            old = volume.cluster
            assert old, "forced a new cluster without data"
            members = {name: Entry(self._new_id())}
            self.cluster = Cluster(members, volume.writes, old.password, corrupt=set(old.corrupt))
            volume.cluster = self.cluster
        elif volume.cluster is None and pod.may_start_empty:
            if pod.step.founds_cluster:
                assert not self.was_formed, "founded a second cluster"
                self.cluster = volume.cluster = Cluster({name: Entry(self._new_id())})
            elif self.has_quorum() and pod.initial_members == self.cluster.members.keys():
                assert self.cluster.members[name].is_learner, "a voter has forgotten its log"
                volume.cluster = self.cluster
        return volume.cluster is not None

    def _new_id(self) -> int:
        self.last_id += 1
        return self.last_id

    # The operator's view

    def observe(self) -> ClusterState:
        groups = {
            cluster: self.serving(cluster)
            for cluster in dict.fromkeys(volume.cluster for volume in self.volumes.values())
            if cluster is not None
        }
        running = {name: cluster for cluster, names in groups.items() for name in names}
        asked = {
            name: found
            for name, found in running.items()
            if not self.volumes[name].is_retired and self.pods[name].settings != REFUSING_SETTINGS
        }
        status, members = self.status, None
        if asked and self.now >= self.unreachable_until:
            self.observed = self.random.choice(list(asked.values()))
            members = self._members(asked)
        instances = tuple(
            self._instance(name, name in running and not running[name].corrupt)
            for name in sorted(self.volumes)
        )
        status.is_formed |= any(found.has_joined and found.has_volume for found in instances)
        known = status.members or {i.name: False for i in instances if i.has_joined}
        is_down = members is None and self.has_evidence(known, instances)
        is_outage = is_down and status.is_formed and self.replicas > 0
        status.outage = self.outage.observe(is_outage, self.now)
        state = ClusterState(
            now=self.now,
            replicas=self.replicas,
            revision=f"{self.settings} {self.image}",
            image=self.check_image(instances),
            new_name=f"m{self._new_id():05}",
            is_formed=status.is_formed,
            instances=instances,
            members=members,
            known_voters=frozenset(name for name, is_learner in known.items() if not is_learner),
            leader=self.observed.leader,
            problem="No response" if running else "No quorum",
            outage=status.outage,
            replace_after_seconds=REPLACE_AFTER_SECONDS,
            recovery=self.recovery,
            last_disagreement=status.disagreement,
            stale_alarms=tuple(self.observed.corrupt - {member.id for member in members or ()}),
            wants_auth=not self.cluster.password,
            wants_new_password=self.status.password != self.password,
        )
        self.lost_since = lost_since(state, self.lost_since)
        return replace(state, lost_since=self.lost_since)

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
        return evaluate_image(self.image, OUTPUTS[PROGRAMS[self.image]], "3.7.5")

    def _members(self, running: dict[str, Cluster]) -> tuple[Member, ...]:
        entries, corrupt, status = self.observed.members, self.observed.corrupt, self.status
        if not self.observed.is_stray:
            status.members = {name: entry.is_learner for name, entry in entries.items()}
        since = status.unhealthy_since = {
            name: status.unhealthy_since.get(name, self.now)
            for name, entry in entries.items()
            if name not in running or entry.id in corrupt
        }
        return tuple(
            Member(
                entry.id,
                name,
                entry.is_learner,
                is_healthy=name not in since,
                is_corrupt=entry.id in corrupt,
                unhealthy_since=since.get(name),
                leader=running[name].leader if name in running else 0,
            )
            for name, entry in entries.items()
        )

    def _instance(self, name: str, is_ready: bool) -> Instance:
        volume, pod, seen = self.volumes[name], self.pods.get(name), None
        if pod is not None:
            is_ready &= pod.settings != UNREADY_SETTINGS
            if is_ready:
                volume.image, pod.ready_at = pod.step.image, self.now
            seen = Pod(
                revision=f"{pod.settings} {pod.step.image}",
                is_ready=is_ready,
                is_terminating=pod.deleted_at != inf,
                is_overdue=self.now > pod.deleted_at + GRACE_SECONDS,
                has_ended=pod.has_ended,
                forces_new_cluster=pod.step.forces_new_cluster,
                may_start_empty=pod.may_start_empty,
                has_clients=pod.has_clients,
                is_stuck=self.now > pod.ready_at + STUCK_SECONDS,
                ready_seconds=self.now - pod.starts_at if is_ready else 0.0,
                problem="crash" if pod.is_crashing or pod.has_ended else "",
            )
        is_stranded = volume.node_down_until == inf and seen is not None and not seen.is_terminating
        return Instance(
            name,
            volume.created,
            has_data=not (volume.is_deleted or is_stranded),
            has_volume=not volume.is_deleted,
            image=volume.image,
            has_joined=volume.has_joined,
            settings=volume.settings,
            ready_revision=volume.ready_revision,
            is_leaving=volume.is_leaving,
            is_retired=volume.is_retired,
            is_removed=volume.is_removed,
            is_permanently_retired=volume.is_permanently_retired,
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
            case steps.StopPod(name, reason):
                if "continues with the data of" in reason:
                    assert not self.has_quorum(), "recovery of a cluster that has a quorum"
                self.delete_pod(name)
            case steps.UpdatePod(name):
                self.volumes[name].settings = ""
                self.delete_pod(name)
            case steps.RequireData(name):
                self.pods[name].may_start_empty = False
            case steps.RetireVolume(name):
                self.volumes[name].is_retired = self.volumes[name].is_permanently_retired = True
            case steps.NoteFormed(name) | steps.NoteJoined(name):
                self.volumes[name].has_joined, self.volumes[name].is_leaving = True, False
            case steps.BeginRecovery(name):
                assert self.requested_at == self.acknowledged, "recovery for another outage"
                self.volumes[name].is_recovering = True
            case steps.CancelRecovery(name):
                self.volumes[name].is_recovering = False
            case steps.NoteRecovered(name):
                for other, volume in self.volumes.items():
                    volume.is_retired = volume.is_permanently_retired = other != name
                    volume.is_removed = False
                self.volumes[name].is_recovering = self.volumes[name].is_leaving = False
            case _:
                assert self.has_quorum() and self.observed is self.cluster, (
                    "changed a stray cluster"
                )
                self._call_members(step)

    def _remove_member(self, name: str) -> None:
        """The operator sometimes ends before or after the call that removes the member."""
        volume, ends = self.volumes.get(name, Volume(0)), self.random.randrange(10)
        volume.is_leaving = True
        if ends != 0:
            del self.cluster.members[name]
            assert self.has_quorum(), f"removing {name} cost the quorum"
        if ends > 1 and not volume.is_retired:
            volume.is_leaving, volume.is_retired, volume.is_removed = False, True, True
            volume.is_permanently_retired = True

    def start_pod(self, step: steps.StartPod) -> None:
        assert step.name not in self.pods
        volume = self.volumes[step.name]
        if volume.image != step.image:
            volume.image = SEVERAL_IMAGES if volume.image else step.image
        starts_at = self.now + self.random.choice((1, 1, 2)) * TICK_SECONDS
        members = frozenset({step.name, *self.status.members})
        settings = volume.settings = volume.settings or self.settings
        is_first = step.founds_cluster or step.joins_cluster
        self.pods[step.name] = NodePod(step, settings, members, starts_at, self.now, is_first)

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
                self._remove_member(name)
            case steps.DisarmAlarm(member_id):
                cluster.corrupt.remove(member_id)
            case steps.MoveLeader(member_id, name):
                assert name in serving
                cluster.leader = member_id
            case steps.EnableAuth() | steps.ChangePassword():
                cluster.password = self.status.password = self.password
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

    def empty_volume(self, name: str) -> None:
        """Erase a member's data, as a local disk can at a reboot. The pod stays."""
        volume = self.volumes[name]
        volume.cluster, volume.writes, volume.format = None, 0, ""
        self.kill_container(name, 0)

    def roll_back_volume(self, name: str) -> None:
        """Return a member's volume to a time at which it was the only member."""
        volume, entry = self.volumes[name], Entry(self.cluster.members[name].id)
        volume.cluster, volume.writes = Cluster({name: entry}, leader=entry.id, is_stray=True), 0
        self.kill_container(name, 0)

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
        facts.Member(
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
