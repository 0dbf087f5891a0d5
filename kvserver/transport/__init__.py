"""A server for gRPC over HTTP/2, HTTP/1.1 and WebSockets on one port.

It knows nothing of etcd. `acceptor.py` chooses the protocol of a connection; `http2/connection.py`
and `http1/connection.py` serve it. Handlers get a `UnaryCall`, a `StreamingCall` or an
`HttpRequest`.
"""

from kvserver.transport.errors import RpcError
from kvserver.transport.grpc.method import Method
from kvserver.transport.http2.streaming_call import StreamingCall
from kvserver.transport.http2.unary_call import UnaryCall
from kvserver.transport.http_message import HttpError, HttpRequest, HttpResponse
from kvserver.transport.limits import TransportLimits
from kvserver.transport.remote import Remote, host_and_port
from kvserver.transport.server import ALPN_PROTOCOLS, Server
from kvserver.transport.sockets import address_to_listen_at
from kvserver.transport.tls import TlsRefused, TlsSource

__all__ = [
    "ALPN_PROTOCOLS",
    "HttpError",
    "HttpRequest",
    "HttpResponse",
    "Method",
    "Remote",
    "RpcError",
    "Server",
    "StreamingCall",
    "TlsRefused",
    "TlsSource",
    "TransportLimits",
    "UnaryCall",
    "address_to_listen_at",
    "host_and_port",
]
