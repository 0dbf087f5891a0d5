"""Logs the changes of a cluster's state: leaders, members, alarms, versions and access.

Raft and the state machines do no I/O, so they can't log these changes themselves. `EventLog` keeps
a copy of their previous state, and logs the differences.

If etcd logs the same event, its message and fields are used, so that existing log searches keep
working."""

from __future__ import annotations

from typing import Any

from kvserver.apply.alarms import alarm_name
from kvserver.apply.command import Kind
from kvserver.member.state_machines import StateMachines
from kvserver.membership.member import Member
from kvserver.observability.logs import NULL_LOGGER, Logger
from kvserver.proto import auth_pb2
from kvserver.raft.types import Role, SoftState

NAME_LENGTH_MAX = 256
"""Longer keys and names of users and roles are cut off."""
ACCESS_CHANGES = {
    Kind.AUTH_USER_ADD: ("added a user", {"user_name": "name"}),
    Kind.AUTH_USER_DELETE: ("deleted a user", {"user_name": "name"}),
    Kind.AUTH_USER_CHANGE_PASSWORD: ("changed a password of a user", {"user_name": "name"}),
    Kind.AUTH_USER_GRANT_ROLE: (
        "granted a role to a user",
        {"user_name": "user", "added_role_name": "role"},
    ),
    Kind.AUTH_USER_REVOKE_ROLE: (
        "revoked a role from a user",
        {"user_name": "name", "revoked_role_name": "role"},
    ),
    Kind.AUTH_ROLE_ADD: ("created a role", {"role_name": "name"}),
    Kind.AUTH_ROLE_DELETE: ("deleted a role", {"role_name": "role"}),
    # For this operation, etcd logs the role as "user" and `user_name`.
    Kind.AUTH_ROLE_GRANT_PERMISSION: (
        "granted/updated a permission to a user",
        {"user_name": "name", "role_name": "name"},
    ),
    Kind.AUTH_ROLE_REVOKE_PERMISSION: (
        "revoked a permission on range",
        {"role_name": "role", "key": "key", "range_end": "range_end"},
    ),
}
"""For each operation: its log message, and a map from log fields to the request's fields. Other
fields of a request, such as a password, are never logged."""
LOGGED_KINDS = frozenset(
    {
        *ACCESS_CHANGES,
        Kind.ALARM,
        Kind.AUTH_ENABLE,
        Kind.AUTH_DISABLE,
        Kind.CLUSTER_MEMBER_ATTR_SET,
        Kind.CLUSTER_VERSION_SET,
        Kind.DOWNGRADE_INFO_SET,
        Kind.LEGACY,
    }
)
"""The operations after which `EventLog.applied` must be called."""


