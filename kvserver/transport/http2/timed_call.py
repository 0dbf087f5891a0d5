"""A unary call that reports the time from its headers to its response to its method."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from kvserver.transport.grpc.method import Method
from kvserver.transport.http2.request_head import RequestHead
from kvserver.transport.http2.unary_call import UnaryCall

if TYPE_CHECKING:
    from kvserver.transport.http2.stream_manager import StreamManager


class TimedCall(UnaryCall):
    def __init__(
        self, connection: StreamManager, stream_id: int, head: RequestHead, method: Method
    ) -> None:
        super().__init__(connection, stream_id, head, method)
        self._started = connection.endpoint.loop.time()

    def reply(self, body: bytes, more: Sequence[bytes] = ()) -> None:
        if not self.done:
            super().reply(body, more)
            self._tell()

    def _settle(self, code: int) -> None:
        super()._settle(code)
        self._tell()

    def _tell(self) -> None:
        on_handled = self.method.on_handled
        if on_handled is not None:
            on_handled(self.connection.endpoint.loop.time() - self._started)
