"""Linearizable reads of one member (spec/kv.md E2).

A cluster's only voter reads at once. Otherwise, reads that arrive together share a "round": one
raft ReadIndex request, identified by a unique context. A quorum confirms the round with a log
index, and the reads run once this member has applied that index.

A retry reuses the context, so a response to any attempt confirms the round. With a new context per
attempt, no read would finish on a network that is slower than the retry interval."""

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
    """One ReadIndex request and the readers that wait for it."""

    __slots__ = ("context", "index", "readers", "requested_at", "started_at")

    def __init__(
        self, context: bytes, readers: list[Reader], started_at: float, requested_at: float
    ) -> None:
        self.requested_at = requested_at
        self.context = context
        self.readers = readers
        self.started_at = started_at
        self.index: int | None = None

    def finish(self, error: errors.RequestError | None) -> None:
        readers, self.readers = self.readers, []
        for reader in readers:
            reader(error)


class ReadIndexQueue:
    """Lets concurrent linearizable reads share one ReadIndex request. Used only on the event
    loop."""

    def __init__(self, runtime: Runtime, node: RawNode, request_ids: RequestIds) -> None:
        self.is_immediate = False
        """Whether linearizable reads need no ReadIndex request. Updated in each loop iteration."""
        self.waiting: list[Reader] = []
        """Callbacks of the reads for which no ReadIndex request has been sent yet."""
        self.rounds: dict[bytes, ReadRound] = {}
        """The ReadIndex requests in progress, by their unique context bytes."""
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
        if self.is_immediate:
            return answer()

        self._add(_call_reader(call, answer))
        return None

    async def readable(self) -> None:
        """Wait until this member may serve a linearizable read. Raises `RequestError`."""
        if not self.is_immediate:
            future = self._loop.create_future()
            self._add(_future_reader(future))
            await future

    async def caught_up(self) -> None:
        """Wait until this member has applied every raft entry whose effects a client might have
        seen. This holds even in a single-voter cluster, where ordinary reads don't wait. Raises
        `RequestError`."""
        index = self._node.observable_commit_index
        if index > self._node.applied_index:
            future = self._loop.create_future()
            now, context = self._clock.monotonic(), self._context()
            self.rounds[context] = ReadRound(context, [_future_reader(future)], now, now)
            self.confirm(context, index)
            await future

    def _add(self, reader: Reader) -> None:
        if not self.waiting:
            self._waiting_since = self._clock.monotonic()
        self.waiting.append(reader)
        self._wakeup.request()

    # -- rounds

    def start_round(self, now: float) -> None:
        """Send one ReadIndex request for all waiting reads, unless another is still unanswered."""
        if any(found.index is None for found in self.rounds.values()):
            return
        context = self._context()
        self.rounds[context] = ReadRound(context, self.waiting, self._waiting_since, now)
        self.waiting = []
        self._node.read_index(context)

    def retry_rounds(self, now: float) -> None:
        """Send the ReadIndex requests again whose response is late or lost."""
        for found in self.rounds.values():
            if found.index is None and found.requested_at < now - READ_RETRY_SECONDS:
                found.requested_at = now
                self._log.warn(
                    "waiting for ReadIndex response took too long, retrying",
                    sent_request_id=int.from_bytes(found.context, "big"),
                    retry_timeout=READ_RETRY_SECONDS,
                )
                self._node.read_index(found.context)

    def confirm(self, context: bytes, index: int) -> None:
        """Record the read index that raft returned for the ReadIndex request identified by
        `context`. Duplicate and late responses are ignored."""
        found = self.rounds.get(context)
        if found is not None and found.index is None:
            found.index = index

    def run(self, applied: int) -> None:
        """Run the waiting reads whose confirmed read index is at most the `applied` index."""
        ready = [r for r in self.rounds.values() if r.index is not None and r.index <= applied]
        for found in ready:
            del self.rounds[found.context]
            found.finish(None)

    def _context(self) -> bytes:
        return self._request_ids.next().to_bytes(8, "big")

    # -- failures

    def fail_unconfirmed(self, error: errors.RequestError) -> None:
        """Fail the reads whose ReadIndex request the previous leader never answered (spec/kv.md
        E3)."""
        contexts = [context for context, found in self.rounds.items() if found.index is None]
        self._counters.read_indexes_failed += len(contexts)
        for context in contexts:
            self.rounds.pop(context).finish(error)

    def expire(self, now: float) -> None:
        """Fail the reads that have waited longer than the request timeout (spec/kv.md E3)."""
        before = now - self._timeout_seconds
        ended = 0
        if self.waiting and self._waiting_since < before:
            waiting, self.waiting = self.waiting, []
            ended += 1
            for reader in waiting:
                reader(errors.Timeout())
        contexts = [context for context, found in self.rounds.items() if found.started_at < before]
        for context in contexts:
            self.rounds.pop(context).finish(errors.Timeout())
        ended += len(contexts)
        if ended:
            self._counters.slow_read_indexes += ended
            self._log.warn(
                "timed out waiting for read index response (local node might have slow network)",
                timeout=self._timeout_seconds,
            )

    def stop(self) -> None:
        """Fail all waiting reads, because the member is stopping (spec/kv.md E6)."""
        waiting, self.waiting = self.waiting, []
        for reader in waiting:
            reader(errors.Stopped())
        rounds, self.rounds = self.rounds, {}
        for found in rounds.values():
            found.finish(errors.Stopped())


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
    def run(error: errors.RequestError | None) -> None:
        if error is None:
            answer_late(call, answer)
        else:
            call.fail(error.code, error.message)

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
