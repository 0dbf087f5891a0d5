"""Linearizable reads of one member (spec/kv.md E2).

The only voter may read at once: it has applied everything it ever acknowledged. Otherwise all reads
that arrive together share one ReadIndex round. A round has its own context. It moves from
*requested* (waiting for the quorum to confirm) to *confirmed at an index*, and its readers run once
that index is applied here.

A repeated request keeps the context: a response to any of them confirms the round, since all were
sent after its readers had arrived. With a new context per request, no round would ever be confirmed
on a network that is slower than the retry interval.
"""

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
    """Batches linearizable reads into ReadIndex rounds. Owner: the event loop."""

    def __init__(self, runtime: Runtime, node: RawNode, request_ids: RequestIds) -> None:
        self.is_immediate = False
        """Whether a linearizable read may run at once, as of the last iteration of the loop."""
        self.waiting: list[Reader] = []
        """Readers that are not in a round yet."""
        self.rounds: dict[bytes, ReadRound] = {}
        """The rounds in progress, by context."""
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
        """Run a linearizable read. Return `answer()` if it may run at once; otherwise return None
        and reply to `call` later."""
        if self.is_immediate:
            return answer()

        self._add(_call_reader(call, answer))
        return None

    async def readable(self) -> None:
        """Wait until a linearizable read may run here. Raises `RequestError`."""
        if not self.is_immediate:
            future = self._loop.create_future()
            self._add(_future_reader(future))
            await future

    async def caught_up(self) -> None:
        """Wait until every entry whose effects a client may have seen is applied here. `readable`
        is not enough: the only voter may be read while committed entries wait to be applied. Raises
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
        """Start a round for the waiting readers. If one is in progress, they wait for the next."""
        if any(found.index is None for found in self.rounds.values()):
            return
        context = self._context()
        self.rounds[context] = ReadRound(context, self.waiting, self._waiting_since, now)
        self.waiting = []
        self._node.read_index(context)

    def retry_rounds(self, now: float) -> None:
        """Repeat requests whose response is late or lost."""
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
        """Record the read index that raft has confirmed for `context`. Only the first response
        counts, because later ones would delay the readers until a higher index is applied. An
        unknown context belongs to a round that has ended."""
        found = self.rounds.get(context)
        if found is not None and found.index is None:
            found.index = index

    def run(self, applied: int) -> None:
        """Run the readers of all rounds whose index is applied."""
        ready = [r for r in self.rounds.values() if r.index is not None and r.index <= applied]
        for found in ready:
            del self.rounds[found.context]
            found.finish(None)

    def _context(self) -> bytes:
        return self._request_ids.next().to_bytes(8, "big")

    # -- failures

    def fail_unconfirmed(self, error: errors.RequestError) -> None:
        """Fail the rounds that the previous leader hasn't confirmed (spec/kv.md E3)."""
        contexts = [context for context, found in self.rounds.items() if found.index is None]
        self._counters.read_indexes_failed += len(contexts)
        for context in contexts:
            self.rounds.pop(context).finish(error)

    def expire(self, now: float) -> None:
        """Fail readers that have waited for the request timeout (spec/kv.md E3). Those that are not
        in a round yet count as one round."""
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
        """Fail all readers (spec/kv.md E6)."""
        waiting, self.waiting = self.waiting, []
        for reader in waiting:
            reader(errors.Stopped())
        rounds, self.rounds = self.rounds, {}
        for found in rounds.values():
            found.finish(errors.Stopped())


def answer_late(call: Any, answer: Callable[[], bytes | None]) -> None:
    """Answer a call that had to wait, unless its client has cancelled it."""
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
