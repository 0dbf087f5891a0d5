"""Immutable classes that describe the observed state of a cluster, from which the operator plans
its next step.

The cluster's own member list says who belongs to it; Kubernetes' objects say which pods and volumes
there are, and what the user wants (spec/operator.md R2).
"""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class Pod:
    revision: str
    """The hash of the template that the pod was created from."""
    is_ready: bool = True
    is_terminating: bool = False
    forces_new_cluster: bool = False
    """Whether the pod was started with `--force-new-cluster`."""


@dataclass(frozen=True, slots=True)
class Instance:
    """A member's Kubernetes resources: a volume and at most one pod, both with the same name."""

    name: str
    created: float
    """The creation time, in Unix seconds."""
    has_data: bool = True
    """Whether the member's data still exists, on its volume or in its pod's ephemeral storage."""
    has_volume: bool = True
    """Whether the member has a volume that is not being deleted."""
    has_run: bool = True
    """Whether a pod has ever used the volume."""
    has_joined: bool = True
    """Whether the member has ever joined the cluster. If such a member is no longer in the member
    list, the operator deletes its volume."""
    is_retired: bool = False
    """Whether this member was dropped in a recovery from a lost quorum. Its volume is kept."""
    pod: Pod | None = None


@dataclass(frozen=True, slots=True)
class Member:
    """An entry of the cluster's member list, and the status that the member reports."""

    id: int
    name: str
    is_learner: bool = False
    is_healthy: bool = True
    """Whether the member responds, knows the leader and has no CORRUPT alarm."""
    has_caught_up: bool = True
    is_corrupt: bool = False
    unhealthy_since: float | None = None
    """When the member became unhealthy, in Unix seconds."""


@dataclass(frozen=True, slots=True)
class ClusterState:
    """The state of a cluster as the operator observed it. `members` is None if the member list
    couldn't be read from a quorum."""

    now: float
    replicas: int
    revision: str
    """The hash of the current pod template. Pods with another hash are outdated."""
    new_name: str
    """The name for the next new member. Names are never reused (spec/operator.md R1)."""
    is_formed: bool = False
    """Whether the cluster has been bootstrapped, which happens only once (spec/operator.md R3)."""
    instances: tuple[Instance, ...] = ()
    members: tuple[Member, ...] | None = None
    leader: int = 0
    problem: str = ""
    """Why the member list couldn't be read, and what the user can do about it."""
    is_quorum_lost: bool = False
    """Whether the cluster is known to have had no quorum for some time. It stays False if the
    operator merely can't connect."""
    is_paused: bool = False
    is_durable: bool = True
    """Whether a member's data survives the deletion of its pod."""
    replace_after_seconds: float = 300.0
    """How long to wait before replacing a member that has lost its data (spec/operator.md R6)."""
    recover_from: str = ""
    """The name of the member whose data the user has chosen for rebuilding the cluster after a lost
    quorum (spec/operator.md R7)."""
    recovered_from: str = ""
    change_refused: str = ""
    """Why the operator refuses to roll out the spec, such as an upgrade that skips a version."""
    downgrade_to: str = ""
    """The version to enable with etcd's Downgrade call before pods get an older image."""
    is_full: bool = False
    """Whether there is a NOSPACE alarm."""
    can_free_space: bool = False
    missing: str = ""
    """A message that asks the user to create a missing Kubernetes object, such as a Secret."""
    wants_auth: bool = False
    """Whether authentication has to be enabled."""
    _by_name: dict[str, Instance] = field(default_factory=dict, compare=False, repr=False)

    def __post_init__(self) -> None:
        self._by_name.update({instance.name: instance for instance in self.instances})

    def instance(self, name: str) -> Instance | None:
        return self._by_name.get(name)

    @property
    def voters(self) -> tuple[Member, ...]:
        return tuple(member for member in self.members or () if not member.is_learner)

    @property
    def learners(self) -> tuple[Member, ...]:
        return tuple(member for member in self.members or () if member.is_learner)
