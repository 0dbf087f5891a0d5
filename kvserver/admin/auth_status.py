"""Reads a cluster's authentication status without crashing etcd 3.4 members.

etcd sends AuthStatus through Raft, and a 3.4 member panics on that entry. So during an upgrade from
3.4, the request mustn't be sent even to the members that already run 3.5."""

from __future__ import annotations

from kvserver.client import CallFailed, Client
from kvserver.errors import Code
from kvserver.proto import rpc_pb2


def auth_status(client: Client) -> rpc_pb2.AuthStatusResponse:
    """Return the cluster's authentication status. Raises `CallFailed`, with the code UNIMPLEMENTED
    if any member may run etcd 3.4."""
    version = client.status().version
    if version.startswith("3.4.") or (version.startswith("3.5.") and _is_cluster_below_3_5(client)):
        raise CallFailed(
            Code.UNIMPLEMENTED,
            "AuthStatus needs etcd 3.5 or later on all members",
            "",
            was_sent=False,
        )
    return client.auth_status()


def _is_cluster_below_3_5(client: Client) -> bool:
    """Whether the cluster's version is below 3.5. No gRPC call returns that version, so this asks
    the cluster to validate a downgrade to 3.4, which changes nothing (spec/maintenance.md W2).
    If the cluster rejects that downgrade, it counts as below 3.5."""
    request = rpc_pb2.DowngradeRequest(action=rpc_pb2.DowngradeRequest.VALIDATE, version="3.4")
    try:
        client.read(lambda stubs: stubs.maintenance.Downgrade, request)
    except CallFailed as error:
        if error.code not in (Code.INVALID_ARGUMENT, Code.FAILED_PRECONDITION):
            raise
        return True
    return False
