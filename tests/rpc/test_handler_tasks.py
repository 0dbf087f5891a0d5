"""Calls that are answered by a task."""

from pathlib import Path
from typing import Any

import grpc
import pytest

from kvserver.auth.identity import Identity
from kvserver.auth.tokens import SimpleTokens, TokenAhead
from kvserver.proto import rpc_pb2 as rpc
from kvserver.proto.election_pb2 import CampaignRequest
from kvserver.rpc.access import ANONYMOUS_REQUEST_BYTES_MAX
from kvserver.rpc.peers.member_changes import MemberChanges
from kvserver.rpc.services.auth import AuthService
from kvserver.rpc.services.downgrade import DowngradeService
from tests.support.grpc_stubs import AuthStub, ElectionStub
from tests.support.members.in_process import running

pytestmark = pytest.mark.integration

SECONDS_MAX = 20


@pytest.mark.logs_exceptions
async def test_unexpected_exception_in_a_handler_fails_only_that_call(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(*arguments: Any) -> None:
        raise ValueError

    monkeypatch.setattr(DowngradeService, "_act", fail)
    monkeypatch.setattr(MemberChanges, "add", fail)
    monkeypatch.setattr(AuthService, "_hash_and_propose", fail)
    async with running(tmp_path) as member:
        for method, request in (
            (member.maintenance.Downgrade, rpc.DowngradeRequest()),
            (member.cluster.MemberAdd, rpc.MemberAddRequest()),
            (AuthStub(member.channel).UserAdd, rpc.AuthUserAddRequest()),
        ):
            with pytest.raises(grpc.aio.AioRpcError) as refusal:
                await method(request, timeout=SECONDS_MAX)
            assert refusal.value.code() is grpc.StatusCode.INTERNAL
        await member.kv.Put(rpc.PutRequest(key=b"k"), timeout=SECONDS_MAX)


async def test_large_request_waits_until_the_login_that_issued_its_auth_token_is_applied(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    campaign = CampaignRequest(name=b"e", value=bytes(ANONYMOUS_REQUEST_BYTES_MAX))
    async with running(tmp_path, bcrypt_cost=4) as member:
        auth, election = AuthStub(member.channel), ElectionStub(member.channel)
        await auth.UserAdd(rpc.AuthUserAddRequest(name="root", password="p"))
        await auth.UserGrantRole(rpc.AuthUserGrantRoleRequest(user="root", role="root"))
        await auth.AuthEnable(rpc.AuthEnableRequest())
        token = (await auth.Authenticate(rpc.AuthenticateRequest(name="root", password="p"))).token

        undecodable = b"\xff" * (ANONYMOUS_REQUEST_BYTES_MAX + 1)
        for path in ("/etcdserverpb.KV/Txn", "/v3electionpb.Election/Campaign"):
            with pytest.raises(grpc.aio.AioRpcError, match="invalid auth token"):
                await member.channel.unary_unary(path)(undecodable, metadata=[("token", "x.999")])

        resolve, refusals = SimpleTokens.resolve, [TokenAhead()]

        def resolve_late(*arguments: Any) -> Identity:
            if refusals:
                raise refusals.pop()
            return resolve(*arguments)

        monkeypatch.setattr(SimpleTokens, "resolve", resolve_late)
        elected = await election.Campaign(
            campaign, metadata=[("token", token)], timeout=SECONDS_MAX
        )
        assert elected.leader.name == b"e" and not refusals


async def test_large_anonymous_message_on_a_stream_or_as_json_is_not_parsed(tmp_path: Path) -> None:
    undecodable = b"\xff" * (ANONYMOUS_REQUEST_BYTES_MAX + 1)
    async with running(tmp_path, bcrypt_cost=4) as member:
        auth = AuthStub(member.channel)
        await auth.UserAdd(rpc.AuthUserAddRequest(name="root", password="p"))
        await auth.UserGrantRole(rpc.AuthUserGrantRoleRequest(user="root", role="root"))
        await auth.AuthEnable(rpc.AuthEnableRequest())
        token = (await auth.Authenticate(rpc.AuthenticateRequest(name="root", password="p"))).token
        for path in (
            *("/etcdserverpb.Watch/Watch", "/etcdserverpb.Lease/LeaseKeepAlive"),
            *("/etcdserverpb.KV/RangeStream", "/v3electionpb.Election/Observe"),
        ):
            call = member.channel.unary_stream(path)
            with pytest.raises(grpc.aio.AioRpcError, match="user name is empty"):
                await call(undecodable).read()
            with pytest.raises(grpc.aio.AioRpcError, match="error unmarshalling"):
                await call(undecodable, metadata=[("token", token)]).read()
        for path in ("/v3/kv/txn", "/v3/watch"):
            status, text = await member.get(path, "POST", body=b"{%b}" % (2 * undecodable))
            assert status == 400 and "user name is empty" in text
