"""A server for gRPC over HTTP/2, HTTP/1.1 and WebSockets on one port.

It knows nothing of etcd and imports no other package of the server. Start with `connection.py` for
input, `output.py` for output, `call.py` and `stream.py` for the interface of handlers, and
`accept.py` for the choice of the protocol.
"""

from kvserver.transport.counters import Counters, MethodCounters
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
    "Counters",
    "HttpError",
    "HttpRequest",
    "HttpResponse",
    "Method",
    "MethodCounters",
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
