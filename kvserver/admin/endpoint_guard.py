"""Keeps a client away from endpoints that belong to another cluster.

An endpoint can change clusters when its machine restarts with an empty disk and creates a new
cluster, or when the machine is reused. So the guard asks each endpoint for its cluster ID. An
endpoint is "confirmed" if it reports the expected ID, and "foreign" if it reports another ID.

The check needs no quorum, and sends no password or token. It protects against accidents only,
because a server can report any ID."""

from __future__ import annotations

import math
import threading
from collections import Counter
from concurrent.futures import FIRST_COMPLETED, Future, wait
from contextlib import suppress
from functools import partial

import grpc

from kvserver.client import CallFailed, Client, Endpoint
from kvserver.client.errors import FAILOVER_CODES, code_of
from kvserver.client.stubs import FirstResponse, MethodSelector
from kvserver.client.waiting import in_thread, monotonic
from kvserver.proto import rpc_pb2

FRESH_SECONDS = 1.0
"""How long the result of a check is reused. Reusing it is safe, because replacing a server takes
longer than this."""
OTHERS_SECONDS = 0.3
"""How long a check waits for the other endpoints after the first endpoint is confirmed."""
ADOPTION_SECONDS = 2.0
"""Replaces OTHERS_SECONDS while the guard has no cluster ID and must adopt the most common ID."""
NOWHERE = Endpoint.of_flag("unix:///dev/null", prefers_tls=False)
"""A placeholder for a client without a usable endpoint. Connecting to it fails."""
ONLY_FOREIGN = "another cluster responds at its endpoints, for example after a restore"
"""What to report instead of a failed connection to NOWHERE."""


class EndpointGuard:
    """Limits a client to the endpoints that report `cluster_id`. Thread-safe.

    If no endpoint reports that ID, the client keeps the endpoints that haven't responded, so that
    calls fail with their real cause. If `cluster_id` is 0, the guard adopts the most common ID from
    the first check that gets a response."""

    def __init__(self, client: Client, cluster_id: int = 0) -> None:
        self.cluster_id = cluster_id
        self.configured = client.config.endpoints
        self.foreign: frozenset[Endpoint] = frozenset()
        """The endpoints whose last response came from another cluster."""
        self.is_confirmed = False
        """Whether an endpoint reported `cluster_id` in the last check."""
        self._transport = client.transport
        self._lock = threading.Lock()
        self._checked_at = -math.inf
        self._requests: dict[Endpoint, Future[int]] = {}
        self._ids: dict[Endpoint, int] = {}

    def check(self, seconds: float) -> None:
        """Ask the endpoints for their cluster's ID, unless that has just been done, and update the
        client's endpoints. Waits for at most `seconds` for the first confirmation."""
        with self._lock:
            if monotonic() - self._checked_at < FRESH_SECONDS:
                return
            ids = self._request_cluster_ids(seconds)
            if ids and not self.cluster_id:
                [(self.cluster_id, _)] = Counter(ids.values()).most_common(1)
            self._ids |= ids
            self.foreign = frozenset(
                endpoint for endpoint, id_ in [*self._ids.items()] if id_ != self.cluster_id
            )
            confirmed = [
                endpoint for endpoint in self.configured if ids.get(endpoint) == self.cluster_id
            ]
            usable = confirmed or [
                endpoint for endpoint in self.configured if endpoint not in self.foreign
            ]
            self._transport.use_endpoints(tuple(usable or [NOWHERE]))
            self.is_confirmed = bool(confirmed)
            self._checked_at = monotonic()

    def _request_cluster_ids(self, seconds: float) -> dict[Endpoint, int]:
        """Ask all endpoints for their cluster ID, and return the IDs that arrive in time.

        After the first endpoint is confirmed, wait up to `OTHERS_SECONDS` for the others, but not
        for slow endpoints. An endpoint is slow if the client isn't using it, and the previous
        request to it hasn't returned an ID."""
        deadline = monotonic() + seconds
        unused = self._requests.keys() - self._transport.config.endpoints
        slow = {endpoint for endpoint in unused if not _has_id(self._requests[endpoint])}
        for endpoint in self.configured:
            if endpoint not in self._requests or self._requests[endpoint].done():
                self._requests[endpoint] = in_thread(partial(self._identify, endpoint, seconds))
        requests = self._requests.values()
        while monotonic() < deadline:
            pending = [request for request in requests if not request.done()]
            if not pending:
                break
            ids = {request.result() for request in requests if request not in pending} - {0}
            if self.cluster_id in ids or (ids and not self.cluster_id):
                awaited = [
                    request for endpoint, request in self._requests.items() if endpoint not in slow
                ]
                wait(awaited, OTHERS_SECONDS if self.cluster_id else min(seconds, ADOPTION_SECONDS))
                break
            wait(pending, deadline - monotonic(), FIRST_COMPLETED)
        return {
            endpoint: request.result()
            for endpoint, request in self._requests.items()
            if _has_id(request)
        }

    def _identify(self, endpoint: Endpoint, seconds: float) -> int:
        """Return the ID of the endpoint's cluster; 0 if it is unknown."""

        def ask(select_method: MethodSelector, request: object) -> int:
            call = self._transport.start_call(
                endpoint, select_method, request, seconds, is_probe=True
            )
            return int(call.result().header.cluster_id)

        with suppress(grpc.RpcError, grpc.FutureCancelledError, CallFailed):
            try:
                return ask(lambda stubs: stubs.maintenance.Status, rpc_pb2.StatusRequest())
            except grpc.RpcError as error:
                if "Connection refused" in (error.details() or ""):
                    self._ids.pop(endpoint, None)  # that server is gone, not just slow
                if code_of(error) in FAILOVER_CODES:
                    return 0
            # Status was rejected because it needs a user. Watch an empty range instead: the server
            # rejects that too, but in a response whose header has the cluster ID.
            request = rpc_pb2.WatchRequest(create_request={"key": b"b", "range_end": b"a"})
            return ask(lambda stubs: FirstResponse(stubs.watch.Watch), request)
        return 0


def _has_id(request: Future[int]) -> bool:
    """Whether the request has ended and returned a cluster ID."""
    return request.done() and request.result() != 0
