"""Invariants of the cluster, checked with knowledge of all members and kept over their crashes.

Those of raft (thesis figure 3.2) are in `raft_checker`, here applied to the real log on the
simulated disk. In addition: a member sends nothing that its disk doesn't have yet, a restart finds
everything durable, and after the same entry all members have the same state and events. The
resulting history of revisions is the reference for watches and linearizability.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from kvserver.app.bootstrap import Recovered
from kvserver.apply.command import Kind, decode_command
from kvserver.errors import FatalError
from kvserver.membership import Member
from kvserver.proto import kv_pb2
from kvserver.raft import plan
from kvserver.raft.rawnode import RawNode
from kvserver.raft.ready import Ready
from kvserver.raft.types import Entry, EntryType, HardState, Message, MessageType
from kvserver.storage.backend.api import Pair
from kvserver.storage.backend.tables import LEASE
from kvserver.storage.mvcc.event import Event, event_of
from kvserver.storage.mvcc.hash_job import HashJob
from tests.support.raft.checker import Checker, SafetyViolation
from tests.support.sim.auth_invariants import AuthInvariants
from tests.support.sim.transfer_invariants import TransferInvariants
from tests.support.sim.world import Violation, World

if TYPE_CHECKING:
    from tests.support.sim.machine import Process


@dataclass
class Durable:
    """The part of a machine's log that its process has been told is durable."""

    hard_state: HardState
    last_index: int
    last_term: int


BatchSummary = tuple[HardState | None, int, int, bool]
"""A summary of a WAL batch: hard state, last index and its term (0 without entries), and whether it
is a snapshot record."""


class WatchedLog:
    """A WAL that tracks which of its records are on disk."""

    def __init__(self, process: Process, wal: Any, durable: Durable) -> None:
        self._process = process
        self._wal = wal
        self._durable = durable
        self._summaries: dict[int, tuple[Any, BatchSummary]] = {}
        self._snapshot = 0, 0
        """Index and term of a received snapshot whose record isn't covered by a commit index
        yet."""

    def __getattr__(self, name: str) -> Any:
        return getattr(self._wal, name)

    def encode(self, hard_state: HardState | None, entries: list[Entry], must_sync: bool) -> Any:
        batch = self._wal.encode(hard_state, entries, must_sync)
        index, term = (entries[-1].index, entries[-1].term) if entries else (0, 0)
        self._summaries[id(batch)] = batch, (hard_state, index, term, False)
        return batch

    def encode_snapshot(self, index: int, term: int, conf_state: Any) -> Any:
        batch = self._wal.encode_snapshot(index, term, conf_state)
        durable = self._durable
        is_received = self._process.core.member.node.last_index == index and (
            durable.last_index,
            durable.last_term,
        ) != (index, term)
        self._summaries[id(batch)] = batch, (None, index if is_received else 0, term, True)
        return batch

    def write(self, batch: Any) -> None:
        self._wal.write(batch)
        self._written(batch)

    def write_joined(self, batches: Sequence[Any]) -> None:
        self._wal.write_joined(batches)
        for batch in batches:
            self._written(batch)

    def _written(self, batch: Any) -> None:
        _, (hard_state, index, term, is_snapshot) = self._summaries.pop(id(batch))
        durable = self._durable
        if is_snapshot:  # it counts once the commit index covers it
            if index:
                self._snapshot = index, term
            return
        if hard_state is not None:
            durable.hard_state = hard_state
            if 0 < self._snapshot[0] <= hard_state.commit:
                (durable.last_index, durable.last_term), self._snapshot = self._snapshot, (0, 0)
        if index:
            durable.last_index, durable.last_term = index, term


