"""Records the duration of read requests in metrics, and logs slow reads (spec/observability.md
§2.1, §6). As in etcd, the duration includes the wait for ReadIndex."""

from __future__ import annotations

from kvserver import errors
from kvserver.apply.redacted import redacted
from kvserver.member.runtime import Counters
from kvserver.observability.logs import Logger
from kvserver.observability.request_times import QUICK_SECONDS, RequestTimes
from kvserver.platform.clock import Clock
from kvserver.proto import rpc_pb2

Read = rpc_pb2.RangeRequest | rpc_pb2.TxnRequest


class ReadTimes:
    """Records the durations of reads, and logs slow ones. Used only on the event loop."""

    def __init__(
        self,
        clock: Clock,
        log: Logger,
        times: RequestTimes,
        counters: Counters,
        warning_seconds: float,
    ) -> None:
        self.now = clock.monotonic
        self._log = log
        self.times = times
        self._counters = counters
        self._warning_seconds = warning_seconds
        self.quick_seconds = min(QUICK_SECONDS, warning_seconds)
        """Single-key reads that are faster than this only update a request count and a total time,
        which is cheaper than updating the histograms."""
        # The histograms of successful Range requests (`True` means success). The first has only the
        # time spent reading, and the second has the whole time since the request arrived.
        self._ranges = times.range_(True)
        self._range_requests = times.request("Range", True)

    def note_range(
        self,
        request: rpc_pb2.RangeRequest,
        arrived: float,
        began: float,
        reply: bytes | list[bytes],
        kv_count: int = 0,
    ) -> None:
        """Record the duration of a Range request, and log the request if it was slow.

        `arrived` and `began` are the times when the request arrived and when reading began. `reply`
        is the encoded response, whole or in parts. If it is in parts, `kv_count` must be the number
        of keys in it."""
        now = self.now()
        self._ranges.observe(now - began)
        self._range_requests.observe(now - arrived)
        if now - arrived > self._warning_seconds:
            if isinstance(reply, bytes):
                kv_count = len(rpc_pb2.RangeResponse.FromString(reply).kvs)
                size = len(reply)
            else:
                size = sum(map(len, reply))
            response = f"range_response_count:{kv_count} size:{size}"
            self._warn(request, now - arrived, response=response)

    def note_txn(self, request: rpc_pb2.TxnRequest, arrived: float, size_bytes: int) -> None:
        """Record the duration of a read-only transaction, and log it if it was slow."""
        took = self.now() - arrived
        self.times.request("ReadonlyTxn", True).observe(took)
        if took > self._warning_seconds:
            self._warn(request, took, response=f"size:{size_bytes}")

    def note_failure(self, request: Read, arrived: float, error: errors.RequestError) -> None:
        took = self.now() - arrived
        if isinstance(request, rpc_pb2.RangeRequest):
            self.times.range_(False).observe(took)
            self.times.request("Range", False).observe(took)
        else:
            self.times.request("ReadonlyTxn", False).observe(took)
        if took > self._warning_seconds:
            self._warn(request, took, response="", error=error.message)

    def _warn(self, request: Read, took_seconds: float, **outcome: str) -> None:
        self._counters.slow_applies += 1
        kind = "range" if isinstance(request, rpc_pb2.RangeRequest) else "txn"
        self._log.warn(
            "apply request took too long",
            took=took_seconds,
            expected_duration=self._warning_seconds,
            prefix=f"read-only {kind} ",
            request=redacted(request),
            **outcome,
        )
