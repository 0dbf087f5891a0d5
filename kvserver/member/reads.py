"""Delays each linearizable read until this member has applied all earlier writes (spec/kv.md E2).

Reads that arrive together share a "round":

1. The member sends one raft ReadIndex request. The request's ID is called its "context".
2. The leader checks with a quorum that it still leads, and returns its commit index (the "read
   index"). The round is now "confirmed".
3. The reads run once this member has applied that index.

An unanswered request is repeated. A response to any attempt confirms the round, so reads finish on
a slow network, too. The only voter of a cluster needs no round if it has applied its commit
index."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from kvserver import errors
from kvserver.limits import READ_RETRY_SECONDS
from kvserver.member.runtime import Runtime
from kvserver.membership.ids import RequestIds
from kvserver.raft.rawnode import RawNode

Reader = Callable[[errors.RequestError | None], None]
"""A callback that is called once: with None when the read may run, or with an error."""


class ReadRound:
    """The reads that share one read index. `index` is None until a quorum has confirmed it."""

    __slots__ = ("contexts", "index", "readers", "requested_at", "started_at")

    def __init__(self, readers: list[Reader], started_at: float, index: int | None = None) -> None:
        self.readers = readers
        self.started_at = started_at
        self.requested_at = started_at
        self.index = index
        self.contexts: list[bytes] = []
        """The context of each ReadIndex request that was sent for this round."""

    def finish(self, error: errors.RequestError | None) -> None:
        readers = self.readers
        self.readers = []
        for reader in readers:
            reader(error)


class ReadIndexQueue:
    """Lets concurrent linearizable reads share one ReadIndex request. Used only on the event
    loop."""

    def __init__(self, runtime: Runtime, node: RawNode, request_ids: RequestIds) -> None:
        self.waiting: list[Reader] = []
        """Callbacks of the reads for which no ReadIndex request has been sent yet."""
        self.rounds: list[ReadRound] = []
        """The rounds in progress. At most one of them is unconfirmed."""
        self._waiting_since = 0.0
        self._loop = runtime.loop
        self._clock = runtime.clock
        self._counters = runtime.counters
        self._timeout_seconds = runtime.request_timeout_seconds
        self._wakeup = runtime.wakeup
        self._log = runtime.log
        self._node = node
        self._request_ids = request_ids

    # -- for services

    def read(self, call: Any, answer: Callable[[], bytes | None]) -> bytes | None:
        """Run a linearizable read. `answer()` computes the response. Return the response if the
        read can run at once. Otherwise return None, and send the response to `call` later."""
        if self._node.is_read_index_applied():
            return answer()

        self._add(_call_reader(call, answer))
        return None

    async def readable(self) -> None:
        """Wait until this member may serve a linearizable read. Raises `RequestError` if the wait
        times out, the leader changes or the member stops."""
        if not self._node.is_read_index_applied():
            future = self._loop.create_future()
            self._add(_future_reader(future))
            await future

    async def caught_up(self) -> None:
        """Wait until this member has applied every raft entry whose effects a client might have
        seen, without asking a quorum. Raises `RequestError` if the wait times out or the member
        stops."""
        index = self._node.observable_commit_index
        if index > self._node.applied_index:
            future = self._loop.create_future()
            self.rounds.append(ReadRound([_future_reader(future)], self._clock.monotonic(), index))
            await future

    def _add(self, reader: Reader) -> None:
        if not self.waiting:
            self._waiting_since = self._clock.monotonic()
        self.waiting.append(reader)
        self._wakeup.request()

    # -- rounds

    def start_round(self, now: float) -> None:
        """Send one ReadIndex request for all waiting reads, unless another is still unanswered.

        A read never joins a round that has begun. That round's index could be older than a write
        that was acknowledged before the read arrived."""
        if any(read_round.index is None for read_round in self.rounds):
            return
        read_round = ReadRound(self.waiting, self._waiting_since)
        self.waiting = []
        self.rounds.append(read_round)
        self._request(read_round, now)

    def retry_rounds(self, now: float) -> None:
        """Repeat each ReadIndex request whose response is late or lost."""
        for read_round in self.rounds:
            if read_round.index is None and read_round.requested_at < now - READ_RETRY_SECONDS:
                self._log.warn(
                    "waiting for ReadIndex response took too long, retrying",
                    sent_request_id=int.from_bytes(read_round.contexts[-1], "big"),
                    retry_timeout=READ_RETRY_SECONDS,
                )
                self._request(read_round, now)

    def _request(self, read_round: ReadRound, now: float) -> None:
        """Send a ReadIndex request for `read_round`, with a new context even for a retry.

        Before 3.7, an etcd leader can't distinguish two attempts with the same context. It could
        count a late heartbeat response for the second attempt, and confirm reads although it has
        been replaced. These reads would return stale data."""
        context = self._request_ids.next().to_bytes(8, "big")
        read_round.contexts.append(context)
        read_round.requested_at = now
        self._node.read_index(context)

    def confirm(self, context: bytes, index: int) -> None:
        """Record the read index that raft returned for the ReadIndex request identified by
        `context`. Duplicate and late responses are ignored."""
        for read_round in self.rounds:
            if read_round.index is None and context in read_round.contexts:
                read_round.index = index

    def run(self, applied: int) -> None:
        """Run the waiting reads whose confirmed read index is at most the `applied` index."""
        due = [
            read_round
            for read_round in self.rounds
            if read_round.index is not None and read_round.index <= applied
        ]
        self._finish(due, None)

    def _finish(self, rounds: list[ReadRound], error: errors.RequestError | None) -> None:
        for read_round in rounds:
            self.rounds.remove(read_round)
            read_round.finish(error)

    # -- failures

    def fail_unconfirmed(self, error: errors.RequestError) -> None:
        """Fail the reads whose ReadIndex request the previous leader never answered (spec/kv.md
        E3)."""
        unconfirmed = [read_round for read_round in self.rounds if read_round.index is None]
        self._counters.read_indexes_failed += len(unconfirmed)
        self._finish(unconfirmed, error)

    def expire(self, now: float) -> None:
        """Fail the reads that have waited longer than the request timeout (spec/kv.md E3)."""
        before = now - self._timeout_seconds
        timeouts = 0
        if self.waiting and self._waiting_since < before:
            waiting = self.waiting
            self.waiting = []
            timeouts += 1
            for reader in waiting:
                reader(errors.Timeout())
        expired = [read_round for read_round in self.rounds if read_round.started_at < before]
        if expired:
            self._finish(expired, errors.Timeout())
            timeouts += len(expired)
        if timeouts:
            self._counters.slow_read_indexes += timeouts
            self._log.warn(
                "timed out waiting for read index response (local node might have slow network)",
                timeout=self._timeout_seconds,
            )

    def stop(self) -> None:
        """Fail all waiting reads, because the member is stopping (spec/kv.md E6)."""
        waiting = self.waiting
        self.waiting = []
        for reader in waiting:
            reader(errors.Stopped())
        self._finish(self.rounds.copy(), errors.Stopped())


def answer_late(call: Any, answer: Callable[[], bytes | None]) -> None:
    """Reply to a delayed read with `answer()`, unless its client has cancelled the call."""
    try:
        reply = None if call.cancelled else answer()
    except errors.RequestError as error:
        call.fail(error.code, error.message)
    except Exception as unexpected:  # a read changes nothing, so the member can continue
        call.fail_with(unexpected)
    else:
        if reply is not None:
            call.reply(reply)


def _call_reader(call: Any, answer: Callable[[], bytes | None]) -> Reader:
    """Return a `Reader` that responds to `call` with `answer()` or with the error."""
    # Cancelling the call empties this list, which frees the request. No memory limit counts the
    # request of a cancelled call, so clients that retry could otherwise fill the memory.
    waiting = [(call, answer)]
    call.on_cancel = waiting.clear

    def run(error: errors.RequestError | None) -> None:
        if not waiting:
            return
        caller, respond = waiting.pop()
        if error is None:
            answer_late(caller, respond)
        else:
            caller.fail(error.code, error.message)

    return run


def _future_reader(future: Any) -> Reader:
    def run(error: errors.RequestError | None) -> None:
        if future.done():
            return
        if error is None:
            future.set_result(None)
        else:
            future.set_exception(error)

    return run
