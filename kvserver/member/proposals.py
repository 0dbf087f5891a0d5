"""Tracks each write (a "proposal") until it is applied or fails (spec/kv.md E2, E5, E6).

A proposal is in one of three collections of `ProposalQueue`:

- `new`: not yet passed to raft. Proposals wait here while there is no leader, and on a leader also
  during a WAL write or a leadership transfer. They leave as one batch.
- `appended`: added to the log by this member, as the leader. When the entry is committed, its index
  and term identify the proposal, and thus the client that waits.
- `forwarded`: sent to the leader. The index is unknown, so the request ID in the entry's data
  identifies the proposal.

Once raft has accepted a proposal, it is never retried, because it could be applied twice
(spec/cluster.md §4)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, Protocol

from kvserver import errors
from kvserver.apply.command import OPERATIONS, Kind, encode_command
from kvserver.auth.identity import NOBODY, Identity
from kvserver.member.entry_forms import EntryForms
from kvserver.member.runtime import Runtime
from kvserver.membership.ids import RequestIds
from kvserver.raft.errors import DropReason, ProposalDropped
from kvserver.raft.rawnode import RawNode
from kvserver.raft.types import ConfChange, ConfChangeType
from kvserver.wire.internal_request import RequestHeaderEncoder, request_id_of

LAST_KIND_IN_ALL_RELEASES: Final = int(Kind.LEASE_REVOKE)
"""Operations whose `Kind` number is at most this value are understood by all etcd releases, so they
are proposed without a version check."""


class Waiter(Protocol):
    """Receives the outcome of a request, exactly once. An example is `transport.UnaryCall`."""

    def reply(self, body: bytes) -> None: ...

    def fail(self, code: int, message: str) -> None: ...


class CallbackWaiter:
    """Passes the outcome of a server-internal proposal to a callback: the error, or None."""

    __slots__ = ("_callback",)

    def __init__(self, callback: Callable[[errors.RequestError | None], None]) -> None:
        self._callback = callback

    def reply(self, body: bytes) -> None:
        self._callback(None)

    def fail(self, code: int, message: str) -> None:
        self._callback(errors.RequestError(message, errors.Code(code)))


class Proposal:
    """A proposed command that hasn't been applied yet."""

    __slots__ = (
        "data",
        "identity",
        "kind",
        "request",
        "request_id",
        "started_at",
        "term",
        "waiter",
    )

    def __init__(
        self,
        kind: Kind,
        request: Any,
        data: bytes,
        request_id: int,
        waiter: Waiter | None,
        started_at: float,
        identity: Identity = NOBODY,
    ) -> None:
        self.kind = kind
        self.request = request
        self.data = data
        self.request_id = request_id
        self.waiter = waiter
        self.started_at = started_at
        self.identity = identity
        self.term = 0

    def fail(self, error: errors.RequestError) -> None:
        if self.waiter is not None:
            self.waiter.fail(error.code, error.message)


