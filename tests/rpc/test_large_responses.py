"""Large responses are sent in parts, without joining the stored records."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from kvserver.proto import rpc_pb2
from tests.support.clients.gateway_client import GatewayClient, b64
from tests.support.members.in_process import running

pytestmark = pytest.mark.integration


@pytest.mark.parametrize(("records", "value_bytes"), [(6, 200_000), (599, 1_000), (700, 1_000)])
async def test_large_range_returns_all_records(
    tmp_path: Path, records: int, value_bytes: int
) -> None:
    async with running(tmp_path, log_level="debug", max_txn_ops=records) as member:
        values = {b"k%03d" % n: bytes([n % 256]) * value_bytes for n in range(records)}
        puts = [rpc_pb2.PutRequest(key=key, value=value) for key, value in values.items()]
        ops = [rpc_pb2.RequestOp(request_put=put) for put in puts]
        await member.kv.Txn(rpc_pb2.TxnRequest(success=ops))
        member.log.lines.clear()
        response = await member.kv.Range(rpc_pb2.RangeRequest(key=b"k", range_end=b"l"))
        assert {kv.key: kv.value for kv in response.kvs} == values
        assert response.count == records
        (line,) = member.log.find("request stats")
        assert line["response size"] == response.ByteSize()
        assert line["response count"] == records
        gateway = GatewayClient(int(member.address.rpartition(":")[2]))
        body = {"key": b64(b"k"), "range_end": b64(b"l")}
        answer = await asyncio.to_thread(gateway.ask, "/v3/kv/range", body)
        assert {kv["key"]: kv["value"] for kv in answer.json["kvs"]} == {
            b64(key): b64(value) for key, value in values.items()
        }
