"""Members on hosts with little disk space or without a system call."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import grpc
import pytest

from kvserver.proto import rpc_pb2 as rpc
from tests.e2e.ledger import MakeMember
from tests.support import grpc_stubs as services
from tests.support.chaos.disks import mount_tmpfs, unmount
from tests.support.programs.tools import system_program
from tests.support.tiers import missing

pytestmark = pytest.mark.system("host")


MEGABYTE = 1_000_000


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A file system with space for two log segments of 64 MB, but not for a third."""
    directory = tmp_path / "disk"
    directory.mkdir()
    if not mount_tmpfs(directory, 185 * MEGABYTE):
        missing("the right to mount file systems", "run `make test-system` as root")
    yield directory
    unmount(directory)


def test_member_keeps_serving_without_disk_space_to_preallocate_a_wal_segment(
    make_member: MakeMember, small_disk: Path
) -> None:
    member = make_member()
    member.data_dir = small_disk / "data"
    with (small_disk / "other").open("wb") as other:  # leaves space for one segment at first
        os.posix_fallocate(other.fileno(), 0, 85 * MEGABYTE)
    member.start()
    (small_disk / "other").unlink()
    with grpc.insecure_channel(member.endpoint) as channel:
        store = services.KVStub(channel)
        for _ in range(70):  # more than the first segment holds
            put = rpc.PutRequest(key=b"k", value=os.urandom(MEGABYTE))
            revision = store.Put(put, timeout=60).header.revision
            store.Compact(rpc.CompactionRequest(revision=revision), timeout=60)
    assert len(list(member.data_dir.glob("member/wal/*.wal"))) == 2


@pytest.mark.parametrize("error", ["EOPNOTSUPP", "ENOSYS"])
def test_member_on_a_kernel_without_pwritev2_starts(make_member: MakeMember, error: str) -> None:
    strace = system_program("strace")
    member = make_member()
    inject = f"inject=pwritev2:error={error}"
    trace = (strace, "-D", "-f", "-o", os.devnull, "-e", "trace=pwritev2", "-e", inject)
    member.command = (*trace, *member.command)
    member.start()
    with grpc.insecure_channel(member.endpoint) as channel:
        services.KVStub(channel).Put(rpc.PutRequest(key=b"a"), timeout=60)
    assert member.log(100_000).count("pwritev2 with RWF_DSYNC is not supported") == 1
