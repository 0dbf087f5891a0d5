"""Periodic tasks of a member: raft ticks, lease expiry, auto-compaction, purging files.

A task only proposes a raft entry or schedules work, so it never blocks the event loop for long.
`LagProbe` measures the event loop's lag: how much later than planned a timer fires."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from kvserver import errors
from kvserver.apply.alarms import Alarms
from kvserver.apply.command import Kind
from kvserver.auth.identity import NOBODY
from kvserver.lease.lessor import Lessor
from kvserver.limits import (
    CHECKPOINTS_PER_ENTRY_MAX,
    LEASE_EXPIRY_INTERVAL_SECONDS,
    PURGE_INTERVAL_SECONDS,
)
from kvserver.member.consensus.leadership import Leadership
from kvserver.member.consensus.ticker import Ticker
from kvserver.member.disk.defragmenter import Defragmenter, database_sizes
from kvserver.member.disk.storage import MemberStorage
from kvserver.member.maintenance.auto_compaction import EarlyCompactor, make_compactor
from kvserver.member.maintenance.lease_revoker import LeaseRevoker
from kvserver.member.maintenance.quota_reserve import QuotaReserve
from kvserver.member.maintenance.space_policy import NEAR_QUOTA_SHARE
from kvserver.member.proposals import CallbackWaiter, ProposalQueue
from kvserver.member.runtime import Runtime
from kvserver.observability.histogram import Histogram, exponential
from kvserver.platform.clock import Clock
from kvserver.proto import internal_pb2, rpc_pb2
from kvserver.storage.mvcc.store import Store

PROBE_SECONDS = 0.01
IDLE_INTERVAL_FACTOR = 8
"""While the event loop is idle, the interval between lag measurements is multiplied by this factor
to save CPU time."""
IDLE_LAG_SECONDS = 0.0005
"""The lag below which the event loop counts as idle."""
WINDOW_SECONDS = 60.0


class LagProbe:
    """Measures how late the event loop runs callbacks. A busy loop is measured every 10 ms.

    `max_seconds` is the highest lag in the current and the previous minute, so that a metrics
    scrape every 30 s can't miss a pause."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, clock: Clock, probe_seconds: float = PROBE_SECONDS
    ) -> None:
        self.histogram = Histogram(exponential(0.0005, 2, 12))
        self._loop = loop
        self._clock = clock
        self._probe_seconds = probe_seconds
        self._handle: asyncio.TimerHandle | None = None
        self._due = 0.0
        self._window_max = 0.0
        self._previous_window_max = 0.0
        self._window_end = 0.0

    @property
    def max_seconds(self) -> float:
        return max(self._window_max, self._previous_window_max)

    def start(self) -> None:
        self._window_end = self._clock.monotonic() + WINDOW_SECONDS
        self._arm(self._probe_seconds)

    def stop(self) -> None:
        if self._handle is not None:
            self._handle.cancel()

    def _arm(self, seconds: float) -> None:
        self._due = self._clock.monotonic() + seconds
        self._handle = self._loop.call_later(seconds, self._probe)

    def _probe(self) -> None:
        now = self._clock.monotonic()
        late = max(now - self._due, 0.0)
        self.histogram.observe(late)
        if now > self._window_end:
            self._window_end = now + WINDOW_SECONDS
            self._previous_window_max = self._window_max
            self._window_max = 0.0
        self._window_max = max(self._window_max, late)
        self._arm(self._probe_seconds * (IDLE_INTERVAL_FACTOR if late < IDLE_LAG_SECONDS else 1))


