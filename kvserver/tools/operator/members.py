"""Calls to the members of a cluster: what they say about themselves, and changes of their list."""

from __future__ import annotations

import threading
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from kvserver.client import CallFailed, Client, ClientConfig, Endpoint
from kvserver.errors import Code
from kvserver.proto import rpc_pb2
from kvserver.tools.operator.spec import ClusterSpec

CALL_SECONDS = 5.0
LONG_CALL_SECONDS = 600.0
CAUGHT_UP_ENTRIES = 1000
"""A member that is fewer entries behind the leader counts as caught up."""
FREED_LOOK_SECONDS, FREED_LOOKS_MAX = 0.25, 40
FREEABLE_SHARE = 0.8
"""Of the quota: if less is in use, a defragmentation helps a full member (R12)."""


@dataclass(frozen=True, slots=True)
class MemberStatus:
    """What a member says about itself."""

    version: str
    leader: int
    applied_index: int
    raft_index: int
    db_size: int
    db_size_in_use: int
    is_learner: bool
    downgrades_to: str
    """The version that a downgrade is announced for, or empty."""


@dataclass(frozen=True, slots=True)
class ListedMember:
    id: int
    name: str
    peer_url: str
    is_learner: bool
    is_corrupt: bool
    status: MemberStatus | None
    """None if it doesn't answer."""


@dataclass(frozen=True, slots=True)
class Report:
    """Everything that the members have said at one time."""

    members: tuple[ListedMember, ...]
    cluster_id: int
    leader: int
    is_full: bool
    has_history: bool
    """Whether a full cluster has old revisions that a compaction would remove."""
    has_auth: bool

    def has_caught_up(self, member: ListedMember) -> bool:
        newest = max((one.status.raft_index for one in self.members if one.status), default=0)
        return (
            member.status is not None and newest - member.status.applied_index < CAUGHT_UP_ENTRIES
        )

    def can_free_space(self, quota_bytes: int) -> bool:
        """Whether compaction and defragmentation may make a full cluster writable again."""
        used = [member.status.db_size_in_use for member in self.members if member.status]
        return self.has_history or (bool(used) and max(used) < FREEABLE_SHARE * quota_bytes)


