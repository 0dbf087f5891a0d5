"""A server for gRPC over HTTP/2, HTTP/1.1 and WebSockets on one port, independent of etcd's API.

Keydeck has its own HTTP/2 because `grpc.aio` costs about 125 µs per call and this package 2.5 µs,
and because the same port must also serve HTTP/1.1. The clients use grpcio.

- `acceptor.py` detects the protocol of a new connection.
- `http2/connection.py` and `http1/connection.py` serve the connection. They pass a `UnaryCall`, a
  `StreamingCall` or an `HttpRequest` to a handler.
- `admission.py` limits the number of connections, and `memory_budget.py` limits their memory.
- `tls.py` replaces the event loop's TLS layer, whose buffers have no size limit.

Two rules keep the memory limited:

- Before a handler builds a large response, it must reserve the memory, for example with
  `call.remote.responses.reserve`.
- If you add a buffer to a connection, include its size in the connection's `measure` method."""

from kvserver.transport.errors import RpcError
from kvserver.transport.grpc.method import Method
from kvserver.transport.http2.streaming_call import StreamingCall
from kvserver.transport.http2.unary_call import UnaryCall
from kvserver.transport.http_message import HttpRequest, HttpResponse
from kvserver.transport.server import Server

__all__ = [
    "HttpRequest",
    "HttpResponse",
    "Method",
    "RpcError",
    "Server",
    "StreamingCall",
    "UnaryCall",
]
