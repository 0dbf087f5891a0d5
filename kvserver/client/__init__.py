"""A thin synchronous client of the etcd v3 gRPC API, for Keydeck or etcd.

It adds to the generated stubs: several endpoints with failover, TLS, an auth token that is renewed
when it is rejected, and one rule about retries: **a read may be tried on every endpoint, a
write is sent at most once**. If it is unknown whether a write was executed, the error says so
(`CallFailed.is_outcome_unknown`) and the write is not repeated.

`Replay` reads the history of a range up to a revision; `ResumableWatch` continues after broken
streams. The client caches nothing and keeps no leases alive. It is thread-safe: share one `Client`
per cluster.
"""

from kvserver.client.client import Client, EndpointResult
from kvserver.client.config import ClientConfig, Endpoint
from kvserver.client.download import Download
from kvserver.client.errors import CallFailed
from kvserver.client.replay import Replay
from kvserver.client.resumable_watch import Events, Gap, Progress, ResumableWatch, Resuming

__all__ = [
    "CallFailed",
    "Client",
    "ClientConfig",
    "Download",
    "Endpoint",
    "EndpointResult",
    "Events",
    "Gap",
    "Progress",
    "Replay",
    "ResumableWatch",
    "Resuming",
]
