"""A client of the etcd v3 API, for Keydeck and for etcd 3.4 or later; see docs/guides/python.md.

`Client` blocks, and `AsyncClient` has the same methods for asyncio. Both fail over between members,
renew their auth token and resume watches. **A read may be tried on every endpoint; a write is sent
at most once**, and raises `OutcomeUnknown` if its response is lost.

The names in `__all__` are the public interface. The modules may change in any release.
"""

from kvserver.client.client import AsyncClient, Client
from kvserver.client.concurrency import AsyncElection, AsyncLease, AsyncLock, Election, Lease, Lock
from kvserver.client.config import ClientConfig as ClientConfig  # for Keydeck's programs
from kvserver.client.config import Endpoint as Endpoint
from kvserver.client.config import Options
from kvserver.client.errors import (
    CallFailed,
    ClientError,
    Compacted,
    Denied,
    LockLost,
    OutcomeUnknown,
    Rewound,
    TlsFailed,
    Unavailable,
)
from kvserver.client.txn import Compare, Delete, Get, Put
from kvserver.client.watch import AsyncWatch, Watch
from kvserver.errors import Code
from kvserver.proto.kv_pb2 import Event, KeyValue

__all__ = [
    "AsyncClient",
    "AsyncElection",
    "AsyncLease",
    "AsyncLock",
    "AsyncWatch",
    "CallFailed",
    "Client",
    "ClientError",
    "Code",
    "Compacted",
    "Compare",
    "Delete",
    "Denied",
    "Election",
    "Event",
    "Get",
    "KeyValue",
    "Lease",
    "Lock",
    "LockLost",
    "Options",
    "OutcomeUnknown",
    "Put",
    "Rewound",
    "TlsFailed",
    "Unavailable",
    "Watch",
]
