"""Data types for the result of one poll of a cluster, such as each member's status or error.

`observer.py` creates them, and `diagnosis.py` decides what they mean for the cluster's health."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from enum import Enum, StrEnum, auto

from kvserver.client.promotion import over_quota_text

FOREIGN_ADDRESS = "another cluster responds at its address"


class Server(StrEnum):
    """The program that a member runs. The values are display texts."""

    KEYDECK = "Keydeck"
    ETCD = "etcd"


@dataclass(frozen=True, slots=True)
class MemberStatus:
    """One member's response to Status (spec/maintenance.md §3)."""

    version: str
    db_size_bytes: int
    db_in_use_bytes: int
    db_quota_bytes: int
    """The quota; 0 if the member is too old to report it, negative if there is none."""
    leader_id: int
    raft_term: int
    raft_index: int
    """The member's commit index."""
    applied_index: int
    revision: int
    is_learner: bool
    errors: tuple[str, ...]
    downgrade_target: str = ""
    keydeck_version: str = ""
    """Keydeck's own version. Empty if the member runs etcd, or its metrics haven't been read."""
    server: Server | None = None
    """Whether the member runs Keydeck or etcd. None if its metrics haven't been read."""

    @property
    def applied_lag(self) -> int:
        return max(0, self.raft_index - self.applied_index)


@dataclass(frozen=True, slots=True)
class FullDisk:
    """A disk of a Keydeck member that has less free space than the member needs."""

    is_log_disk: bool
    free_bytes: int
    needed_bytes: int


@dataclass(frozen=True, slots=True)
class WaitingWrites:
    """Writes at a member have waited for `seconds`, while its commit index has stayed the same."""

    commit_index: int
    seconds: float


class Cause(Enum):
    """The reason why a member has returned no status."""

    NO_RESPONSE = auto()
    """The connection was refused or timed out, or DNS failed. The member may still be running."""
    CREDENTIALS = auto()
    CERTIFICATE = auto()
    """The member rejected our certificate, or we rejected the member's."""
    NO_LEADER = auto()
    """The Status call needs an auth token, and the member can't issue one because it has no
    leader."""
    NOT_READY = auto()
    """The member doesn't respond, and its supervisor, such as Kubernetes, reports it as not
    ready."""
    DAMAGED = auto()
    """The member reports that its files are damaged, and that it waits to begin its repair."""
    REPAIRING = auto()
    """The member reports that it is getting its data again. `Member.failure` has the progress."""
    WAITING = auto()
    """The member reports that its data directory may not take part. `Member.failure` says why."""


@dataclass(frozen=True, slots=True)
class Member:
    """What a client observed about one member. If the member list couldn't be read, it describes a
    configured endpoint instead, and its ID may be 0."""

    id: int
    name: str
    is_learner: bool
    endpoints: tuple[str, ...]
    """The advertised client URLs."""
    status: MemberStatus | None = None
    failure: str | None = None
    """Why `status` is missing, as text for the user. `cause` classifies the reason."""
    round_trip_seconds: float | None = None
    reached_at: str = ""
    """The endpoint that returned `status`."""
    peer_urls: tuple[str, ...] = ()
    cause: Cause = Cause.NO_RESPONSE
    p99_seconds: Mapping[str, float] = field(default_factory=dict)
    """The 99th percentile of each latency in `metrics.LATENCIES` that was measured."""
    clock_offset_seconds: float | None = None
    """How far the member's clock is ahead of this machine's clock; None if it wasn't measured."""
    last_repair: tuple[str, float] | None = None
    """The member's last repair of its own files: which part it replaced, and the Unix time."""
    certificate_ends: Mapping[str, float] = field(default_factory=dict)
    """Maps each certificate or CA flag, such as `cert-file`, to the Unix time at which that
    certificate expires. Only Keydeck members report this."""
    memory_shortage: tuple[float, str] | None = None
    """For how many seconds calls have been waiting for memory, and the address of the client that
    holds the most memory."""
    also_reached_at: tuple[str, ...] = ()
    """The other endpoints at which the member responded, such as a load balancer."""
    compacts_early: bool = False
    """Whether the member runs with --auto-compaction-retention-min."""
    early_compaction_time: float = 0.0
    """The Unix time at which the member last shortened the history because of the quota, or 0."""
    connected_peers: frozenset[int] | None = None
    """The IDs of the members to which this member reports a connection; None if that is unknown."""
    failing_peers: frozenset[int] = frozenset()
    """The IDs of the members to which this Keydeck member can't open new connections."""
    full_disks: tuple[FullDisk, ...] = ()
    stopped_users: tuple[str, ...] = ()
    """The users whose writes this Keydeck member refuses, because they would fill the database."""
    commit_age_seconds: float = 0.0
    """How long a database commit of this Keydeck member had been running when it was observed."""
    peer_round_trip_seconds: float = 0.0
    """An estimate of the round trips to other members, from a histogram; 0 if it is unknown."""
    election_timeout_seconds: float | None = None
    """The value of --election-timeout. Only Keydeck members report it."""
    waiting_writes: WaitingWrites | None = None

    @property
    def hex_id(self) -> str:
        return f"{self.id:x}" if self.id else ""

    @property
    def label(self) -> str:
        return self.name or self.hex_id or ", ".join(self.endpoints)

    @property
    def runs_keydeck(self) -> bool:
        """Whether the member is known to run Keydeck."""
        return self.status is not None and self.status.server is Server.KEYDECK

    @property
    def promotion_obstacle(self) -> str:
        """The explanation if this is a learner over its quota, and otherwise empty."""
        if not (self.is_learner and self.status):
            return ""
        return over_quota_text(self.label, self.status.db_size_bytes, self.status.db_quota_bytes)

    @property
    def is_started(self) -> bool:
        """Whether the member has started, that is, published its name."""
        return bool(self.name)