class ProposalQueue:
    """All proposals whose clients wait for the outcome. Used only on the event loop."""

    def __init__(
        self, runtime: Runtime, node: RawNode, request_ids: RequestIds, forms: EntryForms
    ) -> None:
        self.forms = forms
        self.refusal: type[errors.RequestError] | None = None
        """The error with which new proposals are currently rejected, if any."""
        self.new: list[Proposal] = []
        """Proposals that haven't been passed to raft yet."""
        self.appended: dict[int, Proposal] = {}
        """Proposals that are in this member's log and not applied yet, by entry index."""
        self.forwarded: dict[int, Proposal] = {}
        """Proposals that were sent to the leader and not applied yet, by request ID."""
        self.unapplied_bytes: dict[str, int] = {}
        """The size of each user's proposals. Failed ones count until the next call of `expire`."""
        self._new_leader: tuple[int, float] | None = None
        """The term of the newest leader that has committed an entry, and the time of its first
        commit."""
        self._conf_waiters: dict[int, tuple[Waiter, float]] = {}
        """The waiter and the start time of each proposed conf change, by request ID."""
        self._node = node
        self._request_ids = request_ids
        self._monotonic = runtime.clock.monotonic
        self._counters = runtime.counters
        self._request_times = runtime.request_times
        self._request_bytes_max = runtime.config.max_request_bytes
        self._header_encoder = RequestHeaderEncoder()
        self._wakeup = runtime.wakeup

    def __len__(self) -> int:
        return len(self.new) + len(self.appended) + len(self.forwarded)

    # -- new proposals

    def propose(
        self,
        kind: Kind,
        request: Any,
        waiter: Waiter | None,
        identity: Identity = NOBODY,
    ) -> None:
        """Propose a command to raft on behalf of the user `identity`. `waiter` gets the result once
        the command is applied. Raises `RequestError` if the command is too large, if a member's
        release doesn't support it, or if this member is overloaded or stopping.

        This is a hot path, so it creates no future, task or closure."""
        if self.refusal is not None:
            raise self.refusal
        request_id = self._request_ids.next()
        if kind > LAST_KIND_IN_ALL_RELEASES:
            kind, request = self.forms.fit(kind, request)
        if kind is Kind.LEGACY:
            request.ID = request_id
            data = request.SerializeToString()
        else:
            header = self._header_encoder.encode(request_id, identity.username, identity.revision)
            data = encode_command(kind, request, header)
        if len(data) > self._request_bytes_max:
            raise errors.RequestTooLarge
        self._count_unapplied(identity, len(data))
        now = self._monotonic()
        self.new.append(Proposal(kind, request, data, request_id, waiter, now, identity))
        self._wakeup.request()

    def _count_unapplied(self, identity: Identity, size_bytes: int) -> None:
        user = identity.username
        if user:
            self.unapplied_bytes[user] = self.unapplied_bytes.get(user, 0) + size_bytes

    def propose_as_leader(
        self, kind: Kind, request: Any, waiter: Waiter | None, identity: Identity
    ) -> None:
        """Propose a command if this member is the leader, and otherwise raise `NotLeader`.

        The command is never forwarded, and fails during a leadership transfer. Otherwise a former
        leader could revoke leases that the new leader has renewed (spec/lease.md E1)."""
        if not self._node.is_leader:
            raise errors.NotLeader
        self.propose(kind, request, waiter, identity)
        proposals = [self.new.pop()]
        if not self._append(proposals):
            for proposal in proposals:
                proposal.fail(errors.RequestError("raft proposal dropped"))

    def propose_conf_change(
        self, kind: ConfChangeType, node_id: int, context: bytes, waiter: Waiter
    ) -> None:
        """Propose a configuration change. Raises `RequestError` if it can't be proposed. Raft drops
        a change that is proposed before the previous one is applied (spec/raft.md §8)."""
        if self.refusal is not None:
            raise self.refusal
        self.forms.check_conf_change(kind)
        request_id = self._request_ids.next()
        try:
            self._node.propose_conf_change(ConfChange(request_id, kind, node_id, context))
        except ProposalDropped as dropped:
            if dropped.reason is DropReason.NO_LEADER:
                raise errors.NoLeader from None
            raise errors.RequestError("raft proposal dropped") from None
        self._conf_waiters[request_id] = waiter, self._monotonic()
        self._wakeup.request()

    # -- passing proposals to raft

    def give_to_raft(self, may_append: bool) -> None:
        """Pass the new proposals to raft. A leader appends them to its log if `may_append` is true.
        A follower forwards them to the leader.

        The member's role is read directly from raft, because the copy in `Leadership` can be
        outdated. If a former leader still acted as the leader here, it would record wrong log
        indexes, and give clients the results of other requests."""
        if self._node.is_leader:
            if may_append:
                proposals = self.new
                self.new = []
                if not self._append(proposals):
                    self.new = proposals
        elif self._node.leader:
            self._forward()

    def _append(self, proposals: list[Proposal]) -> bool:
        """Append proposals to the leader's log, or fail them if raft drops them, and return True.

        During a leadership transfer, do nothing and return False. The caller can then keep the
        proposals for the next leader, whereas etcd fails them (spec/kv.md E6)."""
        index = self._node.last_index
        try:
            self._node.propose([proposal.data for proposal in proposals])
        except ProposalDropped as dropped:
            if dropped.reason is DropReason.TRANSFER:
                return False
            for proposal in proposals:
                proposal.fail(errors.RequestError("raft proposal dropped"))
            return True
        term = self._node.term
        appended = self.appended
        for proposal in proposals:
            index += 1
            proposal.term = term
            appended[index] = proposal
        return True

    def _forward(self) -> None:
        """Send all new proposals to the leader in one message."""
        proposals = self.new
        self.new = []
        try:
            self._node.propose([proposal.data for proposal in proposals])
        except ProposalDropped:  # the leader was just lost; keep the proposals for the next leader
            self.new = proposals
            return
        term = self._node.term
        for proposal in proposals:
            proposal.term = term
            self.forwarded[proposal.request_id] = proposal

    # -- outcomes

    def take(self, index: int, term: int, data: bytes) -> Proposal | None:
        """Remove and return this member's proposal for a committed entry, if there is one. Raises
        `FatalError` if the entry has the proposal's index and term, but other data."""
        proposal = self.appended.pop(index, None)
        if proposal is not None:
            if proposal.term == term:
                if proposal.data is not data and proposal.data != data:
                    raise errors.FatalError(
                        f"log entry {index} differs from the entry that this member proposed"
                    )
                self._count_unapplied(proposal.identity, -len(data))
                return proposal
            # Another leader's entry has taken the proposal's index. Report an unknown outcome.
            proposal.fail(errors.TimeoutDueToLeaderFail())
        proposal = self.forwarded.get(request_id_of(data)) if self.forwarded else None
        if proposal is None or proposal.data != data:
            return None
        self._count_unapplied(proposal.identity, -len(data))
        return self.forwarded.pop(proposal.request_id)

    def take_conf_waiter(self, request_id: int) -> Waiter | None:
        """Remove and return the `Waiter` for the conf change with this request ID, if there is
        one."""
        if request_id not in self._conf_waiters:
            return None
        waiter, _ = self._conf_waiters.pop(request_id)
        return waiter

    def leader_committed(self, term: int, now: float) -> None:
        """Record that the leader of `term` has committed its first entry.

        Proposals that this member appended in earlier terms now fail with a timeout, which means
        that their outcome is unknown. Forwarded proposals keep waiting, because the old leader may
        have passed them to the new leader."""
        self._note_failed(_fail_earlier_terms(self.appended, term))
        self._new_leader = term, now

    def expire(
        self,
        before: float,
        new_leader_before: float,
        timeout_error: Callable[[float], errors.RequestError],
    ) -> None:
        """Fail the proposals that started before the time `before`. `timeout_error(started_at)`
        returns the error for a proposal whose outcome is unknown (spec/kv.md E5).

        If a new leader committed its first entry before the time `new_leader_before`, also fail the
        proposals that were forwarded to earlier leaders."""
        failed = _expire(self.appended, before, timeout_error)
        failed += _expire(self.forwarded, before, timeout_error)
        if self._new_leader is not None:
            term, first_commit_at = self._new_leader
            if first_commit_at < new_leader_before:
                failed += _fail_earlier_terms(self.forwarded, term)
                self._new_leader = None
        # Drop the proposals of cancelled calls. No memory limit counts them, so clients that retry
        # while there is no leader could fill the memory.
        self.new = [new for new in self.new if not getattr(new.waiter, "cancelled", False)]
        # Fail the proposals that never reached raft, usually for lack of a leader (spec/kv.md E4).
        while self.new and self.new[0].started_at < before:
            proposal = self.new.pop(0)
            failed.append(proposal)
            proposal.fail(errors.DeadlineExceeded("context deadline exceeded"))
        self._note_failed(failed)
        self._expire_conf_changes(before)
        self.unapplied_bytes = {}
        for proposal in (*self.new, *self.appended.values(), *self.forwarded.values()):
            self._count_unapplied(proposal.identity, len(proposal.data))

    def _expire_conf_changes(self, before: float) -> None:
        late = [
            request_id for request_id, (_, since) in self._conf_waiters.items() if since < before
        ]
        for request_id in late:
            waiter, _ = self._conf_waiters.pop(request_id)
            waiter.fail(errors.Timeout.code, errors.Timeout.message)

    def _note_failed(self, proposals: list[Proposal]) -> None:
        """Add proposals that were not applied in time to the metrics."""
        now = self._monotonic()
        self._counters.proposals_failed += len(proposals)
        for proposal in proposals:
            seconds = now - proposal.started_at
            self._request_times.request(OPERATIONS[proposal.kind], False).observe(seconds)

    def stop(self) -> None:
        """Reject new proposals and fail those that wait (spec/kv.md E6)."""
        self.refusal = errors.Stopped
        new = self.new
        self.new = []
        appended = self.appended
        self.appended = {}
        forwarded = self.forwarded
        self.forwarded = {}
        for proposal in (*new, *appended.values(), *forwarded.values()):
            proposal.fail(errors.Stopped())
        waiters = list(self._conf_waiters.values())
        self._conf_waiters = {}
        for waiter, _ in waiters:
            waiter.fail(errors.Stopped.code, errors.Stopped.message)


def _expire(
    waiting: dict[Any, Proposal], before: float, error: Callable[[float], errors.RequestError]
) -> list[Proposal]:
    """Fail and return the proposals that started before the time `before`. The proposals in
    `waiting` must be roughly ordered by start time."""
    keys = []
    for key, proposal in waiting.items():
        if proposal.started_at >= before:
            break
        keys.append(key)
    late = [waiting.pop(key) for key in keys]
    for proposal in late:
        proposal.fail(error(proposal.started_at))
    return late


def _fail_earlier_terms(waiting: dict[Any, Proposal], term: int) -> list[Proposal]:
    """Fail proposals of terms before `term`, and return them."""
    keys = [key for key, proposal in waiting.items() if proposal.term < term]
    old = [waiting.pop(key) for key in keys]
    for proposal in old:
        proposal.fail(errors.TimeoutDueToLeaderFail())
    return old
