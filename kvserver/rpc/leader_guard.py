"""Ends gRPC streams that require a leader when this member has had no leader for too long
(spec/watch.md M2).

A member that is cut off from the cluster gets no new events, so its watches would stay silent. To
notice this, a client opens its stream with the metadata `hasleader: true`. While such streams are
open, the member checks once per election timeout whether it knows a leader. After three failed
checks in a row, the streams end with the error "no leader"."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from kvserver import errors
from kvserver.member.consensus.leadership import Leadership
from kvserver.rpc.local_call import AnyStream

LEADERLESS_CHECKS_MAX = 3


class LeaderGuard:
    """Ends gRPC streams that require a leader when this member has had none for too long."""

    def __init__(
        self,
        leadership: Leadership,
        loop: asyncio.AbstractEventLoop,
        election_timeout_seconds: float,
    ) -> None:
        self._leadership = leadership
        self._loop = loop
        self._interval_seconds = election_timeout_seconds
        self._streams: dict[AnyStream, Callable[[], object]] = {}
        self._leaderless_checks = 0
        self._timer: asyncio.TimerHandle | None = None

    def add(self, stream: AnyStream, ended: Callable[[], object] = lambda: None) -> None:
        """Register a stream to be ended if the leader is lost; `ended` is called in that case."""
        self._streams[stream] = ended
        if self._timer is None:
            self._leaderless_checks = 0
            self._timer = self._loop.call_later(self._interval_seconds, self._run)

    def discard(self, stream: AnyStream) -> None:
        self._streams.pop(stream, None)
        if not self._streams and self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def check(self) -> None:
        """Check whether this member has a Raft leader. After three failed checks in a row, end all
        streams that require a leader."""
        if self._leadership.has_leader:
            self._leaderless_checks = 0
        else:
            self._leaderless_checks += 1
        if self._leaderless_checks < LEADERLESS_CHECKS_MAX:
            return
        for stream, ended in list(self._streams.items()):
            self.discard(stream)
            stream.fail(errors.NoLeader.code, errors.NoLeader.message)
            ended()

    def _run(self) -> None:
        self._timer = self._loop.call_later(self._interval_seconds, self._run)
        self.check()