class EventLog:
    """Logs one line for each change of the cluster's state. Used only on the event loop."""

    def __init__(self, log: Logger, cluster_id: int, member_id: int, state: StateMachines) -> None:
        self._log = log
        self._state = state
        self._local_id = f"{member_id:x}"
        self._ids = {"cluster_id": f"{cluster_id:x}", "local_member_id": self._local_id}
        self._raft = SoftState(0, Role.FOLLOWER)
        self._members: dict[int, Member] = {}
        self._alarms: set[tuple[int, int]] = set()
        self._version = ""
        self._downgrade_target = ""
        self._is_auth_enabled = False
        self.state_changed(is_history=True)

    def raft_changed(self, current: SoftState, term: int) -> None:
        """Log a new role of this member, and a new or lost leader."""
        before = self._raft
        self._raft = current
        if current.role is not before.role:
            message = f"{self._local_id} became {current.role.value} at term {term}"
            self._log.info(message, local_member_id=self._local_id)
        if current.leader == before.leader:
            return
        old = f"{before.leader:x}"
        new = f"{current.leader:x}"
        node = f"raft.node: {self._local_id}"
        if not before.leader:
            self._log.info(f"{node} elected leader {new} at term {term}", leader_id=new)
        elif not current.leader:
            self._log.info(f"{node} lost leader {old} at term {term}", old_leader_id=old)
        else:
            message = f"{node} changed leader from {old} to {new} at term {term}"
            self._log.info(message, old_leader_id=old, leader_id=new)

    def applied(self, kind: Kind, request: Any, user: str, *, is_history: bool) -> None:
        """Log the effect of an operation that has succeeded. `user` is its author, if known.
        Nothing is logged for an old entry that is replayed (`is_history`)."""
        if kind not in ACCESS_CHANGES:
            self.state_changed(is_history=is_history, user=user)
        elif not is_history:
            message, _ = ACCESS_CHANGES[kind]
            self._log.info(message, **self._access_fields(kind, request), **_author(user))

    def state_changed(self, *, is_history: bool, user: str = "") -> None:
        """Log the changes of members, alarms, versions and authentication since the last call.

        `is_history` says that the changes come from a snapshot or from replayed entries. They
        aren't logged then, because they happened earlier."""
        log = NULL_LOGGER if is_history else self._log
        self._compare_members(log)
        self._compare_alarms(log)
        self._compare_versions(log)
        if self._is_auth_enabled != self._state.auth.is_enabled:
            self._is_auth_enabled = self._state.auth.is_enabled
            verb = "enabled" if self._is_auth_enabled else "disabled"
            log.info(f"{verb} authentication", **_author(user))

    def _access_fields(self, kind: Kind, request: Any) -> dict[str, Any]:
        _, sources = ACCESS_CHANGES[kind]
        fields = {name: getattr(request, source) for name, source in sources.items()}
        if kind is Kind.AUTH_ROLE_GRANT_PERMISSION:
            names = {number: name for name, number in auth_pb2.Permission.Type.items()}
            fields["permission_name"] = names.get(request.perm.permType, "unknown")
            fields["key"] = request.perm.key
            fields["range_end"] = request.perm.range_end
        elif kind is Kind.AUTH_USER_GRANT_ROLE:
            fields["user_roles"] = list(self._state.auth.roles_of(request.user))
        elif kind is Kind.AUTH_USER_REVOKE_ROLE:
            fields["new_user_roles"] = list(self._state.auth.roles_of(request.name))
        return {name: value[:NAME_LENGTH_MAX] for name, value in fields.items()}

    def _compare_members(self, log: Logger) -> None:
        membership = self._state.membership
        for member in membership.known_members():
            if member.name:
                self._log.member_names[f"{member.id:x}"] = member.name
        before = self._members
        self._members = {member.id: member for member in membership.members()}
        for member in self._members.values():
            self._compare_member(log, before.get(member.id), member)
        for member in before.values():
            if member.id not in self._members:
                log.info(
                    "removed member",
                    **self._ids,
                    removed_remote_peer_id=f"{member.id:x}",
                    removed_remote_peer_urls=member.peer_urls,
                    removed_remote_peer_is_learner=member.is_learner,
                )

    def _compare_member(self, log: Logger, before: Member | None, current: Member) -> None:
        hex_id = f"{current.id:x}"
        if before is None:
            log.info(
                "added member",
                **self._ids,
                added_peer_id=hex_id,
                added_peer_peer_urls=current.peer_urls,
                added_peer_is_learner=current.is_learner,
            )
        elif before.is_learner and not current.is_learner:
            log.info("promote member", **self._ids, promoted_member_id=hex_id)
        elif before.peer_urls != current.peer_urls:
            log.info(
                "updated member",
                **self._ids,
                updated_remote_peer_id=hex_id,
                updated_remote_peer_urls=current.peer_urls,
                updated_remote_peer_is_learner=current.is_learner,
            )
        elif before != current:
            log.info(
                "member published its addresses", member_id=hex_id, client_urls=current.client_urls
            )

    def _compare_alarms(self, log: Logger) -> None:
        before = self._alarms
        self._alarms = set(self._state.alarms.pairs())
        for member_id, kind in sorted(self._alarms - before):
            log.warn("alarm raised", **{"alarm": alarm_name(kind), "from": f"{member_id:x}"})
        for member_id, kind in sorted(before - self._alarms):
            log.warn("alarm disarmed", **{"alarm": alarm_name(kind), "from": f"{member_id:x}"})

    def _compare_versions(self, log: Logger) -> None:
        membership = self._state.membership
        version = (membership.version or "").rpartition(".")[0]
        if version and not self._version:
            log.info("set initial cluster version", **self._ids, cluster_version=version)
        elif version != self._version:
            log.info(
                "updated cluster version", **self._ids, **{"from": self._version, "to": version}
            )
        self._version = version
        target = membership.downgrade_target
        if target and target != self._downgrade_target:
            log.info("The server is ready to downgrade", target_version=target)
        elif self._downgrade_target and not target:
            log.info("the downgrade has ended", target_version=self._downgrade_target)
        self._downgrade_target = target


def _author(user: str) -> dict[str, str]:
    return {"by": user[:NAME_LENGTH_MAX]} if user else {}
