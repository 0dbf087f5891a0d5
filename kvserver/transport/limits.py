"""The size, count and time limits of the gRPC and HTTP server.

The server's setup code fills in the values that flags can change (spec/wire-api.md §3.2-§3.3).
"""

from __future__ import annotations

from dataclasses import dataclass

from kvserver.transport.memory_share import UNLIMITED_BYTES


@dataclass(frozen=True, slots=True)
class TransportLimits:
    # Receiving
    stream_window_bytes: int = 1024 * 1024
    """How much a peer may send on a streaming call or HTTP request before the server reads it."""
    connection_window_bytes: int = 16 * 1024 * 1024
    window_update_seconds: float = 1.0
    """While a request is arriving, the server sends a WINDOW_UPDATE for the connection at about
    this interval. That shows a slow client that the server is alive."""
    concurrent_streams_max: int = 65_536
    header_list_bytes_max: int = 1024 * 1024 + 4096
    """Maximum decoded size of a request's headers, in HTTP/2 and HTTP/1.1."""
    header_block_bytes_max: int = 2 * 1024 * 1024
    """Maximum encoded size of a header block. A longer one ends the connection."""
    header_fields_max: int = 4096
    """Maximum number of headers per request, so that checking them doesn't block the loop."""
    target_bytes_max: int = 32 * 1024
    """Maximum length of a request's path and query string."""

    # Sending
    stream_high_water_bytes: int = 256 * 1024
    """When a stream has this many bytes of queued output, its handler must stop sending until the
    queue has shrunk to a quarter of this size. The limit is lower during a memory shortage."""
    flush_bytes: int = 256 * 1024
    """When this much output is pending, it is written to the socket before more input is parsed."""
    socket_high_water_bytes: int = 1024 * 1024
    """When a socket's write buffer exceeds this size, further output waits in the streams'
    queues."""
    sending_threads: int = 2
    """The number of threads that write large responses to sockets. 0 disables them."""
    thread_bytes_min: int = 512 * 1024
    """Output of at least this size may be written by a thread instead of the event loop."""
    thread_bytes_max: int = 2 * 1024 * 1024
    """The maximum number of bytes that a background thread writes to a socket in one job."""

    # All connections together (memory_budget.py)
    memory_budget_bytes: int = UNLIMITED_BYTES
    """The memory that large requests and responses may use. While it is used up, further large
    requests and responses wait."""
    memory_ceiling_bytes: int = 256 * 1024 * 1024
    """The limit on the total memory of all connections. If it is exceeded, the server closes
    connections."""
    memory_advice: str = ""
    """The advice for the administrator that is added to warnings about a memory shortage."""
    shortage_seconds: float = 3.0
    """How long calls wait for memory before that is reported. Many clients give up after 5 s."""
    stall_seconds: float = 15.0
    """A client that reads or sends almost nothing for this long is disconnected, if calls are
    waiting for the memory that it holds."""
    connections_max: int = 2**31 - 1
    """Maximum connections on all listeners of a server. Above the limit, the server closes a
    connection that hasn't sent a request yet, which may be the new connection."""
    accepts_per_iteration: int = 1
    """How many connections a TCP listener accepts, and how many TLS handshakes it begins, in one
    event loop iteration. A listener needs this many file descriptors, because uvloop accepts only
    one connection per descriptor in each iteration."""

    # Time
    preface_seconds: float = 10.0
    """How long a new connection may take to send the first bytes, which show its protocol."""
    linger_seconds: float = 5.0
    """How long a closed HTTP/2 connection may take to send its last output."""
    handshake_seconds: float = 10.0
    handshakes_max: int = 4096
    """The maximum number of concurrent TLS handshakes per listener. At the limit, an older
    handshake is aborted to make room for a new one."""
    ping_interval_seconds_min: float = 5.0
    ping_without_stream: bool = False
    keepalive_seconds: float = 7200.0
    keepalive_timeout_seconds: float = 20.0

    # HTTP/2 frames without request data, such as PING (control_frame_limiter.py)
    control_frames_burst: int = 2000
    control_frames_per_second: float = 200.0

    # HTTP/1.1, and plain HTTP over HTTP/2
    http_body_bytes_max: int = 64 * 1024 * 1024
    http_stream_parse_bytes: int = 1024
    """How much of a streamed, chunked body is parsed at once. Tiny chunks make parsing slow, so a
    larger value is only for trusted senders."""
    http_idle_seconds: float = 300.0
    http_pipelined_max: int = 16
    http_half_closed_seconds: float = 2.0
    """How long an HTTP response may take after the client has half-closed the connection."""

    def __post_init__(self) -> None:
        assert 65_535 <= self.connection_window_bytes < 2**31
        assert 0 < self.stream_window_bytes <= self.connection_window_bytes
        assert self.header_list_bytes_max <= self.header_block_bytes_max
        assert 0 < self.concurrent_streams_max < 2**32
        assert self.control_frames_burst > 0