class WatchedBackend:
    """A database that passes the changes of applied entries to the invariants."""

    def __init__(self, process: Process, backend: Any) -> None:
        self._invariants = process.invariants
        self._process = process
        self._backend = backend
        self._events: list[Event] = []
        """The events of the newest revision, until it is complete."""

    def __getattr__(self, name: str) -> Any:
        return getattr(self._backend, name)

    def append(self, revision_key: bytes, record: bytes) -> None:
        self._backend.append(revision_key, record)
        event = event_of(revision_key, record)
        if self._events and self._events[0].main != event.main:
            self._end_revision()
        self._events.append(event)
        self._invariants.auth.written(self._process, event)

    def append_tombstones(self, tombstones: Sequence[Pair]) -> None:
        for revision_key, record in tombstones:
            self.append(revision_key, record)

    def delete(self, table: str, key: bytes) -> None:
        self._backend.delete(table, key)
        if table == LEASE:
            self._invariants.lease_deleted(int.from_bytes(key, signed=True))

    def set_applied_position(self, consistent_index: int, term: int, conf_state: bytes) -> None:
        self._backend.set_applied_position(consistent_index, term, conf_state)
        if self._events:
            self._end_revision()
        self._invariants.applied(self._process, consistent_index)

    def _end_revision(self) -> None:
        events, self._events = self._events, []
        self._invariants.revision_written(self._process, events)


