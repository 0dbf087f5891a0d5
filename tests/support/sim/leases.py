"""Clients with leases, and the check that a lease whose renewal was acknowledged lasts for its TTL
(spec/lease.md K2, E3)."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Any

from kvserver.proto import rpc_pb2 as rpc
from tests.support.sim.calls import StreamPipe
from tests.support.sim.clients import Caller, ClientContext
from tests.support.sim.invariants import Invariants

KEEP_ALIVE = "/etcdserverpb.Lease/LeaseKeepAlive"
SHORT_TTL_SECONDS = 5
"""Leases with at most this TTL must have expired by the end of a run, even if their deadline was
reset after the faults."""
CLOCK_RATE_MAX = 1.1
"""No machine's clock runs faster than this (faults.py)."""


class LeaseClient(Caller):
    """Grants a lease, attaches a key, renews the lease for a while, and sometimes revokes it."""

    def __init__(self, context: ClientContext, name: str) -> None:
        super().__init__(context, name)
        self.lasts_until: dict[int, float] = {}
        """The time until which each lease must last, on the world's clock."""
        self.ttls: dict[int, int] = {}
        self.revoked_ids: set[int] = set()
        """The IDs of the leases for which a revoke was sent."""
        self.renewals = 0

    async def run(self) -> None:
        count = 0
        while not self.is_stopped:
            await asyncio.sleep(self.rng.uniform(0.1, 1.0))
            target = self.rng.choice(self._targets())
            ttl = self.rng.choice((2, 2, 3, 5, 10))
            sent_at = self.world.now
            answer = await self.ask(target, rpc.LeaseGrantRequest(TTL=ttl))
            if not isinstance(answer, rpc.LeaseGrantResponse):
                continue
            self._note_expiry(answer.ID, sent_at, answer.TTL)
            self.ttls[answer.ID] = answer.TTL
            count += 1
            key = b"k.%s.%d" % (self.name.encode(), count % 3)
            await self.ask(
                self.rng.choice(self._targets()),
                rpc.PutRequest(key=key, value=b"%d" % count, lease=answer.ID),
            )
            await self._keep_alive(answer.ID, answer.TTL)
            if self.rng.random() < 0.4:
                self.revoked_ids.add(answer.ID)
                await self.ask(
                    self.rng.choice(self._targets()), rpc.LeaseRevokeRequest(ID=answer.ID)
                )

    def _note_expiry(self, lease_id: int, sent_at: float, ttl_seconds: int) -> None:
        until = sent_at + ttl_seconds / CLOCK_RATE_MAX
        self.lasts_until[lease_id] = max(self.lasts_until.get(lease_id, 0.0), until)

    async def _keep_alive(self, lease_id: int, ttl_seconds: int) -> None:
        """Renew through various members, for a few TTLs or until the lease has ended."""
        left = self.rng.randint(0, 12)
        while left > 0 and not self.is_stopped:
            target = self.rng.choice(self._targets())
            answers: asyncio.Future[Any] = self.loop.create_future()
            pipe = self._open(target, answers)
            for _ in range(self.rng.randint(1, 6)):
                left -= 1
                sent_at = self.world.now
                request = rpc.LeaseKeepAliveRequest(ID=lease_id)
                pipe.send(request.SerializeToString())
                try:
                    async with asyncio.timeout(self.timeout_seconds):
                        answer = await self._answer
                except TimeoutError:
                    break
                if answer is None:
                    break
                self.world.trace(self.name, f"lease {lease_id:x} has TTL {answer.TTL}")
                if answer.TTL <= 0:
                    pipe.close()
                    return
                self.renewals += 1
                self._note_expiry(lease_id, sent_at, answer.TTL)
                self._answer = self.loop.create_future()
                await asyncio.sleep(self.rng.uniform(0.1, 0.6) * ttl_seconds)
            pipe.close()

    def _open(self, target: str, answers: asyncio.Future[Any]) -> StreamPipe:
        self._answer = answers

        def settle(answer: Any) -> None:
            if not self._answer.done():
                self._answer.set_result(answer)

        return StreamPipe(
            self.fabric,
            self.loop,
            self.name,
            target,
            KEEP_ALIVE,
            lambda body: settle(rpc.LeaseKeepAliveResponse.FromString(body)),
            lambda reason: settle(None),
        )


def lease_faults(
    lease_clients: Iterable[LeaseClient], invariants: Invariants, healed: float
) -> list[str]:
    """Report leases that expired too early, and short leases that never expired although all faults
    ended at time `healed`."""
    faults = []
    for lease_client in lease_clients:
        for lease_id, until in lease_client.lasts_until.items():
            ended = invariants.revoked.get(lease_id)
            is_short = lease_client.ttls[lease_id] <= SHORT_TTL_SECONDS
            if ended is None and is_short and until < healed:
                faults.append(f"lease {lease_id:x}, must last until {until:.3f}, never ends")
            if ended is not None and ended < until and lease_id not in lease_client.revoked_ids:
                faults.append(
                    f"lease {lease_id:x} of {lease_client.name} ended at {ended:.3f}, "
                    f"must last until {until:.3f}"
                )
    return faults
