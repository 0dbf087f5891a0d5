"""The operator's calls to a cluster: reading the members' status and changing the membership."""

from __future__ import annotations

import threading
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace

from kvserver.admin.diagnosis import Health, diagnose
from kvserver.admin.metrics import read_metrics
from kvserver.admin.observation import Cause, Member, MemberStatus, Observation
from kvserver.admin.observer import Observer
from kvserver.client import CallFailed, Client, ClientConfig, Compacted, Endpoint
from kvserver.client.errors import FAILOVER_CODES
from kvserver.proto import rpc_pb2
from kvserver.tools.operator.spec import ClusterSpec

CALL_SECONDS = 5.0
LONG_CALL_SECONDS = 600.0
FREED_POLL_SECONDS, FREED_POLLS_MAX = 0.25, 40
IS_LEADER = "etcd_server_is_leader"
FREEABLE_SHARE = 0.8
"""If a member's live data is below this fraction of its quota, defragmenting can resolve a NOSPACE
alarm."""


@dataclass(frozen=True, slots=True)
class Report:
    """The state of a cluster that has a quorum and accepts the operator's requests."""

    health: Health
    cluster_id: int
    has_history: bool
    """Whether a cluster that is over its quota has old revisions that can be compacted."""
    has_auth: bool

    @property
    def statuses(self) -> list[MemberStatus]:
        return [row.member.status for row in self.health.rows if row.member.status]

    @property
    def version(self) -> str:
        """The lowest version among the running members, which determines the allowed upgrades."""
        versions = [status.version for status in self.statuses]
        return min(versions, key=lambda text: [int(part) for part in text.split(".")[:2]])

    @property
    def is_full(self) -> bool:
        return self.health.has_finding("database-full")

    def can_free_space(self, quota_bytes: int) -> bool:
        """Whether compaction and defragmentation may shrink the database to below its quota."""
        used_bytes = max(status.db_in_use_bytes for status in self.statuses)
        return self.has_history or used_bytes < FREEABLE_SHARE * quota_bytes


