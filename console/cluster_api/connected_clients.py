"""Lists and disconnects the clients of a Keydeck cluster, and finds its most requested keys.

A member knows only its own clients, and the connection's endpoints may not lead to every member. So
each function takes the members of a health poll, and calls each where the poll has reached it. If
the poll has reached none, the connection's endpoints are called."""

from __future__ import annotations

from collections.abc import Sequence

from console.cluster_api.client_pool import USER_AGENT, clients
from console.cluster_api.errors import ClusterError, Unreachable, cluster_errors, domain_error
from console.models import Cluster
from kvserver.admin import clients_service
from kvserver.admin.clients_service import Combined
from kvserver.admin.health.facts import Member
from kvserver.admin.last_use import LastUses
from kvserver.client import CallFailed, Endpoint
from kvserver.errors import Code, UserEmpty
from kvserver.proto.clients_pb2 import BusyKey as BusyKey
from kvserver.proto.clients_pb2 import ConnectedClient

CALL_SECONDS = 5.0


def connected_clients(
    cluster: Cluster, members: Sequence[Member], address: str = ""
) -> Combined[ConnectedClient] | None:
    """List the clients connected to the cluster: the busiest first, and the consoles last. If
    `address` is given, return only that client and its watches. Returns None for an etcd cluster,
    which can't list its clients. Raises `ClusterError` if the call fails."""
    try:
        result = clients_service.list_clients(
            clients.of(cluster), CALL_SECONDS, address, _endpoints(members)
        )
    except CallFailed as error:
        if error.code is Code.UNIMPLEMENTED:
            return None
        if error.code is Code.NOT_FOUND:
            return Combined([], [])
        raise _error(cluster, error) from None
    result.items.sort(key=lambda client: client.agent.startswith(USER_AGENT))
    return result


def busy_keys(
    cluster: Cluster, members: Sequence[Member], seconds: int
) -> Combined[BusyKey] | None:
    """Count requests per key for `seconds`, and return the busiest keys first. Returns None for an
    etcd cluster, which can't count them. Raises `ClusterError` if the call fails."""
    try:
        return clients_service.busy_keys(
            clients.of(cluster), seconds, CALL_SECONDS, _endpoints(members)
        )
    except CallFailed as error:
        if error.code is Code.UNIMPLEMENTED:
            return None
        raise _error(cluster, error) from None


def last_uses(cluster: Cluster, members: Sequence[Member]) -> LastUses | None:
    """Read when each user last made a request. Returns None for an etcd cluster, which doesn't
    record that. Raises `ClusterError` if no member answers."""
    try:
        return clients_service.last_uses(clients.of(cluster), CALL_SECONDS, _endpoints(members))
    except CallFailed as error:
        if error.code is Code.UNIMPLEMENTED:
            return None
        raise _error(cluster, error) from None


def missing_members(members: Sequence[Member], unanswered: Sequence[Endpoint]) -> list[str]:
    """Return the names of the members that a result omits, because the poll didn't reach them, or
    because their endpoint is in `unanswered`."""
    if not (called := _endpoints(members)):
        return list(map(str, unanswered))
    answered = {str(endpoint) for endpoint in called if endpoint not in unanswered}
    return [
        member.label
        for member in members
        if member.is_started and member.reached_at not in answered
    ]


def _endpoints(members: Sequence[Member]) -> list[Endpoint]:
    return [Endpoint.parse(member.reached_at) for member in members if member.reached_at]


def _error(cluster: Cluster, error: CallFailed) -> ClusterError:
    """Convert a failed call to a `ClusterError`.

    Without a quorum, signing in times out and the call is sent without a token. The server then
    reports a missing user. That is misleading, so the missing quorum is reported instead."""
    if error.message == UserEmpty.message and cluster.user_name:
        return Unreachable("UNAVAILABLE", "authentication needs a quorum", error.endpoint)
    return domain_error(error)


def disconnect(cluster: Cluster, members: Sequence[Member], address: str) -> None:
    """Close a client's connection. Raises `ClusterError` if the call fails."""
    with cluster_errors():
        clients_service.disconnect(clients.of(cluster), CALL_SECONDS, address, _endpoints(members))


def cancel_watch(
    cluster: Cluster, members: Sequence[Member], address: str, stream_id: int, watch_id: int
) -> None:
    """Cancel one watch of a client. Raises `ClusterError` if the call fails."""
    with cluster_errors():
        client = clients.of(cluster)
        clients_service.cancel_watch(
            client, CALL_SECONDS, address, stream_id, watch_id, _endpoints(members)
        )
