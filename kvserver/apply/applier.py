"""Applies *commands*, the requests in committed raft entries, to the store, leases, alarms and
membership.

A command changes nothing until it has passed all checks. They run in a fixed order (spec/kv.md §4
step 9): the CORRUPT alarm, the NOSPACE alarm, the user's permission, and the rules of the operation
itself. A rejected command raises `RequestError`, but the applied index still advances.

A `Result` is a pair: the revision for the response header, and the response body without its
header.

Used only on the event loop."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from kvserver import errors
from kvserver.apply.alarms import NOSPACE, Alarms
from kvserver.apply.auth import AuthApplier
from kvserver.apply.command import Kind
from kvserver.apply.quota import put_cost, txn_cost
from kvserver.auth.identity import NOBODY, Identity
from kvserver.lease.lessor import Lessor
from kvserver.limits import LEASE_COST_BYTES
from kvserver.membership.legacy_requests import apply_legacy
from kvserver.membership.membership import Membership
from kvserver.proto import internal_pb2, legacy_pb2, membership_pb2, rpc_pb2
from kvserver.storage.mvcc.compaction import CompactionJob
from kvserver.storage.mvcc.store import Result, Store
from kvserver.storage.mvcc.txn import Choice, execute, run_plain_txn
from kvserver.wire.plain_requests import PlainPut, PlainTxn

REJECTED_WHEN_CORRUPT: Final = frozenset(
    {
        Kind.PUT,
        Kind.DELETE_RANGE,
        Kind.TXN,
        Kind.COMPACTION,
        Kind.LEASE_GRANT,
        Kind.LEASE_REVOKE,
    }
)
"""The operations that are rejected while a CORRUPT alarm is active (spec/kv.md L8)."""


class Applier:
    """Applies commands, one at a time, in log order."""

    def __init__(
        self,
        *,
        store: Store,
        lessor: Lessor,
        alarms: Alarms,
        membership: Membership,
        auth: AuthApplier,
        quota_bytes: int,
        on_compaction: Callable[[CompactionJob], None],
    ) -> None:
        self.store = store
        self.lessor = lessor
        self.alarms = alarms
        self.membership = membership
        self.auth = auth
        self._auth_store = auth.store
        self.quota_bytes = quota_bytes
        self.is_over_quota = False
        """Whether a write was applied although the backend is full. The member then activates the
        NOSPACE alarm."""
        self.is_quota_suspended = False
        """Whether the quota is ignored for now. `QuotaAlarm` sets this while the member replays old
        entries or reclaims space, because the backend's size may then be misleadingly large."""
        self._backend = store.backend
        self.is_near_quota = True
        self._on_compaction = on_compaction
        self._handlers: dict[Kind, Callable[[Any, float], Result]] = {
            Kind.PUT: self._put,
            Kind.DELETE_RANGE: self._delete_range,
            Kind.COMPACTION: self._compact,
            Kind.RAISE_REVISION: self._raise_revision,
            Kind.LEASE_GRANT: self._lease_grant,
            Kind.LEASE_REVOKE: self._lease_revoke,
            Kind.LEASE_CHECKPOINT: self._lease_checkpoint,
            Kind.ALARM: self._alarm,
            Kind.CLUSTER_VERSION_SET: self._cluster_version_set,
            Kind.CLUSTER_MEMBER_ATTR_SET: self._cluster_member_attr_set,
            Kind.DOWNGRADE_INFO_SET: self._downgrade_info_set,
            Kind.DOWNGRADE_VERSION_TEST: self._no_op,
            Kind.RANGE: self._no_op,
            Kind.LEGACY: self._legacy,
        }

    def apply(
        self,
        kind: Kind,
        request: Any,
        now: float,
        identity: Identity = NOBODY,
        index: int = 0,
        is_awaited: bool = True,
        choice: Choice | None = None,
    ) -> Result:
        """Apply the command in the raft entry at `index`, on behalf of the user `identity`. The
        monotonic time `now` is used only for the deadlines of leases and tokens. `is_awaited` says
        whether a client waits for the result.

        Raises `RequestError` if the command is rejected.

        A transaction's compares can take long. If `choice` is given, each call evaluates only some
        of them, and `choice` keeps the progress. While compares remain, this method changes nothing
        and raises `ComparesUnfinished`; call it again later with the same `choice`.

        A `PlainTxn` (a conditional change of one key) ignores `choice`. For any other transaction,
        the returned body is empty, and `txn_response` builds the response afterwards."""
        if self.alarms.has_corrupt or self._auth_store.is_enabled:
            self._check_allowed(kind, request, identity)
        if kind is Kind.TXN:
            return self._txn(request, is_awaited, choice)
        handler = self._handlers.get(kind)
        if handler is None:
            return self.store.revision, self.auth.apply(kind, request, index, now)
        return handler(request, now)

    def _check_allowed(self, kind: Kind, request: Any, identity: Identity) -> None:
        """Raise `RequestError` if a CORRUPT alarm forbids the request, or if the user `identity`
        lacks the permission. An alarm's error takes precedence over a missing permission
        (spec/kv.md §4 step 9)."""
        if self.alarms.has_corrupt and kind in REJECTED_WHEN_CORRUPT:
            raise errors.Corrupt
        if not self._auth_store.is_enabled:
            return
        if self.alarms.has_nospace and (
            kind is Kind.PUT or (kind is Kind.TXN and txn_cost(request) > 0)
        ):
            raise errors.NoSpace
        self.auth.authorize(kind, request, identity)

    # -- quota

    def refresh_quota(self) -> None:
        """Update `is_near_quota`. Called after each batch of entries. While the backend is far from
        its quota, puts and transactions skip the quota check."""
        quota = self.quota_bytes
        used = self._backend.size_bytes + self._backend.pending_bytes
        # A fifth of the quota includes its reserve (spec/kv.md L9), with a margin.
        margin = max(self.store.limits.near_quota_bytes, quota // 5)
        self.is_near_quota = 0 <= quota <= used + margin

    def has_room_for(self, cost: int) -> bool:
        """Whether `cost` more bytes fit the backend quota; 0 bytes always do (spec/kv.md L4)."""
        if cost == 0 or self.quota_bytes < 0 or self.is_quota_suspended:
            return True
        return self.counted_bytes() + cost < self.quota_bytes

    def counted_bytes(self) -> int:
        """Return the size that counts against the quota. Without authentication, that is the file.

        With it, one user must not be able to raise the alarm. Refusing its writes prevents neither
        tombstones nor unusable free pages, so both count only beyond twice the quota (L9)."""
        backend = self._backend
        file_bytes = backend.size_bytes + backend.pending_bytes
        if not self.auth.store.is_enabled:
            return file_bytes
        index = self.store.index
        used_bytes = backend.size_in_use_bytes + backend.pending_bytes
        return max(used_bytes - index.tombstone_bytes - index.compacted_bytes, file_bytes // 2)

    def _check_quota(self, cost: int) -> None:
        """Note if a write of `cost` bytes exceeds the quota. The write still succeeds, so that all
        members keep the same data, and the NOSPACE alarm follows it (spec/kv.md L5)."""
        if not self.has_room_for(cost):
            self.is_over_quota = True

    # -- keys

    def _put(self, request: rpc_pb2.PutRequest | PlainPut, now: float) -> Result:
        if self.alarms.has_nospace:
            raise errors.NoSpace
        if self.is_near_quota:
            self._check_quota(put_cost(request))
        return self.store.put(request)

    def _delete_range(self, request: rpc_pb2.DeleteRangeRequest, now: float) -> Result:
        return self.store.delete_range(request)

    def _txn(
        self, request: rpc_pb2.TxnRequest | PlainTxn, is_awaited: bool, choice: Choice | None
    ) -> Result:
        if self.is_near_quota or self.alarms.has_nospace:
            cost = txn_cost(request)
            if cost > 0 and self.alarms.has_nospace:
                raise errors.NoSpace
            self._check_quota(cost)
        if isinstance(request, PlainTxn):
            return run_plain_txn(self.store, request, is_awaited=is_awaited)
        if choice is None:
            choice = Choice(self.store, request)
            choice.finish()
        elif not choice.step():
            raise errors.ComparesUnfinished
        execute(self.store, choice)
        return self.store.revision, b""

    def _compact(self, request: rpc_pb2.CompactionRequest, now: float) -> Result:
        self._on_compaction(self.store.compact(request.revision))
        return self.store.revision, b""

    def _raise_revision(self, request: internal_pb2.RaiseRevisionRequest, now: float) -> Result:
        self._on_compaction(self.store.raise_revision(request.revision))
        return self.store.revision, b""

    # -- leases

    def _lease_grant(self, request: rpc_pb2.LeaseGrantRequest, now: float) -> Result:
        if self.alarms.has_nospace:
            raise errors.NoSpace
        self._check_quota(LEASE_COST_BYTES)
        ttl = self.lessor.grant(request.ID, request.TTL, now)
        self._save_lease(request.ID)
        body = rpc_pb2.LeaseGrantResponse(ID=request.ID, TTL=ttl).SerializeToString()
        return self.store.revision, body

    def _lease_revoke(self, request: rpc_pb2.LeaseRevokeRequest, now: float) -> Result:
        keys = self.lessor.revoke(request.ID)
        self._backend.delete("lease", _lease_key(request.ID))
        return self.store.lease_revoke_keys(keys), b""

    def _lease_checkpoint(self, request: internal_pb2.LeaseCheckpointRequest, now: float) -> Result:
        for checkpoint in request.checkpoints:
            if self.lessor.checkpoint(checkpoint.ID, checkpoint.remaining_TTL, now):
                self._save_lease(checkpoint.ID)
        return self.store.revision, b""

    def _save_lease(self, lease_id: int) -> None:
        self._backend.put("lease", _lease_key(lease_id), self.lessor.record(lease_id))

    # -- the cluster

    def _alarm(self, request: rpc_pb2.AlarmRequest, now: float) -> Result:
        if request.action == rpc_pb2.AlarmRequest.ACTIVATE:
            pairs = self.alarms.activate(request.memberID, request.alarm)
        elif request.action == rpc_pb2.AlarmRequest.DEACTIVATE:
            pairs = self.alarms.deactivate(request.memberID, request.alarm)
            if request.alarm == NOSPACE:
                self.is_over_quota = False
        else:
            pairs = self.alarms.pairs(request.alarm)
        response = rpc_pb2.AlarmResponse()
        for member, kind in pairs:
            response.alarms.add(memberID=member, alarm=kind)
        return self.store.revision, response.SerializeToString()

    def _cluster_version_set(
        self, request: membership_pb2.ClusterVersionSetRequest, now: float
    ) -> Result:
        self.membership.set_version(request.ver)
        return self.store.revision, b""

    def _cluster_member_attr_set(
        self, request: membership_pb2.ClusterMemberAttrSetRequest, now: float
    ) -> Result:
        attributes = request.member_attributes
        self.membership.set_attributes(request.member_ID, attributes.name, attributes.client_urls)
        return self.store.revision, b""

    def _downgrade_info_set(
        self, request: membership_pb2.DowngradeInfoSetRequest, now: float
    ) -> Result:
        self.membership.set_downgrade(request.ver if request.enabled else "")
        return self.store.revision, b""

    def _legacy(self, request: legacy_pb2.Request, now: float) -> Result:
        apply_legacy(request, self.membership)
        return self.store.revision, b""

    def _no_op(self, request: Any, now: float) -> Result:
        """Apply an operation that has no effect (spec/raft-wire.md W3)."""
        return self.store.revision, b""


def _lease_key(lease_id: int) -> bytes:
    return lease_id.to_bytes(8, "big", signed=True)
