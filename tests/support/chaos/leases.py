"""A client that grants leases, attaches keys, renews the leases, and then revokes or abandons them.

No other client changes its keys (`lease/…`), so a deletion of one of them means that its lease has
ended. A lease may expire at any time: the history therefore contains a revoke of unknown outcome,
sent together with the grant.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import grpc

from kvserver.proto import rpc_pb2 as rpc
from tests.support import grpc_stubs as services
from tests.support.chaos.load import CALL_SECONDS_MAX, Caller
from tests.support.models.linearizability import Operation

PREFIX = b"lease/"
LESSOR = "lessor"
"""The client name of the revoke that stands for a lease's expiry in the history."""
PAUSE_SECONDS = 0.3


@dataclass(frozen=True, slots=True)
class Renewal:
    """An acknowledged grant or renewal. The lease lasts at least `ttl_seconds` from the time
    `sent`."""

    lease: int
    sent: float
    ttl_seconds: int


@dataclass(frozen=True, slots=True)
class LeaseList:
    """The leases that one member lists after it has applied all acknowledged writes."""

    leases: frozenset[int]
    completed: float


class LeaseClient(threading.Thread):
    def __init__(self, caller: Caller, stopping: threading.Event) -> None:
        super().__init__(name=caller.name, daemon=True)
        self.renewals: list[Renewal] = []
        self.revoked: set[int] = set()
        """Leases for which a revoke was sent, regardless of its outcome."""
        self.ended: set[int] = set()
        """Leases whose revoke was acknowledged."""
        self._caller = caller
        self._rng = caller.rng
        self._stopping = stopping
        self._number = 0

    def run(self) -> None:
        try:
            while not self._stopping.is_set():
                self._use_one_lease()
                self._stopping.wait(PAUSE_SECONDS)
        finally:
            self._caller.close()

    def _use_one_lease(self) -> None:
        """Grant a lease, attach keys, renew it a few times and sometimes revoke it."""
        caller, sent = self._caller, self._caller.history.now()
        request = rpc.LeaseGrantRequest(TTL=self._rng.randint(2, 4))
        granted = caller.call(lambda channel: services.LeaseStub(channel).LeaseGrant, request)
        if granted is None:
            return
        self.renewals.append(Renewal(granted.ID, sent, granted.TTL))
        caller.history.add(Operation(LESSOR, "", rpc.LeaseRevokeRequest(ID=granted.ID), sent))
        for _ in range(2):
            self._number += 1
            key = PREFIX + f"{caller.name}-{self._number}".encode()
            put = rpc.PutRequest(key=key, value=b"%d" % granted.ID, lease=granted.ID)
            caller.call(lambda channel: services.KVStub(channel).Put, put)
        for _ in range(self._rng.randrange(5)):
            self._stopping.wait(PAUSE_SECONDS)
            self._renew(granted.ID)
        if self._rng.random() < 0.3:
            self.revoked.add(granted.ID)
            revoke = rpc.LeaseRevokeRequest(ID=granted.ID)
            if caller.call(lambda channel: services.LeaseStub(channel).LeaseRevoke, revoke):
                self.ended.add(granted.ID)

    def _renew(self, lease: int) -> None:
        sent = self._caller.history.now()
        stub = services.LeaseStub(self._caller.channel())
        requests = iter([rpc.LeaseKeepAliveRequest(ID=lease)])
        answers: Any = stub.LeaseKeepAlive(requests, timeout=CALL_SECONDS_MAX)
        try:
            answer = next(_answers(answers), None)
        except grpc.RpcError:
            self._caller.move_on()
            return
        finally:
            answers.cancel()
        if answer is not None and answer.TTL > 0:
            self.renewals.append(Renewal(lease, sent, answer.TTL))


def _answers(stream: Any) -> Iterator[rpc.LeaseKeepAliveResponse]:
    yield from stream