class Members:
    """The operator's client for the members of one cluster. Methods that change the cluster raise
    `CallFailed` on failure."""

    def __init__(
        self,
        spec: ClusterSpec,
        endpoints: Mapping[str, Endpoint],
        tls: Mapping[str, bytes],
        root_password: str,
        known: Sequence[Member],
    ) -> None:
        """Create a client. `endpoints` maps member names to addresses. `tls` is the content of the
        Secret with the client certificate. `known` is the last known member list, which is used
        until the cluster reports the current one."""
        self._spec = spec
        self._endpoints = endpoints
        self._client = Client(
            ClientConfig(
                endpoints=tuple(self._endpoints.values()),
                tls_ca=tls.get("ca.crt"),
                tls_certificate=tls.get("tls.crt"),
                tls_key=tls.get("tls.key"),
                tls_server_name=spec.client_host if spec.has_tls else None,
                user="root" if root_password else None,
                password=root_password or None,
                timeout_seconds=CALL_SECONDS,
            )
        )
        self._observer = Observer(self._client, known, self._locate)

    def close(self) -> None:
        self._client.close()

    def observe(self) -> Observation:
        return self._observer.observe(CALL_SECONDS)

    def leaders(self, names: Iterable[str]) -> tuple[str, ...]:
        """Return those of the members whose metrics say that they lead. Unlike Status, metrics need
        no token, which only one side of a split cluster would accept."""
        found = []
        for name in sorted(self._endpoints.keys() & names):
            with suppress(OSError):
                endpoint = self._endpoints[name]
                if read_metrics(self._client.config, endpoint, CALL_SECONDS, IS_LEADER).total(
                    IS_LEADER
                ):
                    found.append(name)
        return tuple(found)

    def _locate(self, member: Member) -> list[Endpoint]:
        endpoint = self._endpoints.get(name_of(self._spec, member))
        return [endpoint] if endpoint else []

    def report(self, observation: Observation, health: Health) -> Report | None:
        """Summarize the cluster's state; None if the current member list couldn't be read. Raises
        `CallFailed` if the cluster refuses a request."""
        if not (health.has_quorum and health.leader) or observation.list_failure:
            return None
        try:
            has_history = health.has_finding("database-full") and self._has_history()
            return Report(health, observation.cluster_id, has_history, self._has_auth())
        except CallFailed as error:
            if error.code not in FAILOVER_CODES:
                raise
            return None

    def _has_history(self) -> bool:
        try:
            self._client.get(b"\0", revision=self._client.revision() - 1)
        except Compacted:
            return False
        return True

    def _has_auth(self) -> bool:
        is_enabled = False
        with _ignoring("not enabled"):
            is_enabled = self._client.auth_status().enabled
        return is_enabled

    # Changes

    def add_learner(self, peer_url: str) -> None:
        self._client.add_member([peer_url], is_learner=True)

    def promote(self, member_id: int) -> None:
        self._client.promote_member(member_id)

    def remove(self, member_id: int) -> None:
        self._client.remove_member(member_id)

    def disarm_corrupt(self, member_id: int) -> None:
        self._client.disarm_alarm(member_id, rpc_pb2.CORRUPT)

    def move_leader(self, leader: str, target: int) -> None:
        """Transfer the leadership to `target`. `leader` is the name of the current leader."""
        self._client.with_options(endpoint=self._endpoints[leader]).move_leader(target)

    def announce_downgrade(self, version: str) -> None:
        with _ignoring("has a downgrade job in progress"):
            self._client.downgrade("enable", version)

    def change_password(self, password: str) -> None:
        self._client.change_password("root", password)

    def enable_auth(self, password: str) -> None:
        """Create the user root with the root role, and enable authentication."""
        try:
            self._client.add_user("root", password)
        except CallFailed as error:
            if "already exists" not in error.message:
                raise
            self.change_password(password)
        with _ignoring("already exists"):
            self._client.add_role("root")
        self._client.grant_role("root", "root")
        self._client.enable_auth()

    def free_space(self, leader: str, quota_bytes: int) -> None:
        """Resolve a NOSPACE alarm: compact the history, defragment each member, and disarm the
        alarm. The leader is defragmented last."""
        patient = self._client.with_options(timeout_seconds=LONG_CALL_SECONDS)
        with suppress(Compacted):
            patient.compact(self._client.revision(), physical=True)
        self._wait_until_freed(quota_bytes)
        for name in sorted(self._endpoints, key=lambda name: name == leader):
            patient.with_options(endpoint=self._endpoints[name]).defragment()
        for alarm in self._client.list_alarms().alarms:
            if alarm.alarm == rpc_pb2.NOSPACE:
                self._client.disarm_alarm(alarm.memberID, alarm.alarm)

    def _wait_until_freed(self, quota_bytes: int) -> None:
        """Wait briefly for a compaction to free enough pages, which can happen after its
        response."""
        for _ in range(FREED_POLLS_MAX):
            used = [
                member.status.db_in_use_bytes for member in self.observe().members if member.status
            ]
            if used and max(used) < FREEABLE_SHARE * quota_bytes:
                return
            threading.Event().wait(FREED_POLL_SECONDS)


@contextmanager
def _ignoring(text: str) -> Iterator[None]:
    """Suppress a `CallFailed` whose message contains `text`."""
    try:
        yield
    except CallFailed as error:
        if text not in error.message:
            raise


def diagnose_pods(spec: ClusterSpec, observation: Observation, ready: Collection[str]) -> Health:
    """Diagnose the cluster's health from the members' responses (`observation`) and from the names
    of the pods that are `ready`."""
    members = tuple(
        replace(member, cause=Cause.NOT_READY)
        if member.cause is Cause.NO_RESPONSE
        and not member.status
        and name_of(spec, member) not in ready
        else member
        for member in observation.members
    )
    return diagnose(replace(observation, members=members))


def is_rejected(observation: Observation) -> bool:
    """Whether the members reject the operator's password."""
    return any(member.cause is Cause.CREDENTIALS for member in observation.members)


def name_of(spec: ClusterSpec, member: Member) -> str:
    """Return the name of a member's pod. It is derived from the peer URL, because the member list
    has no name for a member that hasn't started yet."""
    return spec.member_of(member.peer_urls[0] if member.peer_urls else "")