@dataclass(frozen=True, slots=True)
class Defragmentation:
    """A defragmentation that was requested from a member, at `endpoint`."""

    member_id: int
    endpoint: str

    def is_of(self, member: Member) -> bool:
        """Whether `member` is the one being defragmented. If no member responds, the IDs may be
        unknown, so the endpoint decides."""
        return member.id == self.member_id if member.id else self.endpoint in member.endpoints


@dataclass(frozen=True, slots=True)
class Routes:
    """Where a client that polls regularly can expect the members to respond."""

    configured: frozenset[str]
    """The client's endpoints, in their normalized form."""
    last_reached_at: Mapping[int, str]
    """The endpoint at which each member last responded, by the member's ID."""

    def to(self, member: Member) -> set[str]:
        """Return the endpoint at which `member` last responded, and its configured URLs."""
        addresses = set(self.configured.intersection(member.endpoints))
        if member.id in self.last_reached_at:
            addresses.add(self.last_reached_at[member.id])
        return addresses


@dataclass(frozen=True, slots=True)
class RevisionDrop:
    """A decrease of the cluster's revision, which was noticed at the Unix time `wall_seconds`."""

    before: int
    after: int
    wall_seconds: float


@dataclass(frozen=True, slots=True)
class RevisionMismatch:
    """Two successive linearizable reads from different members, of which the second has returned a
    lower revision."""

    first_member: str
    first_revision: int
    second_member: str
    second_revision: int


@dataclass(frozen=True, slots=True)
class SecondCluster:
    """Other clusters that accept the certificates of the cluster `own_id`."""

    own_id: int
    own_hosts: tuple[str, ...]
    other_hosts: Mapping[int, tuple[str, ...]]
    """The hosts of each other cluster, by its ID."""


@dataclass(frozen=True, slots=True)
class Observation:
    """The members of a cluster, and the evidence about its quorum. The fields from `leader_changes`
    on don't come from a single poll; a caller adds those that it knows."""

    members: tuple[Member, ...]
    has_quorum: bool = False
    """True if a linearizable read proved that the cluster has a quorum. False only means
    unproven."""
    unconfirmed_seconds: float = 0.0
    """For how long members have been responding while no linearizable read has succeeded."""
    peers: Mapping[int, bool] = field(default_factory=dict)
    """Maps each member ID to whether another member reports a connection to it in its metrics.
    Empty if that is unknown."""
    list_failure: str | None = None
    """Why the member list couldn't be read. `members` then comes from an earlier list, or has one
    item for each configured endpoint."""
    cluster_id: int = 0
    foreign_endpoints: tuple[str, ...] = ()
    """The configured endpoints that belong to another cluster."""
    separate_endpoints: tuple[str, ...] = ()
    """The configured endpoints with this cluster's ID whose member and leader are both missing from
    the member list, as after `--force-new-cluster` on several members."""
    certificate_ends: Mapping[str, float] = field(default_factory=dict)
    """The expiry time of each endpoint's certificate, in Unix seconds."""
    wall_seconds: float = 0.0
    stuck_ids: frozenset[int] = frozenset()
    """The voters whose commit index is behind, and has stayed the same for several polls."""
    leader_changes: int = 0
    """The number of unplanned leader changes in the last 15 minutes."""
    defragmentation: Defragmentation | None = None
    """The caller's unfinished defragmentation of an etcd member, which explains why that member
    doesn't respond."""
    routes: Routes | None = None
    """Without routes, a member that hangs looks the same as a member behind a tunnel."""
    revision_drop: RevisionDrop | None = None
    """The latest decrease of the revision."""
    revision_mismatch: RevisionMismatch | None = None
    second_cluster: SecondCluster | None = None
    is_auth_disabled: bool = False
    """Whether authentication is off in a cluster that was set up with users."""


def responding_endpoints(members: Iterable[Member]) -> set[str]:
    """Return all addresses at which a member has responded."""
    reached = [member for member in members if member.status]
    return {url for member in reached for url in (member.reached_at, *member.also_reached_at)}