class Invariants:
    """Checks the invariants on all members of one run, across their crashes."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.raft = Checker()
        self.durable: dict[str, Durable] = {}
        self.events: dict[int, list[Event]] = {}
        """The events of every revision, as the first member applied them."""
        self.revision = 1
        """The newest revision that any member has."""
        self.digests: dict[int, tuple[Any, ...]] = {}
        """For each log index, a digest of the state machines after applying that entry."""
        self.hashes: dict[tuple[int, int], tuple[int, str]] = {}
        """HashKV by revision and compact revision, and the first member that had it."""
        self.revoked: dict[int, float] = {}
        """The time when any member first deleted each lease."""
        self.compacted = 0
        self.members: Sequence[Member] = ()
        """The members after the newest entry that any member has applied."""
        self._members_index = 0
        self._discarded: dict[str, int] = {}
        """For each machine, the newest applied entry of the cluster when it discarded its log."""
        self.auth = AuthInvariants(world)
        self.transfers = TransferInvariants(world)

    def restored(self, events: dict[int, list[Event]], revision: int, founders: int) -> None:
        """Record that the cluster starts from a backup with these events, and from a snapshot that
        covers one entry per initial member."""
        self.events, self.revision = events, revision
        self.raft.chain[founders] = 0
        self.raft.applied_max = founders

    # -- start and end of a process

    def watch_log(self, process: Process, found: Recovered) -> Any:
        """Compare the state recovered at a start with what was durable."""
        storage = found.raft_storage
        state, last = storage.hard_state, storage.last_index
        term = storage.term(last) or 0
        known = self.durable.get(process.name)
        if known is not None:
            before = known.hard_state
            is_older = state.term < before.term or (
                state.term == before.term and before.vote not in (0, state.vote)
            )
            is_shorter = last < known.last_index and term <= known.last_term
            if (is_older or is_shorter) and process.machine.has_bit_rot:
                # A flipped bit in a frame's length looks like a torn tail, also to etcd.
                raise FatalError("the log is shorter than it was")
            if is_older:
                raise Violation(f"{process.name} restarts with {state}; {before} was on its disk")
            if is_shorter:
                raise Violation(
                    f"{process.name} restarts with entries up to {last}:{term}; "
                    f"{known.last_index}:{known.last_term} was on its disk"
                )
        durable = self.durable[process.name] = Durable(state, last, term)
        process.world.trace(
            process.name,
            f"finds term {state.term} vote {state.vote:x} commit {state.commit} last {last}:{term} "
            f"applied {found.applied_index} snapshot {found.snapshot_index}",
        )
        return WatchedLog(process, found.wal, durable)

    def log_discarded(self, process: Process) -> None:
        """Expect a member to start with an empty log, in a term in which it hasn't voted."""
        term = self.durable[process.name].hard_state.term
        self.durable[process.name] = Durable(HardState(term + 1, 0, 0), 0, 0)
        self._discarded[process.name] = self.raft.applied_max

    def new_cluster_forced(self, survivor: str, committed: int) -> None:
        """Forget what only the destroyed members knew: entries after `committed`, later terms."""
        raft, term = self.raft, self.durable.pop(survivor).hard_state.term
        raft.entries = {key: entry for key, entry in raft.entries.items() if key[0] <= committed}
        raft.leaders = {known: member for known, member in raft.leaders.items() if known <= term}

    def started(self, process: Process) -> None:
        """Check the state that a process has read from its disk."""
        core = process.core
        process.durable = self.durable[process.name]
        process.seen_commit = 0
        process.handed = process.applied_from = core.recovered.applied_index
        process.led = (0, 0)
        process.changed = 0
        self.auth.watch(process)
        self.applied(process, core.recovered.applied_index)
        self.check_hash(process)

    def died(self, process: Process) -> None:
        """Ignore everything this process does from now on."""
        self.transfers.died(process)

    # -- raft

    def ready(self, process: Process, ready: Ready) -> None:
        node = process.core.member.node
        try:
            before = process.seen_commit
            process.seen_commit = self.raft.observe(process.member_id, node, before)
            if node.is_leader and node.committed > before:
                self._check_commit(process, node)
            if ready.entries:
                self._check_written(process, ready.entries)
        except SafetyViolation as violation:
            raise Violation(str(violation)) from None
        if ready.soft_state is not None and self.world.lines is not None:
            leader = process.fabric.names.get(ready.soft_state.leader, "-")
            role = ready.soft_state.role.value
            self.world.trace(process.name, f"is {role} of term {node.term}, leader {leader}")

    def _check_commit(self, process: Process, node: RawNode) -> None:
        """Check that a leader counts replicas only to commit entries of its own term (thesis
        §3.6.2)."""
        if node.term_at(node.committed) != node.term:
            raise Violation(
                f"{process.name}, leader of term {node.term}, commits {node.committed}:"
                f"{node.term_at(node.committed)}"
            )

    def _check_written(self, process: Process, entries: list[Entry]) -> None:
        node = process.core.member.node
        led_term, led_last = process.led
        is_same_reign = node.is_leader and led_term == node.term
        self.raft.entries_written(
            process.member_id,
            entries,
            node.term_at(entries[0].index - 1),
            led_last if is_same_reign else None,
        )
        if node.is_leader:
            process.led = node.term, entries[-1].index
            self._check_changes(process, entries)

    def _check_changes(self, process: Process, entries: list[Entry]) -> None:
        """Check that a leader accepts only one configuration change at a time (thesis §4.1)."""
        for entry in entries:
            if entry.type is not EntryType.NORMAL:
                if process.changed > process.core.member.node.applied_index:
                    raise Violation(
                        f"{process.name} takes change {entry.index} before it has applied "
                        f"{process.changed}"
                    )
                process.changed = entry.index

    def step(self, process: Process, step: plan.Step) -> None:
        if isinstance(step, plan.ApplyEntries):
            for entry in step.entries:
                self._handed_out(process, entry)
        elif isinstance(step, plan.InstallSnapshot):
            process.handed = process.applied_from = step.snapshot.index
            if step.snapshot.index > self.raft.applied_max:
                raise Violation(f"{process.name} installs a state that no member has applied")

    def _handed_out(self, process: Process, entry: Entry) -> None:
        if entry.index != process.handed + 1:
            raise Violation(f"{process.name} applies {entry.index} after {process.handed}")
        process.handed = entry.index
        raft = self.raft
        before = raft.chain.get(entry.index - 1)
        if before is None:
            raise Violation(
                f"{process.name} applies {entry.index}, but no member applied {entry.index - 1}"
            )
        try:
            raft.entry_applied(process.member_id, entry, before, process.durable.last_index)
        except SafetyViolation as violation:
            raise Violation(str(violation)) from None

    def database_received(self, process: Process, message: Message) -> None:
        self.transfers.received(process, message)

    def sent(self, process: Process, message: Message) -> None:
        if message.type is MessageType.SNAPSHOT:
            self.transfers.sent(process, message)
        elif message.type is MessageType.PROPOSE:
            self._check_proposed(process, message.entries)
        durable = process.durable
        try:
            self.raft.sent(process.member_id, message, durable.hard_state, durable.last_index)
        except SafetyViolation as violation:
            raise Violation(str(violation)) from None

    def _check_proposed(self, process: Process, entries: Sequence[Entry]) -> None:
        """Check that a repaired member raises no alarm on the strength of old entries."""
        if process.core.member.apply_loop.applied_index < self._discarded.get(process.name, 0):
            normal = [entry for entry in entries if entry.type is EntryType.NORMAL]
            if any(decode_command(entry.data, 0)[0] is Kind.ALARM for entry in normal):
                raise Violation(f"{process.name} raises an alarm before it has caught up")

    # -- the state machines

    def applied(self, process: Process, index: int) -> None:
        """Check the state of a process that has applied all entries up to `index`."""
        state = process.core.state
        store = state.store
        if index > process.core.member.node.committed:
            raise Violation(f"{process.name} has applied {index}, which it does not know committed")
        if state.alarms.has_corrupt:
            raise Violation(f"{process.name} knows a CORRUPT alarm, and nothing is corrupt")
        sent = process.core.member.hub.revision
        if sent != store.revision:
            raise Violation(f"{process.name} is at {store.revision}, its watchers at {sent}")
        digest = (
            store.revision,
            store.compact_revision,
            store.live_keys,
            len(state.lessor),
            len(state.membership.members()),
            state.auth.revision,
        )
        known = self.digests.setdefault(index, digest)
        if known != digest:
            raise Violation(f"{process.name} is {digest} after entry {index}, others {known}")
        if index > self._members_index:
            self.members, self._members_index = state.membership.members(), index
        self.auth.applied(process, index)
        self.compacted = max(self.compacted, store.compact_revision)
        if self.world.lines is not None:
            self.world.trace(process.name, f"applied {index}, revision {store.revision}")

    def revision_written(self, process: Process, events: list[Event]) -> None:
        revision = events[0].main
        known = self.events.get(revision)
        if known is None:
            is_first_raise = not events[0].kv and all(old[0].kv for old in self.events.values())
            if revision != self.revision + 1 and not is_first_raise:
                raise Violation(f"{process.name}: revision {revision} after {self.revision}")
            self.events[revision], self.revision = events, revision
        elif known != events:
            raise Violation(
                f"{process.name}: revision {revision} is {events} here and {known} elsewhere"
            )

    def lease_deleted(self, lease_id: int) -> None:
        self.revoked.setdefault(lease_id, max(self.world.now, self.world.stuttered_to))

    def check_hash(self, process: Process) -> tuple[int, int]:
        """Check that HashKV is equal on all members at equal revisions. Returns this member's
        revision and compact revision."""
        store = process.core.state.store
        job = HashJob(store, 0)
        while not job.step():
            continue
        assert job.hash is not None
        where = store.revision, store.compact_revision
        known, first = self.hashes.setdefault(where, (job.hash.hash, process.label))
        if known != job.hash.hash:
            raise Violation(
                f"HashKV of {process.label} at {where} is {job.hash.hash}, of {first} {known}"
            )
        return where

    # -- after the run

    def truth(self) -> dict[int, list[kv_pb2.Event]]:
        """Return the true history: all events by revision, with `prev_kv`, as clients should
        receive them."""
        truth: dict[int, list[kv_pb2.Event]] = {}
        newest: dict[bytes, bytes] = {}
        for revision in sorted(self.events):
            listed = []
            before: dict[bytes, bytes | None] = {}
            for event in self.events[revision]:
                kind = kv_pb2.Event.DELETE if event.is_delete else kv_pb2.Event.PUT
                shown = kv_pb2.Event(type=kind, kv=kv_pb2.KeyValue.FromString(event.kv))
                old = before.setdefault(event.key, newest.get(event.key))
                if old is not None and not event.is_create:
                    shown.prev_kv.ParseFromString(old)
                listed.append(shown)
                if event.is_delete:
                    newest.pop(event.key, None)
                else:
                    newest[event.key] = event.kv
            truth[revision] = listed
        return truth
