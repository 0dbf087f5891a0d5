"""Applies the admission rule in a running member (spec/admission.md). Used only on the event
loop."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Protocol

from kvserver.errors import KeydeckError
from kvserver.limits import PEER_ASKING_SECONDS
from kvserver.membership import Membership, cluster_id
from kvserver.platform.clock import Clock
from kvserver.raft.rawnode import RawNode
from kvserver.rafthttp.admission import rule
from kvserver.rafthttp.admission.facts import Facts, Stage
from kvserver.rafthttp.admission.rule import Decision, Own, Verdict
from kvserver.storage.bbolt.restore import FIRST_TERM
from kvserver.storage.directory_file import DirectoryRecord

IDS_MAX = 100
"""With more IDs than this, those of removed members are forgotten, to keep the headers short."""


class NotAdmitted(KeydeckError):
    """The rule doesn't let this member work with a peer."""

    def __init__(self, decision: Decision) -> None:
        super().__init__(decision.reason)
        self.decision = decision


class GateEvents(Protocol):
    """What a member does about the gate's findings."""

    def superseded(self, member_id: int) -> None:
        """End the streams of a directory that was replaced. It may be this member's."""

    def asked_by_earlier_cluster(self, peer_urls: str) -> None:
        """Stop serving clients, because they would miss the earlier cluster's data."""


