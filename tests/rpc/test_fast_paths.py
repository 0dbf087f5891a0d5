"""A member answers plain requests exactly as it does without its fast paths."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from pathlib import Path
from typing import Any

import grpc.aio
import pytest

from kvserver.proto import rpc_pb2
from kvserver.rpc.services import kv
from tests.rpc.member import SECONDS_MAX
from tests.support import grpc_stubs
from tests.support.members.in_process import Member, running

pytestmark = pytest.mark.integration

KEYS = (b"a", b"a", b"b", b"c") * 5 + (b"",)
COUNTERS = ("etcd_mvcc_put_total", "etcd_mvcc_range_total", "etcd_mvcc_txn_total")
API_VERSIONS = ("3.5", "3.6")


def random_request(rng: random.Random, revision: int) -> tuple[str, Any]:
    """Return a method's name and a request that is usually plain. Only lease 7 exists."""
    key = rng.choice(KEYS)
    put = rpc_pb2.PutRequest(key=key, value=rng.randbytes(rng.choice([0, 3, 200])))
    put.lease = rng.choice([0, 0, 7, 8])
    get = rpc_pb2.RangeRequest(key=rng.choice(KEYS))
    change = rng.choice([{"request_put": put}, {"request_delete_range": {"key": key}}])
    txn = rpc_pb2.TxnRequest(success=[change], failure=[{"request_range": get}] * rng.randrange(2))
    txn.compare.add(target="MOD", key=rng.choice(KEYS), mod_revision=rng.choice([0, revision]))
    get.serializable = rng.random() < 0.5
    return rng.choice([("Put", put), ("Range", get), ("Txn", txn), ("Txn", txn)])


async def log_in(member: Member) -> str:
    """Enable authentication. Return the token of a user who may write a and b, and read a."""
    auth = grpc_stubs.AuthStub(member.channel)
    for name in ("root", "u"):
        await auth.RoleAdd(rpc_pb2.AuthRoleAddRequest(name=name))
        await auth.UserAdd(rpc_pb2.AuthUserAddRequest(name=name, password="pw"))
        await auth.UserGrantRole(rpc_pb2.AuthUserGrantRoleRequest(user=name, role=name))
    for granted in ({"permType": "READWRITE", "key": b"a"}, {"permType": "WRITE", "key": b"b"}):
        await auth.RoleGrantPermission(
            rpc_pb2.AuthRoleGrantPermissionRequest(name="u", perm=granted)
        )
    await auth.AuthEnable(rpc_pb2.AuthEnableRequest())
    return str(
        (await auth.Authenticate(rpc_pb2.AuthenticateRequest(name="u", password="pw"))).token
    )


async def results(data_dir: Path) -> list[Any]:
    """Send the same requests to a new member: some with the NOSPACE alarm, and the last ones with
    authentication. Return the responses, the errors and the store's counters."""
    rng, revision = random.Random(1), 1
    found: list[Any] = []
    versions: Counter[str] = Counter()
    async with running(data_dir, bcrypt_cost=4) as member:
        await member.lease.LeaseGrant(rpc_pb2.LeaseGrantRequest(ID=7, TTL=600))
        credentials: list[tuple[str, str]] = []
        for number in range(200):
            if number == 100:
                found.append(await member.maintenance.HashKV(rpc_pb2.HashKVRequest()))
                alarm = rpc_pb2.AlarmRequest(action="ACTIVATE", memberID=1, alarm="NOSPACE")
                await member.maintenance.Alarm(alarm)
            elif number == 120:
                alarm.action = rpc_pb2.AlarmRequest.DEACTIVATE
                await member.maintenance.Alarm(alarm)
                credentials = [("token", await log_in(member))]
            name, request = random_request(rng, revision)
            version = rng.choice(API_VERSIONS)
            versions[version] += 1
            metadata = [*credentials, ("client-api-version", version)]
            try:
                async with asyncio.timeout(SECONDS_MAX):
                    response = await getattr(member.kv, name)(request, metadata=metadata)
            except grpc.aio.AioRpcError as error:
                found.append((request, error.code(), error.details()))
            else:
                found.append((request, response))
                revision = response.header.revision
        metrics = (await member.get("/metrics"))[1].splitlines()
    for version, count in versions.items():  # parsed metadata is cached with its header block
        labels = f'type="unary",client_api_version="{version}"'
        assert f"etcd_server_client_requests_total{{{labels}}} {count}" in metrics
    counters = [line for line in metrics if line.startswith(COUNTERS)]
    assert len(counters) == len(COUNTERS)
    cluster_id = str(response.header.cluster_id)  # random, so it differs between two members
    return [str(result).replace(cluster_id, "ID") for result in found] + counters


async def test_plain_requests_get_the_same_responses_as_when_protobuf_decodes_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fast = await results(tmp_path / "fast")
    monkeypatch.setattr(kv, "plain_put", lambda body: None)
    monkeypatch.setattr(kv, "plain_txn", lambda body: None)
    monkeypatch.setattr(kv, "plain_get", lambda body: (b"", False))
    assert fast == await results(tmp_path / "general")
