"""Applies committed raft entries in log order (spec/kv.md §4).

For each entry, the member changes its state, responds to the client and notifies the watchers.
After a few milliseconds (a time slice), it lets the event loop run other work. Three kinds of work
don't fit into one slice:

- A deletion of very many keys (a "long deletion") is finished in the background
  (storage/mvcc/long_delete.py).
- A large response is built in steps after its entry is applied.
- The compares of a large transaction take several slices. Nothing else is applied meanwhile.

A member that restarts, joins, repairs itself or was disconnected "replays" entries that the other
members applied long ago: those up to `RawNode.last_replayed_index`. A replayed entry changes the
replicated state like any other entry. But it raises no alarm and isn't logged, and a replayed login
doesn't restart the TTL of its auth token."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable
from enum import Enum, auto
from typing import Any, Final, NamedTuple, cast

from kvserver import errors
from kvserver.apply.applier import Applier
from kvserver.apply.command import Kind, decode_command
from kvserver.limits import COPIED_BYTES_MAX, LEASE_COST_BYTES, UNAPPLIED_ENTRIES_MAX
from kvserver.member.applying.apply_times import BATCH_SIZE, ApplyTimes
from kvserver.member.applying.conf_changes import apply_conf_change
from kvserver.member.disk.storage import MemberStorage
from kvserver.member.event_log import LOGGED_KINDS, EventLog
from kvserver.member.failpoint_delay import FailpointDelay
from kvserver.member.maintenance.quota_alarm import QuotaAlarm
from kvserver.member.maintenance.quota_reserve import QuotaReserve
from kvserver.member.proposals import Proposal, ProposalQueue, Waiter
from kvserver.member.runtime import Runtime
from kvserver.member.sliced_reads import Caller, SlicedReads
from kvserver.platform import failpoints
from kvserver.platform.scheduler import Job
from kvserver.raft.rawnode import RawNode
from kvserver.raft.types import Entry, EntryType
from kvserver.storage.author_log import ACCOUNT_METADATA, LATE_SECONDS
from kvserver.storage.mvcc.deletion_history import DeletionHistory
from kvserver.storage.mvcc.txn import Choice
from kvserver.storage.mvcc.txn_response import (
    TxnResponse,
    conflict_response,
    txn_response,
    write_response,
)
from kvserver.transport.http2.unary_call import reply_or_join
from kvserver.transport.memory_share import SMALL_BYTES
from kvserver.watch.hub import WatchHub
from kvserver.wire.plain_requests import PlainPut, PlainTxn
from kvserver.wire.response_header import ResponseHeaderEncoder

BEFORE_APPLY_FAILPOINT: Final = "beforeApplyOneEntryNormal"


class Boundary(Enum):
    """A kind of raft entry to which the member must react before it applies the next entry."""

    CONF_CHANGE = auto()
    TERM_START = auto()
    """The first raft entry of a new leader. It follows all entries that earlier leaders
    committed."""


class _PausedTxn(NamedTuple):
    """A transaction whose compares need more time slices. Its entry stays first in the queue."""

    choice: Choice
    proposal: Proposal | None


class ApplyLoop:
    """Queues committed entries and applies them. Used only on the event loop."""

    def __init__(
        self,
        runtime: Runtime,
        node: RawNode,
        applier: Applier,
        storage: MemberStorage,
        proposals: ProposalQueue,
        header: ResponseHeaderEncoder,
        hub: WatchHub,
        sliced_reads: SlicedReads,
        quota: QuotaAlarm,
        reserve: QuotaReserve,
        events: EventLog,
    ) -> None:
        self.queue: deque[Entry] = deque()
        """The committed entries that are not applied yet, oldest first."""
        self.applied_index = storage.applied_index
        self.applied_term = 0
        self.delay = FailpointDelay(BEFORE_APPLY_FAILPOINT, runtime)
        self.replayed_token_ttl_start = -math.inf
        """When a login is replayed, the TTL of its auth token starts at this time instead of now.
        The value is the time of this member's last WAL write as an up-to-date member."""
        self._node = node
        self._paused_txn: _PausedTxn | None = None
        self._awaits_flush = False
        self._wakeup = runtime.wakeup
        self._applier = applier
        self._store = applier.store
        self._storage = storage
        self._authors = storage.authors
        self._proposals = proposals
        self._header = header
        self._hub = hub
        self._times = ApplyTimes(runtime)
        self._sliced_reads = sliced_reads
        self._quota = quota
        self._reserve = reserve
        self._events = events
        self._long_deletes_max = runtime.limits.long_deletes_max
        self._delete_pause_seconds = runtime.limits.delete_pause_seconds
        self._scheduler = runtime.scheduler
        self._deleting = Job(runtime.scheduler.maintenance, self._step_deletions)

    def add(self, entries: Iterable[Entry]) -> None:
        """Queue committed entries. While the queue is too long, new proposals are refused."""
        self.queue.extend(entries)
        if len(self.queue) > UNAPPLIED_ENTRIES_MAX:
            self._proposals.refusal = errors.RequestTooManyRequests

    def installed(self, index: int, term: int) -> None:
        """Resume applying after `index` and `term`, the position of a newly installed snapshot."""
        self.applied_index = index
        self.applied_term = term
        paused = self._paused_txn
        self._paused_txn = None
        if paused is not None and paused.proposal is not None:
            paused.proposal.fail(errors.Timeout())
        self._node.applied(index)
        self._applier.refresh_quota()
        self._quota.adopt_active_alarm()

    # -- slices

    @property
    def is_waiting(self) -> bool:
        """Whether applying is paused until a backend flush or a failpoint's sleep ends."""
        return self._awaits_flush or self.delay.is_active

    def run(self, *, may_wait: bool = True) -> Boundary | None:
        """Apply queued raft entries for one time slice. Stop early after a conf change or the first
        entry of a term, and return that `Boundary`.

        With `may_wait=False`, applying doesn't pause for a backend flush, and a failpoint's sleep
        blocks the event loop."""
        if self._paused_txn is not None and not self._paused_txn.choice.step():
            return None
        if self._store.copied_bytes > COPIED_BYTES_MAX and may_wait:
            # Wait for a flush, so that copied values don't fill the memory. A put with
            # `ignore_value` copies the key's value, but the log's limits count only its small
            # entry.
            if not self._awaits_flush:
                self._awaits_flush = True
                self._storage.when_durable(self._resume_after_flush)
            return None
        queue = self.queue
        times = self._times
        boundary: Boundary | None = None
        now = times.begin()
        end = self._scheduler.slice_end(now)
        is_armed = failpoints.is_armed(BEFORE_APPLY_FAILPOINT)
        last_replayed_index = self._node.last_replayed_index
        if self.applied_index < last_replayed_index:
            self._quota.suspend()
        while queue and boundary is None and times.clock_read_at <= end:
            if (
                is_armed
                and self._paused_txn is None
                and self._trigger_failpoint(queue[0], may_wait=may_wait)
            ):
                break
            long_deletes = max(len(self._store.index.deletions), self._hub.deletion_count)
            if long_deletes >= self._long_deletes_max:
                # Each unfinished deletion slows down key lookups, so work on the deletions first.
                self._hub.step()
                self._store.index.step_deletions()
                break
            boundary = self._apply_entry(queue[0], now)
            if self._paused_txn is not None:
                break
            queue.popleft()
            if len(times.batch) >= BATCH_SIZE:
                times.note_batch()
        if times.batch:
            times.note_batch()
        refusal = self._proposals.refusal
        if refusal is errors.RequestTooManyRequests and len(queue) < UNAPPLIED_ENTRIES_MAX:
            self._proposals.refusal = None
        self._node.applied(self.applied_index)
        self._storage.note_applied(self.applied_index, self.applied_term)
        applier = self._applier
        applier.refresh_quota()
        if self._quota.is_replaying and self.applied_index >= last_replayed_index:
            self._quota.resume()
        if applier.is_over_quota:
            applier.is_over_quota = False
            self._quota.handle_write_over_quota(is_leader=self._node.is_leader)
        return boundary

    def _resume_after_flush(self) -> None:
        self._awaits_flush = False
        self._store.copied_bytes = 0
        self._wakeup.request()

    def _trigger_failpoint(self, entry: Entry, *, may_wait: bool) -> bool:
        """Trigger the failpoint before a normal entry. Return whether the entry must wait."""
        if entry.type != EntryType.NORMAL:
            return False
        if may_wait:
            return self.delay.trigger_and_must_wait()
        self.delay.block()
        return False

    # -- one entry

    def _apply_entry(self, entry: Entry, now: float) -> Boundary | None:
        index, term, entry_type, data = entry
        proposal = self._proposals.take(index, term, data)
        boundary: Boundary | None = None
        if entry_type != EntryType.NORMAL:
            self._apply_conf_change(entry)
            boundary = Boundary.CONF_CHANGE
        elif not data:
            self._proposals.leader_committed(term, now)
            boundary = Boundary.TERM_START
        else:
            self._apply_command(index, data, proposal, now)
            if self._paused_txn is not None:
                return None
        self.applied_index = index
        self.applied_term = term
        return boundary

    def _apply_conf_change(self, entry: Entry) -> None:
        failpoints.hit("beforeApplyOneConfChange")
        applied = apply_conf_change(entry, self._node, self._applier.membership)
        self._storage.note_conf_state(applied.conf_state, entry.index)
        waiter = self._proposals.take_conf_waiter(applied.request_id)
        if waiter is not None:
            if applied.refusal is not None:
                waiter.fail(applied.refusal.code, applied.refusal.message)
            else:
                waiter.reply(b"")

    def _apply_command(
        self, index: int, data: bytes, proposal: Proposal | None, now: float
    ) -> None:
        """Apply one command, respond to its client, send its events, and record its duration."""
        choice: Choice | None = None
        if self._paused_txn is not None:
            choice = self._paused_txn.choice
            proposal = self._paused_txn.proposal
            self._paused_txn = None
        if proposal is not None:
            kind = proposal.kind
            request = proposal.request
            waiter = proposal.waiter
            identity = proposal.identity
        else:
            kind, request, identity = decode_command(data, index)
            waiter = None
            if kind is Kind.AUTHENTICATE and index <= self._node.last_replayed_index:
                # With the current time, replaying an old login would revive its expired token.
                now = self.replayed_token_ttl_start

        # Apply the command. Short commands of the same kind are timed together.
        is_short = kind is Kind.PUT or isinstance(request, PlainTxn)
        times = self._times
        if times.batch and not (is_short and kind is times.batch_kind):
            times.note_batch()
        if choice is None and kind is Kind.TXN and not is_short:
            choice = Choice(self._store, request)
        failure: errors.RequestError | None = None
        user = identity.username
        pending_bytes = self._store.backend.pending_bytes if user else 0
        try:
            revision, body = self._applier.apply(
                kind, request, now, identity, index, waiter is not None, choice
            )
        except errors.ComparesUnfinished:
            self._paused_txn = _PausedTxn(cast(Choice, choice), proposal)
            return
        except errors.RequestError as error:
            failure = error.with_traceback(None)  # the traceback would form a reference cycle
        is_history = index <= self._node.last_replayed_index
        if user and failure is None and not is_history:
            if kind is Kind.PUT or kind is Kind.TXN:
                self._reserve.count(user, self._store.backend.pending_bytes - pending_bytes)
            elif kind is Kind.LEASE_GRANT:
                self._reserve.count(user, LEASE_COST_BYTES)

        # Respond, if the client is connected to this member.
        if waiter is not None and failure is not None:
            waiter.fail(failure.code, failure.message)
        elif waiter is not None:
            # Responses to internal operations, such as setting the cluster version, have no
            # revision.
            header = self._header(0 if kind >= Kind.CLUSTER_VERSION_SET else revision)
            if choice is not None:
                self._respond_in_steps(
                    cast(Caller, waiter), header, txn_response(self._store, choice)
                )
            elif (
                not isinstance(request, PlainPut)
                and (kind is Kind.PUT or kind is Kind.DELETE_RANGE)
                and request.prev_kv
            ):
                previous = write_response(self._store, request, body)
                self._respond_in_steps(cast(Caller, waiter), header, previous)
            elif isinstance(request, PlainTxn) and not _has_room(waiter, body):
                current = conflict_response(self._store, request.otherwise_get)
                self._respond_in_steps(cast(Caller, waiter), header, current)
            else:
                waiter.reply(header + body)

        # Send the events to watchers, and record who made the change.
        has_events = self._notify_watchers()
        if has_events and self._authors is not None:
            remote = None if waiter is None else getattr(waiter, "remote", None)
            # A write is "late" if other members may have applied it much earlier than `now`.
            is_late = proposal is None or (
                now - proposal.started_at > LATE_SECONDS and not self._node.is_alone
            )
            account = "" if remote is None else self._account_of(waiter, user)
            self._authors.record(self._store.revision, remote, user, kind, now, is_late, account)

        # Update the metrics and the log.
        if is_short and failure is None:
            times.batch_kind = kind
            times.batch.append((request, proposal))
            return
        if kind is Kind.RAISE_REVISION:
            self._hub.history_replaced()
        times.note(kind, request, user, proposal, failure, is_history)
        if failure is None and kind in LOGGED_KINDS:
            self._events.applied(kind, request, user, is_history=is_history)

    def _account_of(self, call: Any, user: str) -> str:
        """Return the account for which a client says that it writes, or "". Only a user that could
        act as any other user may claim one (spec/auth.md §12)."""
        account = call.metadata.get(ACCOUNT_METADATA)
        if account is None:
            return ""
        auth = self._applier.auth.store
        return str(account) if not auth.is_enabled or auth.is_admin(user) else ""

    def _notify_watchers(self) -> bool:
        """Send the watch events of the last applied command to the watchers. Return False if the
        command produced no events."""
        events = self._store.take_events()
        deletions = self._store.take_long_deletes()
        if deletions:
            history = DeletionHistory(self._store, deletions, events)
            self._hub.notify_deletion([deletion.keys for deletion in deletions], history, events)
            self._deleting.wake(self._delete_pause_seconds)
        elif events:
            self._hub.notify(events[0].main, events)
        else:
            return False
        return True

    def _respond_in_steps(self, call: Caller, header: bytes, response: TxnResponse) -> None:
        self._sliced_reads.start(
            response,
            call,
            lambda: reply_or_join(call, response.response(header)),
            is_write=True,
        )

    def _step_deletions(self) -> bool:
        """Run one step of the long deletions, and schedule the next step after a pause. Always
        return False, because True would make the `Job` continue without that pause."""
        self._store.index.step_deletions()
        if self._store.index.deletions:
            self._deleting.wake(self._delete_pause_seconds)
        return False


def _has_room(waiter: Waiter, body: bytes) -> bool:
    """Whether the memory budget has room for the response `body` to a client's call."""
    return len(body) <= SMALL_BYTES or cast(Caller, waiter).remote.responses.has_room(len(body))
