"""A write that may have taken effect gets no answer after which clients repeat it
(spec/wire-api.md §5.5)."""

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
from kvserver.rpc.retries import REPEATED_TEXTS
from kvserver.transport import Remote
from tests.rpc.member import SECONDS_MAX, Asker, refusal
from tests.support.servers import keydeck_server, running, wait_until
from tests.transport.running import H2Client, message

pytestmark = pytest.mark.processes


async def test_timeout_of_a_write_that_waited_for_its_token_is_no_invalid_token() -> None:
    async def readable() -> None:
        """The token's entry is applied."""

    async def write(call: Any, body: bytes) -> bytes:
        raise errors.Timeout

    member: Any = SimpleNamespace(reads=SimpleNamespace(readable=readable))
    checker: Any = SimpleNamespace(store=None)
    call = LocalCall({}, Remote("test"))
    with pytest.raises(errors.Timeout):
        await Access(checker, member, False, None)._run_later(write, call, b"")


async def test_lock_that_is_not_cancelled_at_its_deadline_ends_with_unavailable(
    asker: Asker,
) -> None:
    asker.lock.Lock(LockRequest(name=b"busy"))
    client = await H2Client.connect(int(asker.server.endpoint.rpartition(":")[2]))
    body = message(LockRequest(name=b"busy").SerializeToString())
    stream = client.request("/v3lockpb.Lock/Lock", body, [("grpc-timeout", "10m")])
    fields, _ = await client.answer(stream)
    await client.close()
    assert (fields["grpc-status"], fields["grpc-message"]) == ("14", errors.Timeout.message)


class SignedIn:
    """A member with authentication, and the users root and waiter, who has root's role."""

    def __init__(self, asker: Asker) -> None:
        self.asker = asker
        self.auth = asker.auth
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
        return int(self.asker.kv.Range(request, metadata=self.root).count)


@pytest.fixture(scope="module")
def signed_in(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SignedIn]:
    data = tmp_path_factory.mktemp("auth") / "data"
    with running(keydeck_server(data, flags=["--bcrypt-cost=4"])) as server:
        asker = Asker(server)
        yield SignedIn(asker)
        asker.channel.close()


@pytest.mark.parametrize("has_own_lease", [True, False])
@pytest.mark.parametrize("is_election", [True, False])
def test_waiter_whose_token_ends_is_repeated_only_if_it_finds_its_key_again(
    signed_in: SignedIn, has_own_lease: bool, is_election: bool
) -> None:
    asker, root = signed_in.asker, signed_in.root
    name = b"queue%d%d" % (has_own_lease, is_election)
    held = asker.lock.Lock(LockRequest(name=name), metadata=root)
    lease = asker.lease.LeaseGrant(rpc.LeaseGrantRequest(TTL=600), metadata=root).ID
    method, kind = (
        (asker.election.Campaign, CampaignRequest)
        if is_election
        else (asker.lock.Lock, LockRequest)
    )
    request = kind(name=name, lease=lease if has_own_lease else 0)
    waiting = method.future(request, metadata=signed_in.token("waiter"), timeout=SECONDS_MAX)
    wait_until(lambda: signed_in.count(name) == 2, SECONDS_MAX, "the waiter is in the queue")
    change = rpc.AuthUserChangePasswordRequest(name="waiter", password="p")
    signed_in.auth.UserChangePassword(change, metadata=root)
    asker.lock.Unlock(UnlockRequest(key=held.key), metadata=root)
    _, text = refusal(waiting.result)
    assert (text in REPEATED_TEXTS) == has_own_lease, text
    if has_own_lease:
        method(request, metadata=signed_in.token("waiter"), timeout=SECONDS_MAX)
    assert signed_in.count(name) == 1