class Gate:
    """This member's record of the data directories, and the check of each peer against it."""

    def __init__(
        self,
        member_id: int,
        cluster: int,
        record: DirectoryRecord,
        *,
        node: Callable[[], RawNode],
        membership: Membership,
        clock: Clock,
        save: Callable[[DirectoryRecord], Awaitable[None]],
        events: GateEvents,
    ) -> None:
        """`save` stores a record durably, or raises `OSError`."""
        self._member_id = member_id
        self._cluster_id = cluster
        self._record = record
        """What this member knows. It is ahead of `_stored_record` until `store` has returned, and
        no message that has changed it may be used before that."""
        self._stored_record = record
        self._node = node
        self.membership = membership
        self._clock = clock
        self._save = save
        self._saving = asyncio.Lock()
        """Held during each `save`, so that an older record can't overwrite a new generation."""
        self._events = events
        self._is_member = False
        """Once true, it stays true."""
        self._peer_with_refill: Facts | None = None
        self._refusal = ""
        self._refusal_ends_at = 0.0
        self._pause_ends_at = 0.0

    # -- this member

    @property
    def node(self) -> RawNode:
        return self._node()

    @property
    def wall_seconds(self) -> int:
        return int(self._clock.wall())

    @property
    def stage(self) -> Stage:
        if self._is_member:
            return Stage.MEMBER
        node = self.node
        has_commit = (node.term_at(node.committed) or 0) > FIRST_TERM
        if has_commit or node.is_repairing or self._record.generation:
            self._is_member = True
            return Stage.MEMBER
        if not node.last_index:
            return Stage.JOINING
        has_leaders_entry = (node.term_at(node.last_index) or 0) > FIRST_TERM
        return Stage.FOUNDING if has_leaders_entry else Stage.NEW

    @property
    def is_binding(self) -> bool:
        """Whether peers must agree with the IDs that this member has learned. Until its first
        election, a founder has no history to protect, so a peer may still be emptied."""
        return self.node.term > FIRST_TERM or self.stage is Stage.MEMBER

    def facts(self) -> Facts:
        facts = Facts(self._member_id, self._cluster_id, self.stage, self._record)
        if self.is_binding:
            return facts
        own_id = {self._member_id: facts.directory_id}
        return facts._replace(record=self._record._replace(ids=own_id))

    def own(self) -> Own:
        members = self.membership.known_members()
        removed = self.membership.removed()
        # A cluster's ID is computed from its founders' IDs, unless there was only one.
        is_unchanged = len(members) == 1 or cluster_id([m.id for m in members]) == self._cluster_id
        voters = [member.id for member in members if not member.is_learner]
        return Own(self.facts(), voters, removed, has_first_members=is_unchanged and not removed)

    @property
    def _is_superseded(self) -> bool:
        return self._record.is_superseded(self._member_id)

    @property
    def is_closed(self) -> bool:
        """Whether this member must not exchange raft messages with any peer, not even with etcd."""
        if self._is_superseded:
            return True
        stage = self.stage
        if stage is Stage.MEMBER:
            return False
        return stage is Stage.JOINING or self._clock.monotonic() < self._pause_ends_at

    @property
    def needs_admission(self) -> bool:
        """Whether this member must ask the others to let it in."""
        if self._is_superseded or self.stage is Stage.JOINING:
            return True
        peer = self._peer_with_refill
        return peer is not None and rule.decide(self.own(), peer).verdict is Verdict.REFILL

    @property
    def refusal(self) -> str:
        """Why this member has just refused a peer with its cluster ID, or ""."""
        return self._refusal if self._clock.monotonic() < self._refusal_ends_at else ""

    # -- peers

    def admit(self, peer: Facts) -> None:
        """Raise `NotAdmitted` unless this member may work with `peer`, which has this cluster's ID.
        The peer's messages may only be used once `is_stored` is true."""
        decision = rule.decide(self.own(), peer)
        is_known = any(member.id == peer.member_id for member in self.membership.known_members())
        if decision.is_same_history and is_known:
            self.learn(peer.record)
        if decision.verdict is Verdict.REFILL:
            self._peer_with_refill = peer
        elif decision.verdict is Verdict.REFUSE:
            self._refusal = decision.reason
            self._refusal_ends_at = self._clock.monotonic() + PEER_ASKING_SECONDS
        elif decision.verdict is Verdict.ACCEPT and self.is_closed:
            decision = Decision(Verdict.WAIT, "this member waits for an earlier cluster to stop")
        if decision.verdict is not Verdict.ACCEPT:
            raise NotAdmitted(decision)

    def note_request_for_this_member(self, peer: Facts, peer_urls: str) -> None:
        """Handle a request of `peer`, from any cluster, that names this member's ID."""
        if not rule.decide(self.own(), peer).is_peer_earlier:
            return
        if self.stage is Stage.MEMBER:
            self._events.asked_by_earlier_cluster(peer_urls)
        else:  # without a commit, the earlier cluster can still let this directory in
            self._pause_ends_at = self._clock.monotonic() + PEER_ASKING_SECONDS

    def learn(self, reported: DirectoryRecord) -> None:
        """Add the IDs and generations that another member of this history has reported."""
        old = self._record
        facts = self.facts()
        ids = {**old.ids, **rule.merge_ids(facts.record.ids, reported.ids)}
        ids[self._member_id] = facts.directory_id
        generations = rule.merge_highest(old.generations, reported.generations)
        if len(ids) > IDS_MAX:
            is_removed = self.membership.is_removed
            ids = {m: id_ for m, id_ in ids.items() if not is_removed(m)}
            generations = {m: number for m, number in generations.items() if not is_removed(m)}
        self._record = old._replace(ids=ids, generations=generations)
        for member, generation in generations.items():
            if generation > old.generations.get(member, 0):
                self._events.superseded(member)

    async def begin_generation(self) -> bool:
        """Supersede all earlier copies of this directory, because the member stops. Return whether
        there is a new generation to report. Raises `OSError`."""
        has_other_voter = any(voter != self._member_id for voter in self.own().voters)
        if self.stage is not Stage.MEMBER or self._is_superseded or not has_other_voter:
            return False
        number = self._record.generation + 1

        def raised() -> DirectoryRecord:
            generations = {**self._record.generations, self._member_id: number}
            return self._record._replace(generation=number, generations=generations)

        async with self._saving:
            record = raised()
            await self._save(record)  # before a peer sees it, or a crash would supersede this too
            self._stored_record = record
            self._record = raised()  # with what was learned meanwhile
        return True

    def note_refill(self, member_id: int) -> None:
        """Record that the member is refilled now."""
        refills = {**self._record.refills, member_id: self.wall_seconds}
        self._record = self._record._replace(refills=refills)

    def forget_refills(self, seconds: float) -> None:
        """Forget the refills that are at least `seconds` old."""
        since = self.wall_seconds - seconds
        refills = {member: at for member, at in self._record.refills.items() if at > since}
        self._record = self._record._replace(refills=refills)

    async def let_in(self, record: DirectoryRecord) -> None:
        """Continue with the `record` that the others have given this directory. Raises
        `OSError`."""
        assert not self._record.generation, "only a refill may end a supersession"
        assert record.generation == record.generations[self._member_id]
        async with self._saving:
            await self._save(record)
            learned = self._record
            self._record = self._stored_record = record
        self.learn(DirectoryRecord({}, generations=learned.generations))

    # -- the disk

    @property
    def is_stored(self) -> bool:
        return self._record == self._stored_record

    async def store(self) -> None:
        """Wait until what was learned so far is on disk, or the write has failed. A full disk must
        not cut the member off, and its peers send everything again after a restart."""
        async with self._saving:
            if not self.is_stored:
                record = self._record
                with suppress(OSError):
                    await self._save(record)
                self._stored_record = record

    async def store_or_fail(self) -> None:
        """Wait until what was learned so far is on disk. Raises `OSError`."""
        async with self._saving:
            await self._save(self._record)