class Members:
    """A client of the cluster's pods. Every method raises `CallFailed`."""

    def __init__(
        self,
        spec: ClusterSpec,
        addresses: Mapping[str, str],
        tls: Mapping[str, bytes],
        root_password: str,
    ) -> None:
        """`addresses`: IPs of pods by member name. `tls`: content of the clients' Secret."""
        self._spec = spec
        self._endpoints = {
            name: Endpoint.parse(f"{spec.scheme}://{_bracketed(address)}:2379")
            for name, address in addresses.items()
        }
        self._client = Client(
            ClientConfig(
                endpoints=tuple(self._endpoints.values()),
                tls_ca=tls.get("ca.crt"),
                tls_certificate=tls.get("tls.crt"),
                tls_key=tls.get("tls.key"),
                tls_server_name=spec.client_host if spec.has_tls else None,
                user="root" if root_password else None,
                password=root_password or None,
            )
        )
        self._root_password = root_password
        self._voters: list[Endpoint] = []
        """Those that answered `report`."""

    def close(self) -> None:
        self._client.close()

    def report(self) -> Report:
        """Raises `CallFailed` if there is no quorum."""
        statuses = self._statuses()
        self._voters = [
            self._endpoints[name] for name, status in statuses.items() if not status.is_learner
        ]
        request = rpc_pb2.MemberListRequest(linearizable=True)
        listed = self._read(lambda stubs: stubs.cluster.MemberList, request)
        alarms = self._alarms()
        corrupt = {one.memberID for one in alarms if one.alarm == rpc_pb2.CORRUPT}
        members = []
        for member in listed.members:
            url = member.peerURLs[0] if member.peerURLs else ""
            name = self._spec.member_of(url)
            status = statuses.get(name)
            members.append(
                ListedMember(member.ID, name, url, member.isLearner, member.ID in corrupt, status)
            )
        is_full = any(one.alarm == rpc_pb2.NOSPACE for one in alarms)
        return Report(
            members=tuple(members),
            cluster_id=listed.header.cluster_id,
            leader=next((status.leader for status in statuses.values() if status.leader), 0),
            is_full=is_full,
            has_history=is_full and self._has_history(),
            has_auth=self._has_auth(),
        )

    def _statuses(self) -> dict[str, MemberStatus]:
        answers = self._client.fan_out(
            self._endpoints.values(),
            lambda stubs: stubs.maintenance.Status,
            rpc_pb2.StatusRequest(),
            CALL_SECONDS,
        )
        return {
            name: MemberStatus(
                found.version,
                found.leader,
                found.raftAppliedIndex,
                found.raftIndex,
                found.dbSize,
                found.dbSizeInUse,
                found.isLearner,
                found.downgradeInfo.targetVersion if found.downgradeInfo.enabled else "",
            )
            for name, answer in zip(self._endpoints, answers, strict=True)
            if (found := answer.response) is not None
        }

    def _has_history(self) -> bool:
        latest = self._read(lambda stubs: stubs.kv.Range, rpc_pb2.RangeRequest(key=b"\0"))
        before = latest.header.revision - 1
        try:
            self._read(
                lambda stubs: stubs.kv.Range, rpc_pb2.RangeRequest(key=b"\0", revision=before)
            )
        except CallFailed as error:
            if "has been compacted" in error.message:
                return False
            raise
        return True

    def _has_auth(self) -> bool:
        try:
            status = self._read(lambda stubs: stubs.auth.AuthStatus, rpc_pb2.AuthStatusRequest())
        except CallFailed as error:
            if "not enabled" in error.message:
                return False
            raise
        return bool(status.enabled)

    # Changes

    def add_learner(self, peer_url: str) -> None:
        request = rpc_pb2.MemberAddRequest(peerURLs=[peer_url], isLearner=True)
        self._write(lambda stubs: stubs.cluster.MemberAdd, request)

    def promote(self, member_id: int) -> None:
        request = rpc_pb2.MemberPromoteRequest(ID=member_id)
        self._write(lambda stubs: stubs.cluster.MemberPromote, request)

    def remove(self, member_id: int) -> None:
        request = rpc_pb2.MemberRemoveRequest(ID=member_id)
        self._write(lambda stubs: stubs.cluster.MemberRemove, request)

    def move_leader(self, leader: str, target: int) -> None:
        """`leader` is the name of the member that leads now; only it can do this."""
        request = rpc_pb2.MoveLeaderRequest(targetID=target)
        self._client.write_to(
            self._endpoints[leader],
            lambda stubs: stubs.maintenance.MoveLeader,
            request,
            CALL_SECONDS,
        )

    def announce_downgrade(self, version: str) -> None:
        action = rpc_pb2.DowngradeRequest.ENABLE
        request = rpc_pb2.DowngradeRequest(action=action, version=version)
        try:
            self._write(lambda stubs: stubs.maintenance.Downgrade, request)
        except CallFailed as error:
            if "has a downgrade job in progress" not in error.message:
                raise

    def enable_auth(self) -> None:
        """With user root, who has the password of the Secret and role root."""
        user = rpc_pb2.AuthUserAddRequest(name="root", password=self._root_password)
        grant = rpc_pb2.AuthUserGrantRoleRequest(user="root", role="root")
        calls: list[tuple[Any, Any]] = [
            (lambda stubs: stubs.auth.UserAdd, user),
            (lambda stubs: stubs.auth.RoleAdd, rpc_pb2.AuthRoleAddRequest(name="root")),
            (lambda stubs: stubs.auth.UserGrantRole, grant),
            (lambda stubs: stubs.auth.AuthEnable, rpc_pb2.AuthEnableRequest()),
        ]
        for pick, request in calls:
            try:
                self._write(pick, request)
            except CallFailed as error:
                if "already exists" not in error.message:
                    raise

    def free_space(self, leader: str, quota_bytes: int) -> None:
        """Compact, defragment one member after the other, the leader last, disarm the alarm."""
        request = rpc_pb2.RangeRequest(key=b"\0", limit=1, count_only=True)
        latest = self._read(lambda stubs: stubs.kv.Range, request)
        compact = rpc_pb2.CompactionRequest(revision=latest.header.revision, physical=True)
        try:
            self._write(lambda stubs: stubs.kv.Compact, compact, LONG_CALL_SECONDS)
        except CallFailed as error:
            if "has been compacted" not in error.message:
                raise
        self._wait_until_freed(quota_bytes)
        for name in sorted(self._endpoints, key=lambda name: name == leader):
            self._client.write_to(
                self._endpoints[name],
                lambda stubs: stubs.maintenance.Defragment,
                rpc_pb2.DefragmentRequest(),
                LONG_CALL_SECONDS,
            )
        for alarm in self._alarms():
            if alarm.alarm == rpc_pb2.NOSPACE:
                disarm = rpc_pb2.AlarmRequest(
                    action=rpc_pb2.AlarmRequest.DEACTIVATE,
                    memberID=alarm.memberID,
                    alarm=alarm.alarm,
                )
                self._write(lambda stubs: stubs.maintenance.Alarm, disarm)

    def _alarms(self) -> Any:
        request = rpc_pb2.AlarmRequest(action=rpc_pb2.AlarmRequest.GET)
        return self._read(lambda stubs: stubs.maintenance.Alarm, request).alarms

    def _wait_until_freed(self, quota_bytes: int) -> None:
        """A compaction frees pages with its next writes to the disk, not when it answers."""
        for _ in range(FREED_LOOKS_MAX):
            used = [status.db_size_in_use for status in self._statuses().values()]
            if used and max(used) < FREEABLE_SHARE * quota_bytes:
                return
            threading.Event().wait(FREED_LOOK_SECONDS)

    def _read(self, pick: Any, request: Any) -> Any:
        """The answer of one voting member; learners refuse nearly everything."""
        failure = CallFailed(Code.UNAVAILABLE, "no voting member answers", "", was_sent=False)
        for endpoint in self._voters:
            (answer,) = self._client.fan_out([endpoint], pick, request, CALL_SECONDS)
            if answer.failure is None:
                return answer.response
            failure = answer.failure
        raise failure

    def _write(self, pick: Any, request: Any, seconds: float = CALL_SECONDS) -> None:
        self._client.write_to(self._voters[0], pick, request, seconds)


def _bracketed(address: str) -> str:
    return f"[{address}]" if ":" in address else address


def version_of(members: Iterable[ListedMember]) -> str:
    """The lowest version that runs, which decides on upgrades; empty if no member answers."""
    versions = [member.status.version for member in members if member.status]
    return min(versions, key=lambda text: [int(part) for part in text.split(".")[:2]], default="")
