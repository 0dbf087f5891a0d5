"""Watches and responses that the gRPC proxy shares can't be used after a permission is revoked."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import grpc
import pytest

from kvserver.proto import auth_pb2
from kvserver.proto import rpc_pb2 as rpc
from kvserver.proto.rpc_pb2_grpc import AuthStub, KVStub, LeaseStub, WatchStub
from tests.support.proxies import running_proxy
from tests.support.servers import keydeck_server, running

pytestmark = pytest.mark.processes

SECONDS_MAX = 30.0
KEY = b"secret"
Metadata = tuple[tuple[str, str], ...]


def watch(channel: grpc.Channel, start: int, token: Metadata) -> Iterator[rpc.WatchResponse]:
    request = rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=KEY, start_revision=start))
    responses: Iterator[rpc.WatchResponse]
    responses = WatchStub(channel).Watch(iter([request]), SECONDS_MAX, token)
    return responses


def add_users(auth: AuthStub) -> None:
    for name in ("root", "app"):
        auth.UserAdd(rpc.AuthUserAddRequest(name=name, password="p"))
        auth.RoleAdd(rpc.AuthRoleAddRequest(name=name))
        auth.UserGrantRole(rpc.AuthUserGrantRoleRequest(user=name, role=name))
    permission = auth_pb2.Permission(permType=auth_pb2.Permission.READWRITE, key=KEY)
    auth.RoleGrantPermission(rpc.AuthRoleGrantPermissionRequest(name="app", perm=permission))


def test_proxy_rejects_watches_reads_and_renewals_after_permission_is_revoked(
    tmp_path: Path,
) -> None:
    with (
        running(keydeck_server(tmp_path / "data", flags=["--bcrypt-cost=4"])) as member,
        member.channel() as direct,
        running_proxy("grpc-proxy", [member.endpoint]) as proxy,
    ):
        kv, leases, auth = KVStub(proxy.channel), LeaseStub(proxy.channel), AuthStub(proxy.channel)
        lease = leases.LeaseGrant(rpc.LeaseGrantRequest(TTL=600)).ID
        revision = kv.Put(rpc.PutRequest(key=KEY, lease=lease)).header.revision
        read = rpc.RangeRequest(key=KEY, serializable=True)
        renewal = [rpc.LeaseKeepAliveRequest(ID=lease)]
        add_users(auth)
        kv.Range(read)
        auth.AuthEnable(rpc.AuthEnableRequest())
        with pytest.raises(grpc.RpcError, match="user name is empty"):
            kv.Range(read)

        root, app = (
            (("token", auth.Authenticate(rpc.AuthenticateRequest(name=name, password="p")).token),)
            for name in ("root", "app")
        )
        live = watch(proxy.channel, 0, app)
        assert not next(live).canceled
        assert kv.Range(read, metadata=app).count == 1
        assert next(leases.LeaseKeepAlive(iter(renewal), metadata=app)).TTL == 600
        AuthStub(direct).UserDelete(rpc.AuthUserDeleteRequest(name="app"), metadata=root)

        with pytest.raises(grpc.RpcError, match="invalid auth token"):
            next(leases.LeaseKeepAlive(iter(renewal), metadata=app))
        with pytest.raises(grpc.RpcError, match="invalid auth token"):
            kv.Range(read, metadata=app)
        for start in (0, revision, revision + 1, revision + 100):
            assert "invalid auth token" in next(watch(proxy.channel, start, app)).cancel_reason
        assert next(watch(proxy.channel, revision + 100, root)).header.revision == revision
