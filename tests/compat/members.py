"""Directories for the members that are compared, and workloads for them."""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

from tests.support.members.clusters import (
    Cluster,
)
from tests.support.members.servers import ServerProcess

StartMember = Callable[..., ServerProcess]
MEMORY = Path("/dev/shm")
MEMORY_BYTES_MIN = 4 << 30
"""The free memory that in-memory data directories need: each WAL preallocates segments of 64 MB."""


@contextlib.contextmanager
def quick_directory(otherwise: Path) -> Iterator[Path]:
    """Yield a directory for the compared members, in memory if enough is free. On disk, syncs would
    take half of the time, and other tests cover them."""
    try:
        has_room = shutil.disk_usage(MEMORY).free >= MEMORY_BYTES_MIN
    except OSError:
        has_room = False
    if not has_room:
        yield otherwise
        return
    with tempfile.TemporaryDirectory(prefix="keydeck-compat-", dir=MEMORY) as directory:
        yield Path(directory)


def check_writes(cluster: Cluster, prefix: bytes) -> None:
    for number, member in enumerate(cluster.members):
        revision = member.put(b"%b-%d" % (prefix, number), b"v%d" % number)
    for member in cluster.members:
        assert [member.get(b"%b-%d" % (prefix, i)) for i in range(3)] == [b"v0", b"v1", b"v2"]
    assert len(cluster.wait_equal(revision)) == 1


SESSION = Path(__file__).with_name("etcd3_session.py")
SESSION_SECONDS_MAX = 300


def run_etcd3_session(member: ServerProcess) -> str:
    environment = {**os.environ, "PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION": "python"}
    done = subprocess.run(
        [sys.executable, "-W", "ignore", str(SESSION), str(member.client_port)],
        env=environment,
        capture_output=True,
        text=True,
        timeout=SESSION_SECONDS_MAX,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout
