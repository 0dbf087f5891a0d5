"""Damage on which LMDB crashes doesn't end the member with a signal."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from pathlib import Path

import grpc
import pytest

from kvserver.proto import rpc_pb2 as rpc
from tests.support.clusters import SECONDS_MAX, cluster_of
from tests.support.database_files import PAGE_BYTES, zero_page
from tests.support.servers import KEYDECK_COMMAND

DAMAGES: dict[str, Callable[[Path], None]] = {
    "SIGBUS": lambda path: os.truncate(path, 2 * PAGE_BYTES),
    "SIGABRT": lambda path: zero_page(path, b"value 10"),
}


@pytest.mark.parametrize("name", DAMAGES)
def test_member_restarts_and_reports_the_damage_if_lmdb_crashes(tmp_path: Path, name: str) -> None:
    with cluster_of(tmp_path, KEYDECK_COMMAND) as cluster:
        member, process = cluster[0], cluster[0].process
        for number in range(20):
            member.put(b"k%d" % number, b"value %d" % number + bytes(1000))
        member.maintenance.Defragment(rpc.DefragmentRequest(), timeout=SECONDS_MAX)
        DAMAGES[name](process.data_dir / "member" / "snap" / "db")
        with pytest.raises(grpc.RpcError) as caught:
            member.maintenance.HashKV(rpc.HashKVRequest(), timeout=SECONDS_MAX)
        assert caught.value.code() == grpc.StatusCode.UNAVAILABLE
        assert process.wait_exit(SECONDS_MAX) == 1
        before, _, after = process.log(500_000).partition("restarting after a fault")
        assert before and name in after and "the member stops" in after


def test_crash_with_an_intact_database_ends_the_member_with_its_signal(tmp_path: Path) -> None:
    with cluster_of(tmp_path, KEYDECK_COMMAND) as cluster:
        process = cluster[0].process
        os.kill(process.pid, signal.SIGSEGV)
        assert process.wait_exit(SECONDS_MAX) == -signal.SIGSEGV
