"""Keep-alives that arrive together are renewed in batches (spec/lease.md K1, K3)."""

from __future__ import annotations

from pathlib import Path

import h2.events
import pytest

from kvserver.proto import rpc_pb2
from kvserver.transport.grpc.framing import MessageReader
from tests.support.members.in_process import running
from tests.transport.running import H2Client, message

pytestmark = pytest.mark.integration

TTLS = {1: 600, 2**63 - 1: 700, -5: 800}


async def test_batched_keep_alives_are_answered_in_order_up_to_an_invalid_request(
    tmp_path: Path,
) -> None:
    leases = [*[1, 2**63 - 1] * 100, 404, 1, -5, 0, *[1] * 200]
    bodies = [rpc_pb2.LeaseKeepAliveRequest(ID=lease).SerializeToString() for lease in leases]
    async with running(tmp_path) as member:
        for lease, ttl in TTLS.items():
            await member.lease.LeaseGrant(rpc_pb2.LeaseGrantRequest(ID=lease, TTL=ttl))
        client = await H2Client.connect(int(member.address.rpartition(":")[2]))
        sent = b"".join(map(message, [*bodies, b"\x08\xff", bodies[0]]))
        fields, data = await client.answer(
            client.request("/etcdserverpb.Lease/LeaseKeepAlive", sent)
        )
        await client.close()
    received = MessageReader(100).feed(data)
    replies = map(rpc_pb2.LeaseKeepAliveResponse.FromString, received)
    assert [(r.ID, r.TTL) for r in replies] == [(lease, TTLS.get(lease, 0)) for lease in leases]
    assert "error unmarshalling request" in fields["grpc-message"]


async def test_keep_alives_of_one_lease_are_answered_in_separate_frames(tmp_path: Path) -> None:
    """Erlang's eetcd decodes one message per frame (spec/wire-api.md §7.5)."""
    renewal = message(rpc_pb2.LeaseKeepAliveRequest(ID=7).SerializeToString())
    async with running(tmp_path) as member:
        await member.lease.LeaseGrant(rpc_pb2.LeaseGrantRequest(ID=7, TTL=600))
        client = await H2Client.connect(int(member.address.rpartition(":")[2]))
        await client.answer(client.request("/etcdserverpb.Lease/LeaseKeepAlive", renewal * 3))
        await client.close()
    frames = client.of(h2.events.DataReceived)
    assert [len(MessageReader(100).feed(frame.data)) for frame in frames] == [1, 1, 1]
