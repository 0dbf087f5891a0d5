"""No key has a special meaning to a member."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvserver.proto import rpc_pb2
from tests.support.members.in_process import running

pytestmark = pytest.mark.integration


async def test_key_under_keydeck_rules_is_stored_like_any_other_and_limits_nothing(
    tmp_path: Path,
) -> None:
    values = {
        b"keydeck/rules/a": b"{prefix: a/, format: json, max_keys: 0, max_deletes: 0}",
        b"keydeck/rules/b": b"[",
        b"a/1": b"not JSON",
    }
    everything = {"key": b"\0", "range_end": b"\0"}
    async with running(tmp_path) as member:
        for key, value in values.items():
            await member.kv.Put(rpc_pb2.PutRequest(key=key, value=value))
        found = await member.kv.Range(rpc_pb2.RangeRequest(**everything))
        assert {kv.key: kv.value for kv in found.kvs} == values
        deletion = await member.kv.DeleteRange(rpc_pb2.DeleteRangeRequest(**everything))
        assert deletion.deleted == len(values)
