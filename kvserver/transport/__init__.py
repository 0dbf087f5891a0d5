"""A server for gRPC over HTTP/2, HTTP/1.1 and WebSockets on one port.

It knows nothing of etcd. `acceptor.py` chooses the protocol of a connection; `http2/connection.py`
and `http1/connection.py` serve it. Handlers get a `UnaryCall`, a `StreamingCall` or an
`HttpRequest`.

`admission.py` limits the connections, and `memory_budget.py` their memory. A handler that builds a
large response reserves it in the accounts of `call.remote`. A new buffer must be added to its
connection's `measure`. `tls.py` replaces the event loop's TLS layer, whose buffers have no bound.
"""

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
