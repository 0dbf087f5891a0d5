"""OpenTelemetry traces: a span for each sampled unary call and watch creation
(spec/observability.md §7).

Tracing needs `--enable-distributed-tracing` and the optional libraries of the extra `tracing`.
Without the flag, the libraries are not imported and no handler is wrapped.

If a call has the metadata `traceparent`, that value decides whether the call is sampled (traced).
For all other calls, `--distributed-tracing-sampling-rate` is the number of sampled calls per
million. Spans contain sizes, codes and times, but no keys or values.

Used only on the event loop; the library sends spans from its own thread.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterable, Mapping
from typing import Any

from kvserver.config import Config
from kvserver.errors import Code, FatalError
from kvserver.observability.logs import Logger
from kvserver.proto import rpc_pb2
from kvserver.rpc.local_call import AnyStream
from kvserver.transport import Method, UnaryCall
from kvserver.transport.slow_calls import CompletedCall, observe_completion

PER_MILLION = 1_000_000
EXPORT_SECONDS_MAX = 2.0
FLUSH_SECONDS_MAX = 0.5
"""Time limit for sending spans at shutdown, while a supervisor waits for the process."""
SERVER_FAULTS: frozenset[int] = frozenset(
    {
        Code.UNKNOWN,
        Code.DEADLINE_EXCEEDED,
        Code.UNIMPLEMENTED,
        Code.INTERNAL,
        Code.UNAVAILABLE,
        Code.DATA_LOSS,
    }
)
"""The gRPC status codes that mark a tracing span as failed. Other errors are the client's fault."""


class Tracing:
    """Wraps RPC methods to create an OpenTelemetry span for each sampled call."""

    def __init__(self, config: Config, log: Logger) -> None:
        try:
            from opentelemetry import trace
            from opentelemetry.context import Context
            from opentelemetry.exporter.otlp.proto.grpc.trace_exporter import OTLPSpanExporter
            from opentelemetry.sdk.resources import Resource
            from opentelemetry.sdk.trace import TracerProvider
            from opentelemetry.sdk.trace.export import BatchSpanProcessor
            from opentelemetry.sdk.trace.sampling import ParentBased, TraceIdRatioBased
            from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator
        except ImportError as error:
            raise FatalError(
                "--enable-distributed-tracing needs the OpenTelemetry packages "
                f"(pip install '.[tracing]'): {error}"
            ) from None
        _forward_warnings(log)
        fields = {"service.name": config.distributed_tracing_service_name}
        if config.distributed_tracing_instance_id:
            fields["service.instance.id"] = config.distributed_tracing_instance_id
        rate = min(max(config.distributed_tracing_sampling_rate, 0), PER_MILLION)
        self._provider = TracerProvider(
            sampler=ParentBased(TraceIdRatioBased(rate / PER_MILLION)),
            resource=Resource.create(fields),
            shutdown_on_exit=False,
        )
        exporter = OTLPSpanExporter(
            endpoint=config.distributed_tracing_address,
            insecure=True,
            timeout=EXPORT_SECONDS_MAX,
        )
        self._provider.add_span_processor(BatchSpanProcessor(exporter))
        self._tracer = self._provider.get_tracer("keydeck")
        self._extract = TraceContextTextMapPropagator().extract
        self._trace = trace
        self._root = Context()

    def wrap(self, methods: Iterable[Method]) -> None:
        for method in methods:
            if method.is_unary:
                method.handler = self._traced(method)

    def _traced(self, method: Method) -> Any:
        handler = method.handler
        name = method.path[1:]
        service, _, method_name = name.rpartition("/")

        def traced(call: Any, body: bytes) -> Any:
            if isinstance(call, UnaryCall):  # calls of the gateway have no traceparent
                span = self._start(name, call.metadata)
                if span.is_recording():
                    span.set_attributes(
                        {
                            "rpc.system": "grpc",
                            "rpc.service": service,
                            "rpc.method": method_name,
                            "network.peer.address": call.remote.address,
                            "rpc.request.size": len(body),
                        }
                    )
                    observe_completion(
                        call, call.context.loop.time(), lambda end: self._end(span, end)
                    )
            return handler(call, body)

        return traced

    def watch_created(self, stream: AnyStream, request: rpc_pb2.WatchCreateRequest) -> None:
        """Record an OpenTelemetry span for a client's request to create a watch."""
        span = self._start("etcdserverpb.Watch/Watch create", stream.metadata)
        if span.is_recording():
            span.set_attributes(
                {
                    "rpc.system": "grpc",
                    "rpc.service": "etcdserverpb.Watch",
                    "rpc.method": "Watch",
                    "watch.start_revision": request.start_revision,
                    "watch.is_range": bool(request.range_end),
                }
            )
        span.end()

    def _start(self, name: str, metadata: Mapping[str, Any]) -> Any:
        carrier = {
            key: str(metadata[key]) for key in ("traceparent", "tracestate") if key in metadata
        }
        return self._tracer.start_span(
            name,
            context=self._extract(carrier) if carrier else self._root,
            kind=self._trace.SpanKind.SERVER,
        )

    def _end(self, span: Any, call: CompletedCall) -> None:
        span.set_attribute("rpc.grpc.status_code", call.code)
        if call.response_parts:
            span.set_attribute("rpc.response.size", call.response_bytes)
        if call.code in SERVER_FAULTS:
            span.set_status(self._trace.StatusCode.ERROR)
        span.end()

    def stop(self) -> None:
        """Send the remaining spans to the OpenTelemetry collector, with a short time limit."""
        thread = threading.Thread(target=self._provider.shutdown, name="tracing", daemon=True)
        thread.start()
        thread.join(FLUSH_SECONDS_MAX)


class _ForwardingHandler(logging.Handler):
    def __init__(self, log: Logger) -> None:
        super().__init__(logging.WARNING)
        self._log = log

    def emit(self, record: logging.LogRecord) -> None:
        self._log.warn("the tracing library reported a problem", error=record.getMessage())


def _forward_warnings(log: Logger) -> None:
    library = logging.getLogger("opentelemetry")
    library.handlers = [_ForwardingHandler(log)]
    library.propagate = False
