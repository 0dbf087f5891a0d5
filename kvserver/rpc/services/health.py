"""The standard gRPC health service, grpc.health.v1.Health (spec/wire-api.md §1.1).

It accepts only the empty service name, which stands for the whole server. The status is SERVING,
but can be configured to be NOT_SERVING during a defragmentation."""

from __future__ import annotations

import asyncio

from google.protobuf.message import DecodeError

from kvserver.errors import Code
from kvserver.proto import health_pb2
from kvserver.transport import Method, RpcError, StreamingCall, UnaryCall

_REQUEST_BYTES_MAX = 64 * 1024
_Status = health_pb2.HealthCheckResponse


def _response(status: int) -> bytes:
    return _Status(status=status).SerializeToString()  # type: ignore[arg-type]


_SERVING = _response(_Status.SERVING)
_NOT_SERVING = _response(_Status.NOT_SERVING)
_SERVICE_UNKNOWN = _response(_Status.SERVICE_UNKNOWN)


def _service_of(body: bytes) -> str:
    try:
        return health_pb2.HealthCheckRequest.FromString(body).service
    except DecodeError as error:
        raise RpcError(Code.INTERNAL, "grpc: the request is not a HealthCheckRequest") from error


class HealthService:
    def __init__(self) -> None:
        self._serving = True
        self._changed = asyncio.Event()

    def set_serving(self, serving: bool) -> None:
        if serving != self._serving:
            self._serving = serving
            # Current waiters have the old event; later waiters get the new event.
            self._changed.set()
            self._changed = asyncio.Event()

    def check(self, call: UnaryCall, body: bytes) -> bytes:
        """Return the health status. Raises `RpcError` unless the service name is empty."""
        if _service_of(body):
            raise RpcError(Code.NOT_FOUND, "unknown service")
        return self._answer()

    async def watch(self, stream: StreamingCall) -> None:
        """Send the health status now and after each change, until the client disconnects. Raises
        `RpcError` if the request is missing or invalid."""
        async for body in stream:
            is_known = not _service_of(body)
            break
        else:
            raise RpcError(Code.INTERNAL, "grpc: the stream ended without a HealthCheckRequest")
        if not is_known:
            stream.send(_SERVICE_UNKNOWN)
            await asyncio.Event().wait()  # never returns; the stream stays open
        while True:
            changed = self._changed
            stream.send(self._answer())
            await changed.wait()

    def methods(self) -> list[Method]:
        return [
            Method("/grpc.health.v1.Health/Check", "unary", self.check, _REQUEST_BYTES_MAX),
            Method("/grpc.health.v1.Health/Watch", "stream", self.watch, _REQUEST_BYTES_MAX),
        ]

    def _answer(self) -> bytes:
        return _SERVING if self._serving else _NOT_SERVING
