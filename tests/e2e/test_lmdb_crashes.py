"""If damage makes LMDB crash a member, the next start reports the damage."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from pathlib import Path

import grpc
import pytest

from kvserver.proto import rpc_pb2 as rpc
from tests.support.members.clusters import SECONDS_MAX, cluster_of
from tests.support.members.servers import KEYDECK_COMMAND
from tests.support.storage.database_files import PAGE_BYTES, zero_page

DAMAGES: dict[str, Callable[[Path], None]] = {
    "SIGBUS": lambda path: os.truncate(path, 2 * PAGE_BYTES),
    "SIGABRT": lambda path: zero_page(path, b"value 10"),
}


@pytest.mark.parametrize("name", DAMAGES)
def test_start_after_a_crash_of_lmdb_reports_the_damage(tmp_path: Path, name: str) -> None:
    with cluster_of(tmp_path, KEYDECK_COMMAND) as cluster:
        member, process = cluster[0], cluster[0].process
        for number in range(20):
            member.put(b"k%d" % number, b"value %d" % number + bytes(1000))
        member.maintenance.Defragment(rpc.DefragmentRequest(), timeout=SECONDS_MAX)
        DAMAGES[name](process.data_dir / "member" / "snap" / "db")
        with pytest.raises(grpc.RpcError) as caught:
            member.maintenance.HashKV(rpc.HashKVRequest(), timeout=SECONDS_MAX)
        assert caught.value.code() == grpc.StatusCode.UNAVAILABLE
        assert process.wait_exit(SECONDS_MAX) == -signal.Signals[name]
        process.spawn()
        assert process.wait_exit(SECONDS_MAX) == 1
        assert "the member stops" in process.log(500_000)
