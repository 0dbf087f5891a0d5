"""Exports the gRPC call counters under etcd's metric names (spec/observability.md §2.5, §2.6).

Every combination of RPC method and status code is exported even if its count is zero, because
dashboards depend on that."""

from __future__ import annotations

from collections.abc import Sequence

from kvserver.errors import Code
from kvserver.observability.histogram import Histogram
from kvserver.observability.metrics import Registry, Samples
from kvserver.transport import Method

CODE_NAMES = {code.value: code.go_name for code in Code}
STREAM_TYPES = {
    "/etcdserverpb.Watch/Watch": "bidi_stream",
    "/etcdserverpb.Lease/LeaseKeepAlive": "bidi_stream",
    "/etcdserverpb.KV/RangeStream": "server_stream",
    "/etcdserverpb.Maintenance/Snapshot": "server_stream",
    "/v3electionpb.Election/Observe": "server_stream",
    "/grpc.health.v1.Health/Watch": "server_stream",
}
"""The `grpc_type` label of streaming RPC methods. The default is "bidi_stream"."""


STREAM_FAILURE_LABELS = {
    "/etcdserverpb.Watch/Watch": "watch",
    "/etcdserverpb.Lease/LeaseKeepAlive": "lease-keepalive",
}
"""The labels of streaming methods in `etcd_network_server_stream_failures_total`."""

HANDLING_BUCKETS = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)


def register_handling_times(registry: Registry, methods: Sequence[Method]) -> None:
    """Register `grpc_server_handling_seconds` for unary methods (`--metrics=extensive`)."""
    timed = []
    for method in methods:
        if method.is_unary:
            histogram = Histogram(HANDLING_BUCKETS)
            method.on_handled = histogram.observe
            timed.append((_labels(method), histogram))
    registry.labelled(
        "grpc_server_handling_seconds", "histogram", "Duration of unary calls.", lambda: timed
    )


def register_grpc(registry: Registry, methods: Sequence[Method]) -> None:
    labelled = [(_labels(method), method.counters) for method in methods]

    def started() -> Samples:
        return ((label, counters.started) for label, counters in labelled)

    def received() -> Samples:
        return ((label, counters.messages_received) for label, counters in labelled)

    def sent() -> Samples:
        return ((label, counters.messages_sent) for label, counters in labelled)

    def handled() -> Samples:
        for label, counters in labelled:
            by_code = counters.handled
            for code, name in CODE_NAMES.items():
                yield {"grpc_code": name, **label}, by_code.get(code, 0)

    registry.labelled("grpc_server_started_total", "counter", "Started calls.", started)
    registry.labelled("grpc_server_handled_total", "counter", "Ended calls, by status.", handled)
    registry.labelled("grpc_server_msg_received_total", "counter", "Received messages.", received)
    registry.labelled("grpc_server_msg_sent_total", "counter", "Sent messages.", sent)
    registry.labelled(
        "etcd_network_server_stream_failures_total",
        "counter",
        "Streams that ended with an error.",
        lambda: _stream_failures(methods),
    )
    registry.counter(
        "etcd_network_client_grpc_sent_bytes_total",
        "Bytes of sent messages.",
        lambda: sum(method.counters.bytes_sent for method in methods),
    )
    registry.counter(
        "etcd_network_client_grpc_received_bytes_total",
        "Bytes of received messages.",
        lambda: sum(method.counters.bytes_received for method in methods),
    )


def _stream_failures(methods: Sequence[Method]) -> Samples:
    """Return metric samples that count failed gRPC streams, except those that clients cancelled."""
    for method in methods:
        name = STREAM_FAILURE_LABELS.get(method.path)
        if name is not None:
            codes = method.counters.failed.items()
            count = sum(count for code, count in codes if code != Code.CANCELLED)
            if count:
                yield {"Type": "receive", "API": name}, count


def _labels(method: Method) -> dict[str, str]:
    service, _, name = method.path[1:].rpartition("/")
    kind = "unary" if method.is_unary else STREAM_TYPES.get(method.path, "bidi_stream")
    return {"grpc_method": name, "grpc_service": service, "grpc_type": kind}
