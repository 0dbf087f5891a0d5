"""The Election service on a running member (spec/concurrency.md §3 and the examples of §5)."""

from __future__ import annotations

from typing import Any

import grpc
import h2.events
import pytest

from kvserver.proto import rpc_pb2
from kvserver.proto.election_pb2 import (
    CampaignRequest,
    CampaignResponse,
    LeaderKey,
    LeaderRequest,
    LeaderResponse,
    ProclaimRequest,
    ResignRequest,
)
from tests.rpc.member import SECONDS_MAX, RpcClient, refusal
from tests.support.members.servers import wait_until
from tests.transport.running import H2Client, message

UNKNOWN = grpc.StatusCode.UNKNOWN
NO_LEADER = (UNKNOWN, "election: no leader")
NOT_LEADER = (UNKNOWN, "election: not leader")
NOT_PROVIDED = (UNKNOWN, '"leader" field must be provided')


@pytest.fixture(scope="module", autouse=True)
def leases(rpc_client: RpcClient) -> None:
    rpc_client.grant(0xABC, 0xDEF)


class Election:
    """A client for one election."""

    def __init__(self, rpc_client: RpcClient, name: bytes) -> None:
        self.rpc_client = rpc_client
        self.name = name
        self.stub = rpc_client.election

    def campaign(self, lease: int, value: bytes) -> CampaignResponse:
        request = CampaignRequest(name=self.name, lease=lease, value=value)
        return self.stub.Campaign(request, timeout=SECONDS_MAX)

    def queue(self, lease: int, value: bytes) -> Any:
        """Start a campaign that has to wait."""
        request = CampaignRequest(name=self.name, lease=lease, value=value)
        call = self.stub.Campaign.future(request, timeout=SECONDS_MAX)
        self.rpc_client.until_there(b"%b/%x" % (self.name, lease))
        return call

    def proclaim(self, leader: LeaderKey | None, value: bytes) -> int:
        return self.stub.Proclaim(ProclaimRequest(leader=leader, value=value)).header.revision

    def resign(self, leader: LeaderKey | None) -> int:
        return self.stub.Resign(ResignRequest(leader=leader)).header.revision

    def leader(self) -> LeaderResponse:
        return self.stub.Leader(LeaderRequest(name=self.name))

    def observe(self) -> Any:
        return self.stub.Observe(LeaderRequest(name=self.name), timeout=SECONDS_MAX)


def stale(leader: LeaderKey) -> LeaderKey:
    other = LeaderKey()
    other.CopyFrom(leader)
    other.rev = 1
    return other


def seen(response: LeaderResponse) -> tuple[bytes, bytes, int]:
    return response.kv.key, response.kv.value, response.header.revision


@pytest.mark.integration
def test_election_campaign_proclaim_and_resign_work(rpc_client: RpcClient) -> None:
    """Covers examples 10 to 18 and 21, E5 and E6."""
    election = Election(rpc_client, b"E")
    assert refusal(election.leader) == NO_LEADER
    observer = election.observe()
    start = rpc_client.revision()

    elected = election.campaign(0xABC, b"v1")
    leader = elected.leader
    assert leader == LeaderKey(name=b"E", key=b"E/abc", rev=start + 1, lease=0xABC)
    assert elected.header.revision == start + 1
    assert seen(next(observer)) == (b"E/abc", b"v1", start + 1)

    again = election.campaign(0xABC, b"v2")
    assert (again.leader, again.header.revision) == (leader, start + 1)  # E1: of the first txn
    assert seen(next(observer)) == (b"E/abc", b"v2", start + 2)

    assert election.proclaim(leader, b"v3") == start + 3
    assert seen(next(observer)) == (b"E/abc", b"v3", start + 3)
    assert refusal(lambda: election.proclaim(None, b"v4")) == NOT_PROVIDED
    assert refusal(lambda: election.proclaim(stale(leader), b"v4")) == NOT_LEADER
    assert election.resign(stale(leader)) == start + 3
    assert refusal(lambda: election.resign(None)) == NOT_PROVIDED
    assert seen(election.leader()) == (b"E/abc", b"v3", start + 3)

    waiting = election.queue(0xDEF, b"w1")
    rpc_client.revision()
    assert not waiting.done()
    assert election.resign(leader) == start + 5
    second = waiting.result()
    assert (second.leader.rev, second.header.revision) == (start + 4, start + 4)
    assert seen(next(observer)) == (b"E/def", b"w1", start + 5)

    assert election.resign(leader) == start + 5
    assert refusal(lambda: election.proclaim(leader, b"v5")) == NOT_LEADER
    rpc_client.revoke(0xDEF)
    rpc_client.grant(0xDEF)
    assert refusal(election.leader) == NO_LEADER

    third = election.campaign(0, b"x")  # example 19
    assert third.leader.key == b"E/%x" % third.leader.lease
    assert seen(next(observer)) == (third.leader.key, b"x", third.leader.rev)
    granted = rpc_client.lease.LeaseTimeToLive(
        rpc_pb2.LeaseTimeToLiveRequest(ID=third.leader.lease)
    )
    assert granted.grantedTTL == 60
    observer.cancel()


