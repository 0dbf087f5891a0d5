"""The observed state of a cluster, from which the operator plans its next step.

`ClusterState` has two views of the cluster, which can differ (spec/operator.md R2):
- A `Member` is an entry of the cluster's own member list. That list decides who is a member.
- An `Instance` is the volume and the pod that Kubernetes has for a member name. The volume remains
  after its member has left, and is then called "retired".

A "revision" is the hash of a pod template here, not a revision of the keys.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from kvserver.admin.health.model import quorum

SEVERAL_IMAGES = "*"
"""The value of `Instance.image` during an image change, until the member is ready again. Meanwhile,
the data can be in the format of either image."""


@dataclass(frozen=True, slots=True)
class Pod:
    revision: str
    """The hash of the template that the pod was created from."""
    is_ready: bool = True
    """Whether the pod passes its readiness probe and isn't terminating."""
    is_terminating: bool = False
    is_overdue: bool = False
    """Whether the pod is still terminating after its grace period, as on a failed node."""
    has_ended: bool = False
    """Whether the pod has succeeded or failed. Kubernetes never restarts such a pod."""
    forces_new_cluster: bool = False
    """Whether the pod was started with `--force-new-cluster`."""
    may_start_empty: bool = False
    """Whether the server would create or join a cluster if it started without data."""
    has_clients: bool = False
    """Whether the client Service selects the pod."""
    is_stuck: bool = False
    """Whether the pod has been unready for longer than a restart takes."""
    ready_seconds: float = 0.0
    """For how long the pod has been ready."""
    problem: str = ""
    """Kubernetes' reason why the pod doesn't run."""


@dataclass(frozen=True, slots=True)
class Claim:
    """A member's PersistentVolumeClaim, compared with the spec."""

    request: str = ""
    """Its size and storage class, for messages."""
    is_bound: bool = True
    """Whether the claim has ever had a volume. An unbound claim has no data."""
    is_outdated: bool = False
    """Whether the claim was made for an earlier spec, and doesn't fit the current spec."""
    is_too_small: bool = False
    """Whether its volume has yet to grow to `storage.size`."""


@dataclass(frozen=True, slots=True)
class Image:
    """What the operator knows about `spec.image`."""

    name: str
    is_new: bool = True
    """Whether a volume was last used by another image. Only then is the image checked."""
    program: str = ""
    """The server in the image: "keydeck", "etcd", or "" if that is unknown."""
    problem: str = ""
    """Why the cluster can't change to the image."""

    @property
    def is_usable(self) -> bool:
        return not self.is_new or (bool(self.program) and not self.problem)


@dataclass(frozen=True, slots=True)
class Recovery:
    """The user's request to continue with one member's data (spec/operator.md R7)."""

    member: str
    outage: str
    """The ID of the outage for which the request is valid."""


@dataclass(frozen=True, slots=True)
class Instance:
    """A member's Kubernetes resources: a volume and at most one pod, both with the same name."""

    name: str
    created: float
    """The creation time, in Unix seconds."""
    has_data: bool = True
    """Whether the member has a volume that a pod can use."""
    has_volume: bool = True
    """Whether the member has a volume that is not being deleted."""
    image: str = ""
    """The image that last used the volume, or `SEVERAL_IMAGES`; empty if no pod has used it."""
    settings: str = ""
    """The options and pod template with which the member restarts; empty for those of the spec."""
    ready_revision: str = ""
    """The `Pod.revision` with which the member last worked (`ClusterState.works`)."""
    has_joined: bool = True
    """Whether the member has ever been in the member list."""
    is_leaving: bool = False
    """Whether the operator has begun to remove the member, and hasn't seen that succeed."""
    is_retired: bool = False
    """Whether the volume is no longer used, after a removal, a recovery, or the user's decision."""
    is_removed: bool = False
    """Whether the volume is retired because the operator has removed its member."""
    is_permanently_retired: bool = False
    """Whether the volume is permanently retired, because its member has left the cluster. It then
    stays retired even if the user removes the label that retired it."""
    is_recovering: bool = False
    """Whether a recovery from this member's data has begun and isn't complete."""
    claim: Claim = Claim()
    pod: Pod | None = None

    def had_other_image(self, image: str) -> bool:
        """Whether the member's data may have been written by another image than `image`."""
        return self.has_data and not self.is_retired and self.image not in ("", image)


