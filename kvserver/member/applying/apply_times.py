"""Measures how long committed entries take to apply, for the metrics and to log slow entries
(spec/observability.md §2.1, §6).

Timing a short command (a put or a simple transaction) would cost more than applying it. So several
short commands of the same kind are timed together, as a "batch"."""

from __future__ import annotations

from typing import Any, Final

from kvserver import errors
from kvserver.apply.command import OPERATIONS, Kind
from kvserver.apply.redacted import redacted
from kvserver.member.proposals import Proposal
from kvserver.member.runtime import Runtime
from kvserver.member.security_log import log_failed_request

BATCH_SIZE: Final = 8
"""The maximum number of short commands that are timed together."""


class ApplyTimes:
    """Measures how long commands take to apply. Used only on the event loop."""

    def __init__(self, runtime: Runtime) -> None:
        self.clock_read_at = 0.0
        self.batch: list[tuple[Any, Proposal | None]] = []
        """The short commands that are applied but not timed yet, as (request, proposal) pairs. The
        proposal is None if another member proposed the command."""
        self.batch_kind = Kind.PUT
        self._monotonic = runtime.clock.monotonic
        self._counters = runtime.counters
        self._request_times = runtime.request_times
        self._warning_seconds = runtime.config.warning_apply_duration
        self._log = runtime.log

    def begin(self) -> float:
        """Start timing the application of the next raft entry, and return the current time."""
        now = self._monotonic()
        self.clock_read_at = now
        return now

    def note_batch(self) -> None:
        """Record apply durations for the short commands collected in `batch`. The elapsed time is
        divided equally among them."""
        now = self._monotonic()
        took_seconds = now - self.clock_read_at
        self.clock_read_at = now
        batch = self.batch
        self.batch = []
        times = self._request_times
        operation = OPERATIONS[self.batch_kind]
        times.apply(operation, True).observe(took_seconds / len(batch), len(batch))
        started = [proposal.started_at for _, proposal in batch if proposal is not None]
        if started:
            times.request(operation, True).observe(now - started[-1], len(started))
        if took_seconds > self._warning_seconds:
            last_request, _ = batch[-1]
            self._warn_of_slow_apply(self.batch_kind, last_request, took_seconds)

    def note(
        self,
        kind: Kind,
        request: Any,
        user: str,
        proposal: Proposal | None,
        error: errors.RequestError | None,
        is_history: bool,
    ) -> None:
        """Record how long one command took to apply, and log a warning if it was slow. Also log a
        failure, unless the command is an old entry that is replayed (`is_history`)."""
        began = self.clock_read_at
        now = self.begin()
        took_seconds = now - began
        operation = OPERATIONS[kind]
        is_success = error is None or isinstance(error, errors.Compacted)
        self._request_times.apply(operation, is_success).observe(took_seconds)
        if proposal is not None:
            # As in etcd, this metric counts every applied request as a success, even if the client
            # gets an error.
            self._request_times.request(operation, True).observe(now - proposal.started_at)
        if took_seconds > self._warning_seconds:
            self._warn_of_slow_apply(kind, request, took_seconds)
        if error is not None and not is_success and not is_history:
            remote = None if proposal is None else getattr(proposal.waiter, "remote", None)
            fields = {"took": took_seconds, "request": _log_text(kind, request), "response": ""}
            log_failed_request(self._log, "failed to apply request", user, remote, error, fields)

    def _warn_of_slow_apply(self, kind: Kind, request: Any, took_seconds: float) -> None:
        self._counters.slow_applies += 1
        self._log.warn(
            "apply request took too long",
            took=took_seconds,
            expected_duration=self._warning_seconds,
            prefix="",
            request=_log_text(kind, request),
        )


def _log_text(kind: Kind, request: Any) -> str:
    """Format a request for the log, without values and secrets."""
    return f"{kind.name.lower()}:<{redacted(request)}>"
