"""A member is killed under load repeatedly, and keeps everything that it acknowledged."""

from __future__ import annotations

import contextlib
import random

import grpc
import pytest

from kvserver.proto import rpc_pb2 as rpc
from tests.e2e.ledger import SECONDS_MAX, Housekeeping, Ledger, Load, audit
from tests.support import grpc_stubs as services
from tests.support.members.servers import ServerProcess

ROUNDS = 8


def test_killed_member_keeps_every_acknowledged_write(make_member) -> None:  # type: ignore[no-untyped-def]
    """The member may also be killed during a compaction or a defragmentation."""
    rng = random.Random(1)
    member = make_member("--snapshot-count=300")
    ledger = Ledger()
    member.start()
    for number in range(ROUNDS):
        with contextlib.ExitStack() as stack:
            stack.enter_context(Housekeeping(member))
            load = stack.enter_context(Load(member, ledger, number))
            load.wait_for(rng.randint(30, 900))
            assert load.alive, member.log()
            member.kill()
        member.start()
        audit(member, ledger)
    assert len(ledger.records) > 30 * ROUNDS


def test_hash_kv_is_unchanged_after_a_crash(member: ServerProcess) -> None:
    """Data from the database and data rebuilt from the log have the same hash."""
    ledger = Ledger()
    with Load(member, ledger, 0) as load:
        load.wait_for(2000)
        assert load.alive
    hashes = []
    for _ in range(2):
        with grpc.insecure_channel(member.endpoint) as channel:
            ask = services.MaintenanceStub(channel).HashKV
            reply = ask(rpc.HashKVRequest(), timeout=SECONDS_MAX)
            hashes.append((reply.header.revision, reply.hash, reply.compact_revision))
        member.kill()
        member.start()
    assert hashes[0] == hashes[1]


def test_leases_and_alarms_survive_a_crash(member: ServerProcess) -> None:
    """Covers spec/lease.md M1, M2 and P4, and spec/maintenance.md A1."""
    with grpc.insecure_channel(member.endpoint) as channel:
        lease, kv = services.LeaseStub(channel), services.KVStub(channel)
        for number in (5, -5):
            lease.LeaseGrant(rpc.LeaseGrantRequest(ID=number, TTL=3600), timeout=SECONDS_MAX)
            put = rpc.PutRequest(key=b"leased%d" % number, lease=number)
            kv.Put(put, timeout=SECONDS_MAX)
        gone = rpc.LeaseGrantRequest(ID=6, TTL=3600)
        lease.LeaseGrant(gone, timeout=SECONDS_MAX)
        lease.LeaseRevoke(rpc.LeaseRevokeRequest(ID=6), timeout=SECONDS_MAX)
        _alarm(channel, rpc.AlarmRequest.ACTIVATE)
    member.kill()
    member.start()
    with grpc.insecure_channel(member.endpoint) as channel:
        lease, kv = services.LeaseStub(channel), services.KVStub(channel)
        listed = lease.LeaseLeases(rpc.LeaseLeasesRequest(), timeout=SECONDS_MAX).leases
        assert sorted(entry.ID for entry in listed) == [-5, 5]
        for number in (5, -5):
            ask = rpc.LeaseTimeToLiveRequest(ID=number, keys=True)
            reply = lease.LeaseTimeToLive(ask, timeout=SECONDS_MAX)
            assert (reply.grantedTTL, list(reply.keys)) == (3600, [b"leased%d" % number])
        assert [a.memberID for a in _alarm(channel, rpc.AlarmRequest.GET).alarms] == [77]
        with pytest.raises(grpc.RpcError) as refused:
            kv.Put(rpc.PutRequest(key=b"a"), timeout=SECONDS_MAX)
        assert refused.value.code() == grpc.StatusCode.RESOURCE_EXHAUSTED
        _alarm(channel, rpc.AlarmRequest.DEACTIVATE)
        # The ID of a revoked lease can be used again, and the new lease counts for its keys.
        lease.LeaseRevoke(rpc.LeaseRevokeRequest(ID=5), timeout=SECONDS_MAX)
    member.kill()
    member.start()
    with grpc.insecure_channel(member.endpoint) as channel:
        kv = services.KVStub(channel)
        assert not _alarm(channel, rpc.AlarmRequest.GET).alarms
        kv.Put(rpc.PutRequest(key=b"a"), timeout=SECONDS_MAX)
        read = rpc.RangeRequest(key=b"leased", range_end=b"leasee")
        assert [p.key for p in kv.Range(read, timeout=SECONDS_MAX).kvs] == [b"leased-5"]


def _alarm(channel: grpc.Channel, action: int) -> rpc.AlarmResponse:
    kind = rpc.NONE if action == rpc.AlarmRequest.GET else rpc.NOSPACE
    request = rpc.AlarmRequest(action=action, memberID=77, alarm=kind)  # type: ignore[arg-type]
    return services.MaintenanceStub(channel).Alarm(request, timeout=SECONDS_MAX)  # type: ignore[no-any-return]
