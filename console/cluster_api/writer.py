"""Writes keys and leases to a cluster, and records the outcome of each write.

A user must not overwrite a change that they haven't seen. So keys are written in transactions with
guards: comparisons such as "the key's mod_revision is still 42"."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from console.cluster_api.conversion import txn_result
from console.cluster_api.errors import ClusterError, OutcomeUnknown, cluster_errors
from console.cluster_api.reader import Reader
from console.domain.keys.txn import OperationResult, TxnResult
from console.domain.records import LeaseTime, Written
from console.models import Cluster
from kvserver.client import Client, Endpoint
from kvserver.client.key_ranges import KeyRange
from kvserver.client.txn import Compare, Delete, Get, Put, Txn, txn_request, unchanged

WRITE_SECONDS = 8.0


@dataclass(frozen=True, slots=True)
class Sent:
    """The outcome of one write: its error, or its result if it is a transaction."""

    error: ClusterError | None = None
    txn: TxnResult | None = None

    @property
    def is_applied(self) -> bool:
        return self.error is None and (self.txn is None or bool(self.txn.writes))

    @property
    def is_unknown(self) -> bool:
        return isinstance(self.error, OutcomeUnknown)


class Writer(Reader):
    """A reader that may also write. A failed request raises `ClusterError`.

    A writer belongs to one request or job. `sent` lists its writes, so that the audit log and error
    pages can tell what was changed. Keydeck's members record `account` with each change.
    """

    def __init__(self, cluster: Cluster, account: str = "") -> None:
        super().__init__(cluster)
        self._account = account
        self.sent: list[Sent] = []

    @property
    def _client(self) -> Client:
        return super()._client.with_options(account=self._account)

    @contextmanager
    def sending(
        self, seconds: float | None = None, endpoint: Endpoint | None = None
    ) -> Iterator[Client]:
        """Yield a client for one write, and add the write's outcome to `sent`. `seconds`
        replaces the timeout. With `endpoint`, the write goes to that member only."""
        timeout = seconds or WRITE_SECONDS
        try:
            with cluster_errors():
                yield self._client.with_options(timeout_seconds=timeout, endpoint=endpoint)
        except ClusterError as error:
            self.sent.append(Sent(error))
            raise
        self.sent.append(Sent())

    def put(
        self,
        key: bytes,
        value: bytes,
        *,
        base_mod_revision: int,
        lease: int = 0,
        keeps_lease: bool = False,
    ) -> Written:
        """Put if the key's mod_revision still is `base_mod_revision` (0: if it does not exist)."""
        return self._guarded(key, base_mod_revision, Put(key, value, lease, keeps_lease))

    def delete(self, key: bytes, *, base_mod_revision: int) -> Written:
        """Delete if the key's mod_revision still is `base_mod_revision`."""
        return self._guarded(key, base_mod_revision, Delete(key))

    def txn(self, txn: Txn) -> TxnResult:
        """Execute a transaction. If a full database rejects a transaction that only deletes keys,
        the keys are deleted with separate calls. Raises `OutcomeUnknown` if the write may have been
        applied, and another `ClusterError` for other failures."""
        try:
            with self.sending() as client:
                answer = client.write(lambda stubs: stubs.kv.Txn, txn_request(txn))
            result = txn_result(txn, answer)
        except ClusterError as error:
            if not error.is_database_full or not _is_deletion(txn):
                raise
            result = self._delete_when_full(txn, error)
        self.sent[-1] = Sent(txn=result)
        return result

    def _delete_when_full(self, txn: Txn, error: ClusterError) -> TxnResult:
        """Emulate a transaction of deletions with one DeleteRange call per deletion.

        This is needed because old etcd releases reject every transaction while they are over quota
        (spec/kv.md L4). The guards are checked once, which is enough because the NOSPACE alarm
        blocks all puts. The result has the revision of the first deletion."""
        ranges = [KeyRange(delete.key, delete.end) for delete in txn.then if type(delete) is Delete]
        if not any(self.count(keys) for keys in ranges):
            # The keys are gone. The transaction itself may have deleted them: etcd can apply
            # a write and still report a full database (spec/kv.md L5).
            raise error
        if not all(self._guard_holds(guard) for guard in txn.guards):
            found = self.keys_at([get.key for get in txn.otherwise], 0)
            keys_per_get = ((key,) if key else () for key in found)
            answers = tuple(map(OperationResult, txn.otherwise, keys_per_get))
            return TxnResult(False, self.newest_revision(ranges[0]), answers)
        client = self._client.with_options(timeout_seconds=WRITE_SECONDS)
        requests = [operation.request_delete_range for operation in txn_request(txn).success]
        try:
            with cluster_errors():
                responses = [
                    client.write(lambda stubs: stubs.kv.DeleteRange, request)
                    for request in requests
                ]
        except ClusterError as failure:  # some of the keys may have been deleted
            raise OutcomeUnknown(failure.code, failure.message, failure.endpoint) from None
        first_deletion = next(
            (response for response in responses if response.deleted), responses[0]
        )
        header = first_deletion.header
        answers = tuple(
            OperationResult(operation, (), response.deleted)
            for operation, response in zip(txn.then, responses, strict=True)
        )
        return TxnResult(True, header.revision, answers, header.cluster_id)

    def _guard_holds(self, guard: Compare) -> bool:
        """Read the keys of a transaction's guard, and return whether the guard is true. The guard
        must have been created by `unchanged` or `none_newer`."""
        newest = self.changed_last(KeyRange(guard.key, guard.end), 1)
        revision = newest[0].mod_revision if newest else 0
        given = int(guard.given)
        return revision == given if guard.sign == "=" else revision < given

    def grant_lease(self, seconds: int, lease: int = 0) -> LeaseTime:
        """Grant a lease. Its TTL may be longer than requested (spec/lease.md G4)."""
        with self.sending() as client:
            answer = client.grant_lease(seconds, lease)
        return LeaseTime(answer.ID, answer.TTL, answer.TTL)

    def renew_lease(self, lease: int) -> LeaseTime:
        """Renew a lease once and return its TTL, or -1 seconds if it has expired (spec/lease.md
        K3)."""
        with self.sending() as client:
            answer = client.renew_lease(lease)
        return LeaseTime(lease, answer.TTL or -1, answer.TTL)

    def revoke_lease(self, lease: int) -> int:
        """Revoke a lease, which deletes its keys, and return the new revision."""
        with self.sending() as client:
            return client.revoke_lease(lease).header.revision

    def _guarded(self, key: bytes, mod_revision: int, operation: Put | Delete) -> Written:
        result = self.txn(Txn((unchanged(key, mod_revision),), (operation,), (Get(key),)))
        if result.succeeded:
            return Written(True, result.revision)
        found = result.answers[0].keys
        return Written(False, result.revision, found[0] if found else None)


def _is_deletion(txn: Txn) -> bool:
    """Whether a transaction is a deletion: it deletes keys on success and reads keys on failure.
    Its compares, if any, check that keys haven't changed."""
    return (
        all(guard.target == "mod" and guard.sign in ("=", "<") for guard in txn.guards)
        and all(isinstance(operation, Delete) for operation in txn.then)
        and all(isinstance(operation, Get) for operation in txn.otherwise)
    )