def test_cancelled_campaign_removes_its_candidate_from_the_election(rpc_client: RpcClient) -> None:
    """See spec/concurrency.md example 20, B5."""
    election = Election(rpc_client, b"cancelled")
    election.campaign(0xABC, b"v")
    election.queue(0xDEF, b"w").cancel()
    rpc_client.until_gone(b"cancelled/def")
    assert election.leader().kv.key == b"cancelled/abc"


def test_candidate_that_is_not_yet_elected_can_proclaim_a_value(rpc_client: RpcClient) -> None:
    """Any participant whose revision matches may, also by campaigning again (E1, E2)."""
    election = Election(rpc_client, b"waits")
    election.campaign(0xABC, b"v")
    waiting = election.queue(0xDEF, b"w1")
    key = b"waits/def"
    revision = rpc_client.kvs(b"waits/")[key].create_revision
    election.proclaim(LeaderKey(name=b"waits", key=key, rev=revision, lease=0xDEF), b"w2")
    assert rpc_client.kvs(b"waits/")[key].value == b"w2"
    request = CampaignRequest(name=b"waits", lease=0xDEF, value=b"w3")
    again = election.stub.Campaign.future(request, timeout=SECONDS_MAX)
    wait_until(
        lambda: rpc_client.kvs(b"waits/")[key].value == b"w3", SECONDS_MAX, "w3 is proclaimed"
    )
    election.resign(election.campaign(0xABC, b"v").leader)
    assert waiting.result().leader.rev == again.result().leader.rev == revision


def test_observer_that_starts_after_the_election_gets_the_current_leader(
    rpc_client: RpcClient,
) -> None:
    """The first response has the header of the read that found the leader (E5)."""
    election = Election(rpc_client, b"late")
    elected = election.campaign(0xABC, b"v")
    rpc_client.kv.Put(rpc_pb2.PutRequest(key=b"other"))
    observer = election.observe()
    assert seen(next(observer)) == (b"late/abc", b"v", elected.leader.rev + 1)
    assert election.proclaim(elected.leader, b"v2") == elected.leader.rev + 2
    assert seen(next(observer)) == (b"late/abc", b"v2", elected.leader.rev + 2)
    observer.cancel()


def test_campaign_with_a_missing_lease_fails(rpc_client: RpcClient) -> None:
    """See spec/wire-api.md §5.2."""
    election = Election(rpc_client, b"none")
    assert refusal(lambda: election.campaign(0x5555, b"v")) == (
        UNKNOWN,
        "etcdserver: requested lease not found",
    )
    assert rpc_client.kvs(b"none/") == {}


@pytest.mark.parametrize("returns", [False, True])
def test_candidate_that_has_lost_its_key_does_not_win(rpc_client: RpcClient, returns: bool) -> None:
    election = Election(rpc_client, b"lost%d" % returns)
    first, waiting = election.campaign(0xABC, b""), election.queue(0xDEF, b"")
    rpc_client.kv.DeleteRange(rpc_pb2.DeleteRangeRequest(key=election.name + b"/def"))
    if returns:
        rpc_client.kv.Put(rpc_pb2.PutRequest(key=election.name + b"/def"))
    election.resign(first.leader)
    assert refusal(waiting.result) == NOT_LEADER


async def test_won_campaign_ends_with_an_empty_grpc_message(rpc_client: RpcClient) -> None:
    """Erlang's eetcd waits for exactly these trailers (spec/wire-api.md §7.5)."""
    client = await H2Client.connect(int(rpc_client.server.endpoint.rpartition(":")[2]))
    body = message(CampaignRequest(name=b"trailers", lease=0xABC).SerializeToString())
    await client.answer(client.request("/v3electionpb.Election/Campaign", body))
    await client.close()
    [trailers] = client.of(h2.events.TrailersReceived)
    assert trailers.headers == [("grpc-status", "0"), ("grpc-message", "")]
