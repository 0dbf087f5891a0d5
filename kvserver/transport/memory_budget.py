"""Limits the memory that all connections of a server use together.

Many large requests or responses at once could exhaust the server's memory. So each must first
reserve memory from a budget, and waits while the budget is used up.

The budget is divided into three *shares*, so that no kind of traffic starves another:

- `responses`: unary responses, from when the handler starts to read the data until they are sent.
- `streams`: the unsent messages of streams, such as watch events.
- `requests`: large requests, from their arrival until they are answered.

A fourth share, `uploads`, is in addition to the budget. A large request counts there until it has
arrived completely and fits into `requests`. So a slow sender never delays complete requests.

An *account* records how much one connection uses of one share (memory_share.py). Connections report
when their buffers grow, but not when they shrink. To correct the accounts, the budget measures all
connections after enough growth, and repeatedly while a call waits for memory.

The budget closes a connection in two cases:

- The client has *stalled*: it has almost stopped reading or sending, and holds memory for which
  calls are waiting.
- All connections together exceed the *ceiling*, a second limit far above the budget. The ceiling
  also covers memory that needs no reservation, such as headers and open calls.

What this means for clients (docs/guides/sizing.md has the bounds):

- Uploads may take another three eighths of the budget.
- Half of the budget is kept for calls of up to 3 MiB. Such a call waits only if calls of about its
  own size or smaller have used up the memory. With 512 MiB, that takes about 45 stalled uploads or
  watch events of 1 MB each, or 60 stalled gets of that size. If they share the call's connection,
  half as many are enough.
- A JSON request without `Content-Length` counts as 3 MiB, and a RangeStream as 1.5 MiB.
- A transaction or a write whose response waits for memory delays the removal of compacted data.
- Towards the ceiling, a connection counts as 10 KiB, and 96 KiB more with TLS. An open call adds
  4 KiB, and 400 bytes per header unless calls share their headers. These are estimates: with
  headers of 16 kB, the worst known case, the process grew by 5 % more than the ceiling.

Used only on the event loop."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple, Protocol

from kvserver.platform.scheduler import WorkQueue
from kvserver.transport.limits import TransportLimits
from kvserver.transport.memory_share import SMALL_BYTES, MemoryAccount, Share
from kvserver.transport.remote import Remote

CONNECTION_BYTES: Final = 10 * 1024
"""The memory of an idle connection without TLS."""
POLL_SECONDS: Final = 0.005
POLL_FACTOR: Final = 10
"""While calls wait for memory, all connections are measured repeatedly. The pause after a
measurement is at least this many times as long as the measurement took."""
WAITING: Final = "calls are waiting for memory"
STALLED: Final = "closed a connection that holds memory and makes no progress"
FLOODED: Final = "closed a connection because open connections and calls use too much memory"


class Usage(NamedTuple):
    """The memory in the buffers of one connection."""

    request_bytes: int
    """The memory of unanswered requests: their headers, bodies and call objects."""
    response_bytes: int = 0
    """The unsent output of unary calls."""
    stream_bytes: int = 0
    """The unsent output of streams."""
    largest_response_bytes: int = 0
    largest_stream_bytes: int = 0
    is_receiving: bool = False
    """Whether memory is reserved for a request that hasn't arrived completely."""
    shared: Sequence[tuple[int, int]] = ()
    """The queued messages that other streams may be sending too, so that the budget can count each
    message only once. Each item is (`id` of the content, its size within `stream_bytes`)."""


class MeasuredConnection(Protocol):
    """The interface through which the memory budget measures and closes a connection."""

    @property
    def remote(self) -> Remote: ...

    def measure(self) -> Usage: ...

    def transferred_bytes(self) -> int:
        """Return how much the client has sent and received in total."""

    def abort(self) -> None: ...


class Shortage(NamedTuple):
    """A shortage in one share of the memory budget. Calls have been waiting for `seconds`, and the
    client at `address` holds the most memory in that share."""

    seconds: float
    address: str


class _Progress(NamedTuple):
    """The monotonic time at which a client last made progress, and the number of bytes that it had
    sent and received by then."""

    at: float
    transferred_bytes: int


