"""The Clients service lists connections, and ends connections and watches on request."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import grpc.aio
import pytest

from kvserver.proto import clients_pb2, rpc_pb2
from kvserver.rpc.diagnostics.busy_keys import KEY_BYTES_MAX, KEYS_MAX, BusyKeys, KeyUse
from kvserver.transport import Method
from tests.rpc.member import slow_disk
from tests.support import grpc_stubs
from tests.support.members.in_process import running

pytestmark = pytest.mark.integration


async def watched(member: Any, key: bytes) -> Any:
    """Open a watch on a second connection with a distinct user agent."""
    options = [("grpc.primary_user_agent", "backup-job/2"), ("grpc.use_local_subchannel_pool", 1)]
    channel = grpc.aio.insecure_channel(member.address, options=options)
    await grpc_stubs.KVStub(channel).Put(rpc_pb2.PutRequest(key=b"k", value=b"v"))
    watch = grpc_stubs.WatchStub(channel).Watch()
    create = rpc_pb2.WatchCreateRequest(key=key, watch_id=7)
    await watch.write(rpc_pb2.WatchRequest(create_request=create))
    assert (await watch.read()).created
    return channel, watch


async def other_client(stub: Any) -> clients_pb2.ConnectedClient:
    listed = await stub.List(clients_pb2.ClientsRequest())
    [found] = [item for item in listed.clients if item.agent.startswith("backup-job/2")]
    return found


async def test_clients_are_listed_with_their_load_and_watches(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        stub = grpc_stubs.ClientsStub(member.channel)
        channel, _ = await watched(member, b"/jobs")
        found = await other_client(stub)
        assert (found.requests, found.open_calls, found.watch_count) == (1, 1, 1)
        assert found.bytes_received > 0
        assert found.bytes_sent > 0
        assert not found.watches
        listed = await stub.List(clients_pb2.ClientsRequest(address=found.address))
        [watch] = listed.clients[0].watches
        assert (watch.watch_id, watch.key, watch.range_end) == (7, b"/jobs", b"")
        await channel.close()


async def test_connection_keeps_its_user_after_the_token_has_expired(tmp_path: Path) -> None:
    async with running(tmp_path, bcrypt_cost=4) as member:
        auth = grpc_stubs.AuthStub(member.channel)
        await auth.UserAdd(rpc_pb2.AuthUserAddRequest(name="root", password="secret"))
        await auth.UserAdd(rpc_pb2.AuthUserAddRequest(name="proxy", password="secret"))
        for name in ("root", "proxy"):
            await auth.UserGrantRole(rpc_pb2.AuthUserGrantRoleRequest(user=name, role="root"))
        await auth.AuthEnable(rpc_pb2.AuthEnableRequest())

        async def sign_in(name: str) -> list[tuple[str, str]]:
            request = rpc_pb2.AuthenticateRequest(name=name, password="secret")
            return [("token", (await auth.Authenticate(request)).token)]

        options = [("grpc.use_local_subchannel_pool", 1)]
        async with grpc.aio.insecure_channel(member.address, options=options) as channel:
            watch = grpc_stubs.WatchStub(channel).Watch(metadata=await sign_in("proxy"))
            await watch.write(rpc_pb2.WatchRequest(create_request={"key": b"k"}))
            await watch.read()
            member.server._core.state.auth.tokens.clear()
            stub = grpc_stubs.ClientsStub(member.channel)
            listed = await stub.List(clients_pb2.ClientsRequest(), metadata=await sign_in("root"))
            users = {client.watch_count: client.user for client in listed.clients}
            assert users == {0: "root", 1: "proxy"}


async def test_cancelling_a_watch_keeps_its_connection_open(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        stub = grpc_stubs.ClientsStub(member.channel)
        channel, watch = await watched(member, b"/jobs")
        address = (await other_client(stub)).address
        listed = await stub.List(clients_pb2.ClientsRequest(address=address))
        stream_id = listed.clients[0].watches[0].stream_id
        request = clients_pb2.CancelWatchRequest(address=address, stream_id=stream_id, watch_id=7)
        await stub.CancelWatch(request)
        answer = await watch.read()
        assert (answer.watch_id, answer.canceled) == (7, True)
        assert (await other_client(stub)).watch_count == 0
        with pytest.raises(grpc.aio.AioRpcError, match="there is no such watch"):
            await stub.CancelWatch(request)
        await channel.close()


async def test_disconnected_client_loses_its_streams_and_can_reconnect(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        stub = grpc_stubs.ClientsStub(member.channel)
        channel, watch = await watched(member, b"/jobs")
        address = (await other_client(stub)).address
        await stub.Disconnect(clients_pb2.DisconnectRequest(address=address))
        with pytest.raises(grpc.aio.AioRpcError):
            await watch.read()
        request = rpc_pb2.RangeRequest(key=b"k")
        found = await grpc_stubs.KVStub(channel).Range(request, wait_for_ready=True)
        assert found.count == 1
        assert (await other_client(stub)).address != address
        assert (
            member.log.find("disconnecting a client at an administrator's request")[0]["remote"]
            == address
        )
        await channel.close()


@pytest.mark.parametrize("address", ["", "127.0.0.1:1"])
async def test_disconnecting_an_unknown_address_fails(tmp_path: Path, address: str) -> None:
    async with running(tmp_path) as member:
        stub = grpc_stubs.ClientsStub(member.channel)
        with pytest.raises(grpc.aio.AioRpcError) as raised:
            await stub.Disconnect(clients_pb2.DisconnectRequest(address=address))
        assert raised.value.code() is grpc.StatusCode.NOT_FOUND


async def test_client_cannot_disconnect_itself(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        stub = grpc_stubs.ClientsStub(member.channel)
        [caller] = (await stub.List(clients_pb2.ClientsRequest())).clients
        with pytest.raises(grpc.aio.AioRpcError, match="this is your own connection"):
            await stub.Disconnect(clients_pb2.DisconnectRequest(address=caller.address))


async def test_slow_rpc_calls_appear_in_the_slow_call_list(tmp_path: Path) -> None:
    async with running(tmp_path, warning_unary_request_duration=0.05) as member:
        with slow_disk():
            await member.kv.Put(rpc_pb2.PutRequest(key=b"slow", value=b"sesame"))
        stub = grpc_stubs.ClientsStub(member.channel)
        [slow] = (await stub.List(clients_pb2.ClientsRequest())).slow_calls
        assert slow.method == "/etcdserverpb.KV/Put"
        assert slow.seconds >= 0.05
        assert slow.content == 'key: "slow" value_size:6'


async def test_busy_key_statistics_count_requests_per_key(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        stub = grpc_stubs.ClientsStub(member.channel)
        await member.channel.channel_ready()
        counting = [stub.BusyKeys(clients_pb2.BusyKeysRequest(seconds=1)) for _ in range(2)]
        # A connection's requests arrive in order, so these two are waiting when the others come.
        put = rpc_pb2.PutRequest(key=b"a", value=b"1")
        all_keys = rpc_pb2.RangeRequest(key=b"\0", range_end=b"\0")
        txn = rpc_pb2.TxnRequest(
            success=[rpc_pb2.RequestOp(request_put=put)],
            failure=[rpc_pb2.RequestOp(request_range=all_keys)],
        )
        await member.kv.Put(put)
        await member.kv.Txn(txn)
        await member.kv.Range(rpc_pb2.RangeRequest(key=b"a"))
        await member.kv.Range(all_keys)
        for response in [await call for call in counting]:
            found = [(item.key, item.range_end, item.reads, item.writes) for item in response.keys]
            assert found == [(b"a", b"", 1, 2), (b"\0", b"\0", 1, 0)]
        assert not member.log.find("request stats")  # the client chose the duration
        with pytest.raises(grpc.aio.AioRpcError, match="seconds must be from 1 to 60"):
            await stub.BusyKeys(clients_pb2.BusyKeysRequest())


def test_busy_key_statistics_track_a_bounded_number_of_keys() -> None:
    loop, results = Mock(), []
    method = Method("/etcdserverpb.KV/Put", "unary", lambda call, body: None, 1)
    busy, handler = BusyKeys(loop), method.handler
    busy.observe([method])
    busy.count(1, results.append)
    for number in range(3 * KEYS_MAX):
        for key in (b"busy", b"%d" % number, b"x" * KEY_BYTES_MAX + b"x"):
            method.handler(None, rpc_pb2.PutRequest(key=key).SerializeToString())
    finish = loop.call_later.call_args.args[1]
    finish()
    [counts] = results
    assert len(counts) <= KEYS_MAX
    assert counts.most_common(1) == [(KeyUse(b"busy", b"", True), 3 * KEYS_MAX)]
    assert method.handler is handler  # no overhead while nothing is counted


async def test_open_watch_counts_as_use_until_it_ends(tmp_path: Path) -> None:
    async with running(tmp_path, bcrypt_cost=4) as member:
        auth = grpc_stubs.AuthStub(member.channel)
        await auth.UserAdd(rpc_pb2.AuthUserAddRequest(name="root", password="secret"))
        await auth.UserGrantRole(rpc_pb2.AuthUserGrantRoleRequest(user="root", role="root"))
        await auth.AuthEnable(rpc_pb2.AuthEnableRequest())
        login = await auth.Authenticate(rpc_pb2.AuthenticateRequest(name="root", password="secret"))
        watch = member.watch.Watch(metadata=[("token", login.token)])
        await watch.write(rpc_pb2.WatchRequest(create_request={"key": b"k"}))
        await watch.read()
        take_active_users = member.server._services._access.take_active_users
        assert [take_active_users(), take_active_users()] == [{"root"}, {"root"}]
        watch.cancel()
        async with asyncio.timeout(60):
            while take_active_users():
                await member.get("/version")