@dataclass(frozen=True, slots=True)
class Member:
    """An entry of the cluster's member list, and the status that the member reports."""

    id: int
    name: str
    is_learner: bool = False
    is_healthy: bool = True
    """Whether the member responds, knows the leader and has no CORRUPT alarm."""
    has_caught_up: bool = True
    promotion_obstacle: str = ""
    is_corrupt: bool = False
    unhealthy_since: float | None = None
    """When the member became unhealthy, in Unix seconds."""
    leader: int = 0
    """The ID of the leader that this member reports; 0 if it reports none."""


@dataclass(frozen=True, slots=True)
class ClusterState:
    """The state of a cluster as the operator observed it. `members` is None if the member list
    couldn't be read from a quorum."""

    now: float
    replicas: int
    revision: str
    """The hash of the current pod template. Pods with another hash are outdated."""
    image: Image
    new_name: str
    """The name for the next new member. Names are never reused (spec/operator.md R1)."""
    is_formed: bool = False
    """Whether the cluster has been bootstrapped, which happens only once (spec/operator.md R3)."""
    instances: tuple[Instance, ...] = ()
    members: tuple[Member, ...] | None = None
    known_voters: frozenset[str] = frozenset()
    """The names of the voters in the last member list that the operator has seen."""
    leader: int = 0
    leaders: tuple[str, ...] = ()
    """The members that claim to be the leader. The operator checks this only if several pods are
    ready and one of them reports no leader."""
    lost_since: Mapping[str, float] = field(default_factory=dict)
    """When this operator first saw each voter as lost, in Unix seconds, by member name. A voter is
    lost if it is unhealthy and must be replaced, for example because its volume is gone."""
    problem: str = ""
    """Why the member list couldn't be read, and what the user can do about it."""
    outage: str = ""
    """The ID of the current outage if the cluster is known to have had no quorum for some time. It
    stays empty if the operator merely can't connect."""
    foreign_url: str = ""
    """The peer URL of a volume that was made in another namespace, or with another `tls.mode`."""
    rejected_pods: frozenset[str] = frozenset()
    """The members whose pods couldn't be created in this reconciliation."""
    is_paused: bool = False
    last_disagreement: str = ""
    """The previous result of `plan.disagreement`: a message if the members may have split into
    several clusters, otherwise empty."""
    stale_alarms: tuple[int, ...] = ()
    """The IDs of former members that still have an alarm."""
    replace_after_seconds: float = 300.0
    """How long to wait before replacing a member that has lost its data (spec/operator.md R6)."""
    recovery: Recovery | None = None
    missing_secret: str = ""
    """A message that asks the user to create or fix the Secret with root's password, or ""."""
    wants_auth: bool = False
    """Whether authentication has to be enabled."""
    wants_new_password: bool = False
    """Whether the password in the user's Secret differs from the last one that the operator set."""

    def instance(self, name: str) -> Instance | None:
        return next((instance for instance in self.instances if instance.name == name), None)

    def is_ready(self, name: str) -> bool:
        return any(
            instance.name == name and instance.pod and instance.pod.is_ready
            for instance in self.instances
        )

    def is_healthy(self, name: str) -> bool:
        return any(member.name == name and member.is_healthy for member in self.members or ())

    def works(self, name: str) -> bool:
        """Whether a member's pod is ready, and both the member and a majority are healthy.

        Readiness and health are both checked, because wrong settings can break the readiness probe
        without breaking the operator's calls, or the reverse (spec/operator.md R8)."""
        healthy = [voter for voter in self.voters if voter.is_healthy]
        has_majority = len(healthy) >= quorum(len(self.voters))
        return has_majority and self.is_ready(name) and self.is_healthy(name)

    def has_worked(self, revision: str) -> bool:
        """Whether the pod template with the hash `revision` is known to work, because it is the
        last template with which some current member worked."""
        return any(
            instance.ready_revision == revision and not instance.is_retired
            for instance in self.instances
        )

    @property
    def voters(self) -> tuple[Member, ...]:
        return tuple(member for member in self.members or () if not member.is_learner)

    @property
    def learners(self) -> tuple[Member, ...]:
        return tuple(member for member in self.members or () if member.is_learner)

    @property
    def recovering(self) -> Instance | None:
        """The member from whose data the cluster is being recovered."""
        for instance in self.instances:
            if instance.is_recovering and instance.has_data and not instance.is_retired:
                return instance
        return None