class PeriodicTasks:
    """Runs the periodic tasks on timers. Used only on the event loop."""

    def __init__(
        self,
        runtime: Runtime,
        store: Store,
        lessor: Lessor,
        alarms: Alarms,
        leadership: Leadership,
        proposals: ProposalQueue,
        revoker: LeaseRevoker,
        ticker: Ticker,
        storage: MemberStorage,
        defragmenter: Defragmenter,
        reserve: QuotaReserve,
        quota_bytes: int,
        lag_probe_seconds: float = PROBE_SECONDS,
    ) -> None:
        self.lag = LagProbe(runtime.loop, runtime.clock, lag_probe_seconds)
        self._loop = runtime.loop
        self._clock = runtime.clock
        self._log = runtime.log
        self._revokes_max = runtime.limits.lease_revokes_per_round_max
        self._runtime = runtime
        self._store = store
        self._lessor = lessor
        self._alarms = alarms
        self._leadership = leadership
        self._proposals = proposals
        self._revoker = revoker
        self._ticker = ticker
        self._storage = storage
        self._compactor = make_compactor(runtime.config, runtime.clock.monotonic())
        self._defragmenter = defragmenter
        self._reserve = reserve
        self._quota_bytes = quota_bytes
        self._early_compactor = EarlyCompactor(runtime.config.auto_compaction_retention_min)
        self._heartbeat_seconds = runtime.config.heartbeat_seconds
        self._handles: dict[Callable[[], None], asyncio.TimerHandle] = {}

    def start(self) -> None:
        self.lag.start()
        self._every(self._heartbeat_seconds, self._tick)
        self._every(LEASE_EXPIRY_INTERVAL_SECONDS, self._revoke_expired_leases)
        self._every(PURGE_INTERVAL_SECONDS, self._storage.retention.purge)
        self._every(LEASE_EXPIRY_INTERVAL_SECONDS, self._checkpoint_leases)
        if self._compactor is not None:
            self._every(min(self._compactor.step_seconds, 1.0), self._auto_compact)
        if self._runtime.config.auto_compaction_retention_min and self._quota_bytes > 0:
            self._every(min(self._early_compactor.step_seconds, 1.0), self._compact_early)

    def stop(self) -> None:
        self.lag.stop()
        for handle in self._handles.values():
            handle.cancel()

    def _every(self, seconds: float, task: Callable[[], None]) -> None:
        """Run `task` periodically; a late run doesn't make the next one early."""

        def run() -> None:
            task()
            self._handles[task] = self._loop.call_later(seconds, run)

        self._handles[task] = self._loop.call_later(seconds, run)

    def _tick(self) -> None:
        # Stop the member if a read has found damage. The read itself only returned an error to its
        # client.
        self._storage.backend.raise_if_damaged()
        self._ticker.tick(self._clock.monotonic())
        self._reserve.tick()
        self._storage.warn_if_flush_is_slow()
        self._log.summarize_if_due()

    # -- leases (spec/lease.md §8)

    def _revoke_expired_leases(self) -> None:
        if not self._leadership.is_leader or self._runtime.scheduler.is_stopped:
            return
        # Take only as many leases as can be revoked now. If a lease waited in a queue, a new term
        # could extend it meanwhile, and it would then be revoked too early.
        count_max = self._revokes_max - self._revoker.revokes_in_flight
        for lease_id in self._lessor.take_due(self._clock.monotonic(), count_max):
            self._revoker.revoke_expired(lease_id)

    def _checkpoint_leases(self) -> None:
        """Write the remaining TTLs of leases to the raft log, so that a new leader doesn't reset
        the leases to their full TTL (spec/lease.md §9)."""
        due = self._lessor.take_due_checkpoints(self._clock.monotonic(), CHECKPOINTS_PER_ENTRY_MAX)
        if not due or not self._leadership.is_leader or self._runtime.scheduler.is_stopped:
            return
        request = internal_pb2.LeaseCheckpointRequest()
        for lease_id, remaining_seconds in due:
            request.checkpoints.add(ID=lease_id, remaining_TTL=remaining_seconds)
        try:
            self._proposals.propose_as_leader(Kind.LEASE_CHECKPOINT, request, None, NOBODY)
        except errors.RequestError:
            return  # a lost checkpoint is harmless, because the next one replaces it

    # -- auto-compaction (spec/kv.md §10)

    def _auto_compact(self) -> None:
        compactor = self._compactor
        assert compactor is not None
        revision = compactor.due(
            self._clock.monotonic(), self._store.revision, self._leadership.is_leader
        )
        if revision is None:
            return

        def done(error: errors.RequestError | None) -> None:
            if error is None or error.message == errors.Compacted.message:
                compactor.done(self._clock.monotonic(), revision)

        self._propose_compaction(revision, done)

    def _compact_early(self) -> None:
        store = self._store
        backend = self._storage.backend
        compactor = self._early_compactor
        used_share = backend.size_in_use_bytes / self._quota_bytes
        compactor.observe(
            self._clock.monotonic(), store.revision, store.compact_revision, used_share
        )
        is_making_room = store.compactions.jobs or self._defragmenter.is_running
        if is_making_room or not self._leadership.is_leader:
            return
        # A user stays stopped for minutes after space is freed, which needs no further compaction.
        is_user_stopped = bool(self._reserve.stopped) and used_share > NEAR_QUOTA_SHARE
        revision = compactor.due(refuses_writes=self._alarms.has_nospace or is_user_stopped)
        if revision is None:
            return

        def done(error: errors.RequestError | None) -> None:
            if error is None:
                self._runtime.counters.early_compaction_time = self._clock.wall()
                self._log.info(
                    "shortened the history, because the database nears its quota",
                    compact_revision=revision,
                    kept_revisions=store.revision - revision,
                    **database_sizes(backend),
                    quota_bytes=self._quota_bytes,
                )

        self._propose_compaction(revision, done)

    def _propose_compaction(
        self, revision: int, done: Callable[[errors.RequestError | None], None]
    ) -> None:
        request = rpc_pb2.CompactionRequest(revision=revision)
        try:
            self._proposals.propose(Kind.COMPACTION, request, CallbackWaiter(done))
        except errors.RequestError:
            return  # retried at the next step
