"""A write that may have taken effect never gets a retryable error (spec/wire-api.md §5.5)."""

from __future__ import annotations

from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest

from kvserver import errors
from kvserver.proto import rpc_pb2 as rpc
from kvserver.proto.election_pb2 import CampaignRequest
from kvserver.proto.lock_pb2 import LockRequest, UnlockRequest
from kvserver.rpc.access import Access
from kvserver.rpc.local_call import LocalCall
from kvserver.rpc.retries import RETRIED_ERROR_TEXTS
from kvserver.transport.remote import Remote
from tests.rpc.member import SECONDS_MAX, RpcClient, refusal
from tests.support.members.servers import keydeck_server, running, wait_until
from tests.transport.running import H2Client, message


async def test_write_timeout_after_waiting_for_a_token_is_not_reported_as_invalid_token() -> None:
    async def readable() -> None:
        """Return at once, as if the token's entry were applied."""

    async def write(call: Any, body: bytes) -> bytes:
        raise errors.Timeout

    reads: Any = SimpleNamespace(readable=readable)
    checker: Any = SimpleNamespace(store=SimpleNamespace(listeners=[]))
    call = LocalCall({}, Remote("test"))
    with pytest.raises(errors.Timeout):
        await Access(checker, reads, None, False, None)._run_after_catch_up(write, call, b"")


@pytest.mark.integration
async def test_server_ends_a_waiting_lock_call_with_unavailable_at_its_deadline(
    rpc_client: RpcClient,
) -> None:
    rpc_client.lock.Lock(LockRequest(name=b"busy"))
    client = await H2Client.connect(int(rpc_client.server.endpoint.rpartition(":")[2]))
    body = message(LockRequest(name=b"busy").SerializeToString())
    stream = client.request("/v3lockpb.Lock/Lock", body, [("grpc-timeout", "10m")])
    fields, _ = await client.answer(stream)
    await client.close()
    assert (fields["grpc-status"], fields["grpc-message"]) == ("14", errors.Timeout.message)


class SignedIn:
    """A member with authentication, and the users root and waiter, who has root's role."""

    def __init__(self, rpc_client: RpcClient) -> None:
        self.rpc_client = rpc_client
        self.auth = rpc_client.auth
        for name in ("root", "waiter"):
            self.auth.UserAdd(rpc.AuthUserAddRequest(name=name, password="p"))
            self.auth.UserGrantRole(rpc.AuthUserGrantRoleRequest(user=name, role="root"))
        self.auth.AuthEnable(rpc.AuthEnableRequest())
        self.root = self.token("root")

    def token(self, name: str) -> Any:
        request = rpc.AuthenticateRequest(name=name, password="p")
        return (("token", self.auth.Authenticate(request).token),)

    def count(self, name: bytes) -> int:
        request = rpc.RangeRequest(key=name + b"/", range_end=name + b"0")
        return int(self.rpc_client.kv.Range(request, metadata=self.root).count)


@pytest.fixture(scope="module")
def signed_in(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SignedIn]:
    data = tmp_path_factory.mktemp("auth") / "data"
    with running(keydeck_server(data, flags=["--bcrypt-cost=4"])) as server:
        rpc_client = RpcClient(server)
        yield SignedIn(rpc_client)
        rpc_client.channel.close()


@pytest.mark.parametrize("has_client_lease", [True, False])
@pytest.mark.parametrize("is_election", [True, False])
def test_lock_waiter_whose_token_is_revoked_gets_a_retryable_error_only_with_its_own_lease(
    signed_in: SignedIn, has_client_lease: bool, is_election: bool
) -> None:
    rpc_client, root = signed_in.rpc_client, signed_in.root
    name = b"queue%d%d" % (has_client_lease, is_election)
    held = rpc_client.lock.Lock(LockRequest(name=name), metadata=root)
    lease = rpc_client.lease.LeaseGrant(rpc.LeaseGrantRequest(TTL=600), metadata=root).ID
    method, kind = (
        (rpc_client.election.Campaign, CampaignRequest)
        if is_election
        else (rpc_client.lock.Lock, LockRequest)
    )
    request = kind(name=name, lease=lease if has_client_lease else 0)
    waiting = method.future(request, metadata=signed_in.token("waiter"), timeout=SECONDS_MAX)
    wait_until(lambda: signed_in.count(name) == 2, SECONDS_MAX, "the waiter is in the queue")
    change = rpc.AuthUserChangePasswordRequest(name="waiter", password="p")
    signed_in.auth.UserChangePassword(change, metadata=root)
    rpc_client.lock.Unlock(UnlockRequest(key=held.key), metadata=root)
    _, text = refusal(waiting.result)
    assert (text in RETRIED_ERROR_TEXTS) == has_client_lease, text
    if has_client_lease:
        method(request, metadata=signed_in.token("waiter"), timeout=SECONDS_MAX)
    assert signed_in.count(name) == 1
