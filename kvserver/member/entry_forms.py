"""Adapts proposed operations so that the oldest etcd release in the cluster can apply them
(spec/raft-wire.md W2, W6).

Every member applies every log entry. An old etcd member crashes at each start if an entry has an
unknown operation, and its data diverges if it ignores an unknown field. So `EntryForms` either
converts an operation to a form that all members know, or refuses it. For example, if a member runs
etcd 3.4, the cluster version is set with a request of the old v2 API.

Writes of keys and leases need no conversion, and bypass this module."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from kvserver import errors
from kvserver.apply.command import Kind
from kvserver.membership import Membership
from kvserver.membership.legacy_requests import put_attributes, put_version
from kvserver.proto import rpc_pb2
from kvserver.raft.types import ConfChangeType
from kvserver.version import OWN_MINOR, minor_version

Version = tuple[int, int]

UNDECIDED = (3, 0)
"""The cluster version that is assumed until the leader has reached all members once."""
NEW_FORMS_SINCE = (3, 5)
"""The first etcd version with two changes to raft entries: they contain password hashes instead of
passwords, and member attributes and the cluster version no longer use v2 requests."""
SEVERAL_LEARNERS_SINCE = (3, 6)
UNKNOWN_ALARMS_SINCE = (3, 6)
"""The first etcd version that doesn't crash when an alarm of unknown type is activated."""
OPERATION_SUPPORTED_SINCE = {
    Kind.LEASE_CHECKPOINT: (3, 4),
    Kind.AUTH_STATUS: (3, 5),
    Kind.DOWNGRADE_INFO_SET: (3, 5),
    Kind.DOWNGRADE_VERSION_TEST: (3, 6),
}
"""For each operation that old etcd releases can't apply: the first version that can."""


class EntryForms:
    """Adapts operations to the oldest release in the cluster. Used only on the event loop."""

    def __init__(self, membership: Membership) -> None:
        self.servers: Mapping[int, str | None] | None = None
        """The server version that each member last reported, by member ID. The whole value is None
        until this member has caught up with the raft log."""
        self._membership = membership

    @property
    def cluster_version(self) -> Version:
        return minor_version(self._membership.version or "") or UNDECIDED

    def fit(self, kind: Kind, request: Any) -> tuple[Kind, Any]:
        """Convert an operation so that the etcd releases of all members apply it identically.
        Raises `NotCapable` if that is impossible, or if the members' versions aren't known yet."""
        if (
            kind in OPERATION_SUPPORTED_SINCE
            and self._guaranteed_version() < OPERATION_SUPPORTED_SINCE[kind]
        ):
            raise errors.NotCapable
        if (
            kind is Kind.ALARM
            and request.action == rpc_pb2.AlarmRequest.ACTIVATE
            and request.alarm not in rpc_pb2.AlarmType.values()
            and self._guaranteed_version() < UNKNOWN_ALARMS_SINCE
        ):
            raise errors.NotCapable
        if kind is Kind.CLUSTER_VERSION_SET and self._oldest_running_version() < NEW_FORMS_SINCE:
            return Kind.LEGACY, put_version(request.ver)
        if (
            kind is Kind.CLUSTER_MEMBER_ATTR_SET
            and self._oldest_running_version() < NEW_FORMS_SINCE
        ):
            attributes = request.member_attributes
            return Kind.LEGACY, put_attributes(
                request.member_ID, attributes.name, attributes.client_urls
            )
        if kind in (Kind.AUTH_USER_ADD, Kind.AUTH_USER_CHANGE_PASSWORD):
            # Remove the plain password unless a member may run etcd 3.4, which ignores the hash and
            # hashes `password` itself. With such a member, refuse to set an empty password: 3.4
            # would accept logins with it, while later releases would lock the user out.
            if self._guaranteed_version() >= NEW_FORMS_SINCE:
                request.password = ""
            elif kind is Kind.AUTH_USER_CHANGE_PASSWORD and not request.password:
                raise errors.NotCapable
        return kind, request

    def check_conf_change(self, kind: ConfChangeType) -> None:
        """Raise `TooManyLearners` if the change would add a second learner while some member runs
        an etcd release that allows only one."""
        if (
            kind is ConfChangeType.ADD_LEARNER_NODE
            and any(member.is_learner for member in self._membership.members())
            and self._guaranteed_version() < SEVERAL_LEARNERS_SINCE
        ):
            raise errors.TooManyLearners

    def _oldest_running_version(self) -> Version:
        """Return the oldest etcd version that any member currently runs. The caller must first
        refresh the reported versions in `servers`.

        The cluster version can be older than every member's release. Choosing an entry's form by
        the cluster version could therefore produce a v2 request, on which etcd 3.7 fails.

        An unreachable member is assumed to run the cluster version. If there is no cluster version
        yet, unreachable members are ignored."""
        if self.servers is None:
            raise errors.NotCapable
        version = self.cluster_version
        assumed = OWN_MINOR if version == UNDECIDED else version
        reported = [self.servers.get(member.id) for member in self._membership.members()]
        versions = [minor_version(text or "") or assumed for text in reported]
        oldest = min(versions, default=assumed)
        return max(oldest, version)

    def _guaranteed_version(self) -> Version:
        """Return the cluster version, which all members support even if their reports are outdated.
        If there is no cluster version yet, return the oldest running version."""
        running = self._oldest_running_version()
        version = self.cluster_version
        return running if version == UNDECIDED else version
