"""Write access to a cluster."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from console.cluster_api.conversion import txn_result
from console.cluster_api.errors import ClusterError, OutcomeUnknown, cluster_errors
from console.cluster_api.reader import Reader
from console.domain.keys.txn import TxnResult
from console.domain.records import LeaseTime, Written
from console.models import Cluster
from kvserver.client import Client, Endpoint
from kvserver.client.txn import Delete, Get, Put, Txn, txn_request, unchanged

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
    """A reader that may also write. Every write of a key is one guarded txn.

    It belongs to one request or job. `sent` lists its writes, so that the audit log and error pages
    can tell what was changed.
    """

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        self.sent: list[Sent] = []

    @contextmanager
    def sending(
        self, seconds: float | None = None, endpoint: Endpoint | None = None
    ) -> Iterator[Client]:
        """Yield a client for one write, and add the outcome of the body to `sent`. `seconds`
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
        with self.sending() as client:
            answer = client.write(lambda stubs: stubs.kv.Txn, txn_request(txn))
        result = txn_result(txn, answer)
        self.sent[-1] = Sent(txn=result)
        return result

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
