"""The limits of the transport. Their consistency is checked at creation.

The server's setup code fills in the values that flags can change (spec/wire-api.md §3.2-§3.3).
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class TransportLimits:
    # Receiving
    stream_window_bytes: int = 1024 * 1024
    """How much a peer may send on one stream before the server reads it."""
    connection_window_bytes: int = 16 * 1024 * 1024
    received_bytes_max: int = 64 * 1024 * 1024
    """Maximum unread request bytes per connection. Further streams are refused."""
    concurrent_streams_max: int = 65_536
    header_list_bytes_max: int = 1024 * 1024 + 4096
    """Maximum decoded size of a request's headers, in HTTP/2 and HTTP/1.1."""
    header_block_bytes_max: int = 2 * 1024 * 1024
    """Maximum encoded size of a header block. A longer one ends the connection."""
    header_fields_max: int = 4096
    """Maximum number of headers per request, so that checking them doesn't block the loop."""
    target_bytes_max: int = 32 * 1024
    """Maximum length of a request's path and query string."""
    uncounted_head_bytes: int = 16 * 1024
    """Header bytes that each request may use freely. The excess, summed over a connection's open
    streams, is limited to `received_bytes_max`."""

    # Sending
    stream_high_water_bytes: int = 256 * 1024
    """Queued bytes at which `StreamingCall.writable` turns false."""
    stream_low_water_bytes: int = 64 * 1024
    unsent_bytes_max: int = 64 * 1024 * 1024
    """Maximum output per connection that waits for flow control. Then new streams are refused."""
    flush_bytes: int = 256 * 1024
    """Output size at which the socket is written before more input is parsed."""
    socket_high_water_bytes: int = 1024 * 1024
    """Unsent output above which reading from the connection pauses."""
    sending_threads: int = 2
    """Threads that send large output; 0 sends everything on the event loop."""
    thread_bytes_min: int = 512 * 1024
    """Minimum output size for a sending thread. Less isn't worth waking it."""
    thread_bytes_max: int = 2 * 1024 * 1024
    """Maximum output that a thread sends at a time, while the connection's other output waits."""

    connections_max: int = 2**31 - 1
    """Maximum connections on all listeners of a server. At the limit, a new connection replaces one
    that hasn't sent a request yet, if there is one."""

    # Time
    preface_seconds: float = 10.0
    handshake_seconds: float = 10.0
    handshakes_max: int = 4096
    """Maximum concurrent TLS handshakes per listener (50 kB each); then older ones are evicted."""
    ping_interval_seconds_min: float = 5.0
    ping_without_stream: bool = False
    keepalive_seconds: float = 7200.0
    keepalive_timeout_seconds: float = 20.0

    # Control frames, which cause work but advance no request
    control_frames_burst: int = 2000
    control_frames_per_second: float = 200.0

    # HTTP/1.1, and plain HTTP over HTTP/2
    http_body_bytes_max: int = 64 * 1024 * 1024
    http_idle_seconds: float = 300.0
    http_pipelined_max: int = 16
    http_half_closed_seconds: float = 2.0
    """Time limit for a response after the client has half-closed, as it may have disconnected."""

    def __post_init__(self) -> None:
        assert 65_535 <= self.connection_window_bytes < 2**31
        assert 0 < self.stream_window_bytes <= self.connection_window_bytes
        assert self.connection_window_bytes <= self.received_bytes_max
        assert self.header_list_bytes_max <= self.header_block_bytes_max
        assert 0 <= self.stream_low_water_bytes < self.stream_high_water_bytes
        assert 0 < self.concurrent_streams_max < 2**32
        assert self.control_frames_burst > 0
