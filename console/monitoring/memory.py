"""Keeps the facts from earlier polls of a cluster that its diagnosis needs.

For example, only a comparison with earlier polls shows that the revision has decreased, or that a
silent member used to respond. The recorder stores these facts with each sample, so a restarted
console finds the same problems as before."""

from __future__ import annotations

from dataclasses import asdict, dataclass, field, replace
from typing import Any

from console.database.encoding import storable
from console.models import Cluster, PollMemory
from kvserver.admin.health.facts import Member, RevisionDrop, RevisionMismatch
from kvserver.admin.health.model import Health
from kvserver.admin.history.restores import was_restored


@dataclass(frozen=True, slots=True)
class Memory:
    cluster_id: int = 0
    members: tuple[Member, ...] = ()
    """The last member list, without statuses. `reached_at` is where each member last responded."""
    certificate_ends: dict[str, float] = field(default_factory=dict)
    """The expiry time of each endpoint's certificate, which can't be read while it is down."""
    revision: int = 0
    """The highest revision since the last drop."""
    suspected_drop_term: int = 0
    """The term in which a poll has shown a lower revision. It isn't stored."""
    revision_drop: RevisionDrop | None = None
    revision_mismatch: RevisionMismatch | None = None
    are_writes_waiting: bool = False
    finished_job_id: int = 0
    """A job that has ended without its member's result, and whose member has responded since."""

    @property
    def last_reached_at(self) -> dict[int, str]:
        return {member.id: member.reached_at for member in self.members if member.reached_at}

    def followed_by(self, health: Health) -> Memory:
        """Add a poll. The memory begins again if the poll is of another cluster."""
        cluster_id = health.observation.cluster_id or self.cluster_id
        memory = self if self.cluster_id in (0, cluster_id) else Memory()
        return replace(
            memory._with_revision(health),
            cluster_id=cluster_id,
            members=memory._members_after(health),
            certificate_ends=memory._certificate_ends_after(health),
            are_writes_waiting=health.are_writes_waiting,
        )

    def _with_revision(self, health: Health) -> Memory:
        if not was_restored(health.revision - self.revision):
            return replace(self, revision=health.revision, suspected_drop_term=0)
        leader = health.leader.status if health.leader else None
        if not (health.has_quorum and leader) or leader.applied_lag:
            return self
        # Report the drop only if two polls in the same term show it. At the first poll, a new
        # leader may not know yet which entries are committed. It knows them once it has served the
        # linearizable read of that poll.
        if self.suspected_drop_term != health.term:
            return replace(self, suspected_drop_term=health.term)
        drop = RevisionDrop(self.revision, health.revision, health.observation.wall_seconds)
        return replace(self, revision=health.revision, revision_drop=drop)

    def _members_after(self, health: Health) -> tuple[Member, ...]:
        if not health.has_member_list:
            return self.members
        earlier = self.last_reached_at
        return tuple(
            Member(
                member.id,
                member.name,
                member.is_learner,
                member.endpoints,
                reached_at=member.reached_at if member.status else earlier.get(member.id, ""),
                peer_urls=member.peer_urls,
            )
            for member in health.observation.members
        )

    def _certificate_ends_after(self, health: Health) -> dict[str, float]:
        members = health.observation.members
        silent = {url for member in members if not member.status for url in member.endpoints}
        kept = {url: end for url, end in self.certificate_ends.items() if url in silent}
        return kept | dict(health.observation.certificate_ends)


def load_memory(cluster: Cluster) -> Memory:
    """Return the stored memory, without the parts that a change of the connection has outdated."""
    row = PollMemory.objects.filter(cluster_id=cluster.pk).first()
    # Two clusters can have the same ID, so the endpoints are compared too. The memory of a cluster
    # that isn't monitored is no longer updated.
    if (
        row is None
        or not cluster.is_monitored
        or set(row.endpoints).isdisjoint(cluster.endpoint_list)
    ):
        return Memory()
    # Without one of the earlier endpoints, the console may have no route to some members.
    has_same_routes = set(row.endpoints) <= set(cluster.endpoint_list)
    has_same_members = has_same_routes and row.etcd_cluster_id == cluster.etcd_cluster_id
    return Memory(
        cluster_id=int(row.etcd_cluster_id or "0", 16),
        members=tuple(map(_member_from_json, row.members)) if has_same_members else (),
        certificate_ends=row.certificate_ends,
        revision=row.revision,
        revision_drop=row.revision_drop and RevisionDrop(**row.revision_drop),
        revision_mismatch=row.revision_mismatch and RevisionMismatch(**row.revision_mismatch),
        are_writes_waiting=row.are_writes_waiting,
        finished_job_id=row.finished_job_id,
    )


def store_memory(cluster: Cluster, memory: Memory) -> None:
    fields = {
        "endpoints": cluster.endpoint_list,
        "etcd_cluster_id": f"{memory.cluster_id:x}" if memory.cluster_id else "",
        "members": [_member_as_json(member) for member in memory.members],
        "certificate_ends": memory.certificate_ends,
        "revision": memory.revision,
        "revision_drop": memory.revision_drop and asdict(memory.revision_drop),
        "revision_mismatch": memory.revision_mismatch and asdict(memory.revision_mismatch),
        "are_writes_waiting": memory.are_writes_waiting,
        "finished_job_id": memory.finished_job_id,
    }
    PollMemory.objects.update_or_create(cluster=cluster, defaults=fields)


def _member_as_json(member: Member) -> dict[str, Any]:
    return {
        "id": member.hex_id,  # JSON may round 64-bit numbers
        "name": storable(member.name.replace("\0", "")),  # PostgreSQL can't store NUL
        "is_learner": member.is_learner,
        "client_urls": member.endpoints,
        "peer_urls": member.peer_urls,
        "reached_at": member.reached_at,
    }


def _member_from_json(stored: dict[str, Any]) -> Member:
    return Member(
        int(stored["id"], 16),
        stored["name"],
        stored["is_learner"],
        tuple(stored["client_urls"]),
        reached_at=stored["reached_at"],
        peer_urls=tuple(stored["peer_urls"]),
    )