class MemoryBudget:
    """Measures the connections of one server, and closes those that have stalled."""

    def __init__(
        self,
        queue: WorkQueue,
        limits: TransportLimits,
        connections: Callable[[], list[MeasuredConnection]],
        log: Callable[[str, str, dict[str, Any]], None],
    ) -> None:
        eighth = limits.memory_budget_bytes // 8
        self.responses = Share("responses", 4 * eighth, queue, self._schedule_measurement)
        self.streams = Share("streams", 3 * eighth, queue, self._schedule_measurement)
        # Parsing, the log and the store each copy a request, so this share is the smallest.
        self.requests = Share("requests", eighth, queue, self._schedule_measurement)
        self.uploads = Share("uploads", 3 * eighth, queue, self._schedule_measurement)
        self.shares = [self.responses, self.streams, self.requests, self.uploads]
        self.shortages: dict[Share, Shortage] = {}
        """The shares in which calls have been waiting for `shortage_seconds` or longer."""
        self._waiting_since: dict[Share, float] = {}
        self.closed_total = {"stalled": 0, "flood": 0}
        """The number of closed connections, by reason."""
        self._loop = queue.scheduler.loop
        self._clock = queue.clock
        self._limits = limits
        self._connections = connections
        self._log = log
        self._growth_bytes_max = min(2 * eighth, limits.memory_ceiling_bytes // 8)
        self._growth_bytes_left = self._growth_bytes_max
        """How much the connections may grow until they are measured again."""
        self.is_measurement_due = False
        self._timer: asyncio.TimerHandle | None = None
        self._measured_at = self._clock()
        self._poll_seconds = POLL_SECONDS
        self._progress: dict[MemoryAccount, _Progress] = {}

    def new_remote(self) -> Remote:
        """Create the `Remote` for a new connection, with an account in each share of the budget."""
        return Remote(
            "",
            uploads=MemoryAccount(self.uploads),
            requests=MemoryAccount(self.requests),
            responses=MemoryAccount(self.responses),
            streams=MemoryAccount(self.streams),
            record_growth=self.record_growth,
        )

    def record_growth(self, size: int) -> None:
        """Record that a connection may hold `size` more bytes than before. After enough growth,
        schedule a measurement of all connections."""
        self._growth_bytes_left -= size
        if self._growth_bytes_left < 0 and not self.is_measurement_due:
            self.is_measurement_due = True
            # Measure later, because a measurement may close the caller's connection.
            self._loop.call_soon(self._measure)

    def refresh(self) -> None:
        """Bring the shares' `used_bytes` up to date, unless they have just been measured."""
        if self._clock() - self._measured_at >= self._poll_seconds:
            self._measure()

    def _schedule_measurement(self) -> None:
        if self._timer is None:
            self._timer = self._loop.call_later(self._poll_seconds, self._measure)

    def _measure(self) -> None:
        began = self._clock()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self.is_measurement_due = False
        usages = {connection: connection.measure() for connection in self._connections()}
        self._update_accounts(usages)
        for share in self.shares:
            self._report_shortage(share, usages, began)
        self._close_stalled(usages, began)
        room_bytes = self._limits.memory_ceiling_bytes - self._enforce_ceiling(usages)
        # Near the ceiling, measure sooner, but not after every request.
        growth_bytes = max(room_bytes, self._growth_bytes_max // 8)
        self._growth_bytes_left = min(growth_bytes, self._growth_bytes_max)
        self._measured_at = self._clock()
        self._poll_seconds = max(POLL_SECONDS, POLL_FACTOR * (self._measured_at - began))
        if any(share.waiting for share in self.shares):
            self._schedule_measurement()

    def _update_accounts(self, usages: dict[MeasuredConnection, Usage]) -> None:
        counted_bytes: dict[int, int] = {}  # by the `id` of each shared message
        remotes: list[Remote] = []
        for connection, usage in usages.items():
            remote = connection.remote
            remotes.append(remote)
            stream_bytes = usage.stream_bytes
            for content, size in usage.shared:
                before = counted_bytes.get(content, 0)
                stream_bytes -= min(size, before)
                counted_bytes[content] = max(size, before)
            remote.responses.set_unsent(usage.response_bytes, usage.largest_response_bytes)
            remote.streams.set_unsent(stream_bytes, min(stream_bytes, usage.largest_stream_bytes))
            for account in _accounts(remote):
                account.is_anonymous = not (remote.has_user or remote.certificate)
        self.uploads.recount([remote.uploads for remote in remotes])
        self.requests.recount([remote.requests for remote in remotes])
        self.responses.recount([remote.responses for remote in remotes])
        self.streams.recount([remote.streams for remote in remotes])

    def _report_shortage(
        self, share: Share, usages: dict[MeasuredConnection, Usage], now: float
    ) -> None:
        """Update the share's entry in `shortages`, and log the beginning of a shortage."""
        if not share.waiting:
            self._waiting_since.pop(share, None)
            self.shortages.pop(share, None)
            return
        seconds = now - self._waiting_since.setdefault(share, now)
        if seconds < self._limits.shortage_seconds:
            return
        address = ""
        held_bytes = 0
        for connection in usages:
            for account in _accounts(connection.remote):
                if account.share is share and account.used_bytes > held_bytes:
                    address = connection.remote.address
                    held_bytes = account.used_bytes
        if share not in self.shortages:
            fields = {
                "share": share.name,
                "waiting-calls": share.waiting_count,
                "largest-client": address,
                "largest-client-bytes": held_bytes,
                "advice": self._limits.memory_advice,
            }
            self._log("warn", WAITING, fields)
        self.shortages[share] = Shortage(seconds, address)

    def _close_stalled(self, usages: dict[MeasuredConnection, Usage], now: float) -> None:
        """Close at most one stalled connection: the one that holds the most memory for which calls
        are waiting. The next measurement shows whether another must be closed."""
        previous_progress = self._progress
        self._progress = {}
        largest: MeasuredConnection | None = None
        largest_bytes = SMALL_BYTES
        for connection, usage in usages.items():
            for account in _blocked_on_client(connection.remote, usage):
                transferred = connection.transferred_bytes()
                progress = previous_progress.get(account)
                if progress is None or transferred - progress.transferred_bytes >= SMALL_BYTES:
                    progress = _Progress(now, transferred)
                self._progress[account] = progress
                has_stalled = now - progress.at >= self._limits.stall_seconds
                if has_stalled and account.share.waiting and account.used_bytes > largest_bytes:
                    largest = connection
                    largest_bytes = account.used_bytes
        if largest is not None:
            # Reset the connection's stall time, so that it isn't closed twice if the next
            # measurement runs before the event loop has removed it.
            for account in _blocked_on_client(largest.remote, usages[largest]):
                del self._progress[account]
            self.closed_total["stalled"] += 1
            self._close(largest, STALLED, largest_bytes)

    def _enforce_ceiling(self, usages: dict[MeasuredConnection, Usage]) -> int:
        """Close connections if together they hold more memory than the ceiling. Return the number
        of bytes that the remaining connections hold.

        Anonymous connections are closed first. Among equally trusted connections, the host that
        holds the most memory comes first, beginning with its largest connection."""
        ceiling_bytes = self._limits.memory_ceiling_bytes
        sizes = {
            connection: _total_bytes(connection.remote, usage)
            for connection, usage in usages.items()
        }
        total = sum(sizes.values())
        if total <= ceiling_bytes:
            return total
        # A single response may have any size, even above the ceiling. Leave the largest response
        # out of the total, so that it doesn't cause connections to be closed.
        outputs = {connection: _largest_bytes(connection.remote) for connection in usages}
        exempt = max(outputs, key=lambda connection: outputs[connection])
        sizes[exempt] -= outputs[exempt]
        total -= outputs[exempt]
        if total <= ceiling_bytes:
            return total
        by_host: Counter[str] = Counter()
        for connection, size in sizes.items():
            by_host[connection.remote.host] += size
        ranked = sorted(
            sizes,
            key=lambda candidate: (
                _disconnect_rank(candidate.remote),
                by_host[candidate.remote.host],
                sizes[candidate],
            ),
        )
        # Go below the ceiling, to leave room for the growth until the next measurement.
        while total > ceiling_bytes - self._growth_bytes_max:
            connection = ranked.pop()
            total -= sizes[connection]
            self.closed_total["flood"] += 1
            self._close(connection, FLOODED, sizes[connection])
        return total

    def _close(self, connection: MeasuredConnection, message: str, size: int) -> None:
        fields = {"remote-addr": connection.remote.address, "bytes": size}
        if self._limits.memory_advice:
            fields["advice"] = self._limits.memory_advice
        self._log("warn", message, fields)
        connection.abort()


def _accounts(remote: Remote) -> list[MemoryAccount]:
    return [remote.uploads, remote.requests, remote.responses, remote.streams]


def _blocked_on_client(remote: Remote, usage: Usage) -> list[MemoryAccount]:
    """Return the accounts whose memory is freed only if the client reads or sends."""
    accounts = []
    if usage.is_receiving:
        accounts.append(remote.uploads)
    # A blocked stream can also hold memory in `responses`. For example, a sorted RangeStream
    # reserves memory there for the order of its keys.
    if usage.response_bytes or (usage.stream_bytes and remote.responses.holds):
        accounts.append(remote.responses)
    if usage.stream_bytes:
        accounts.append(remote.streams)
    return accounts


def _total_bytes(remote: Remote, usage: Usage) -> int:
    size = CONNECTION_BYTES + usage.request_bytes
    size += remote.responses.used_bytes + remote.streams.used_bytes
    if remote.tls is not None:
        size += remote.tls.memory_bytes
    return size


def _largest_bytes(remote: Remote) -> int:
    """Return the size of a connection's largest response, whether it is being built or sent."""
    return max(remote.responses.tally.largest_bytes, remote.streams.tally.largest_bytes)


def _disconnect_rank(remote: Remote) -> int:
    """Rank a client by how little is known about it. The highest rank is disconnected first."""
    if remote.has_user:
        return 0
    if remote.certificate:
        return 1
    return 2
