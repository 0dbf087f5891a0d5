"""The time that operators wait: for a restore, a backup, a restart and a new member.

The keys are loaded once, into etcd. In each round, both servers restore its snapshot for one member
of three, which is the usual case. The other operations then run on a restored cluster of one member
with mutual TLS.
"""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from bench.clusters import RUN_SECONDS_MAX, Cluster, WrongResult, running_cluster
from bench.ratios import Rounds, in_turn, table
from kvserver.client import CallFailed, Client, Code
from kvserver.testing.process import form_cluster
from tests.support.members.servers import ETCD, KEYDECK, ServerProcess, wait_until
from tests.support.programs.etcd_binaries import REPOSITORY, etcd_release
from tests.support.storage.snapshots import etcdutl

KEYS = 1_000_000
KEYS_MIN = 1000
VALUE_BYTES = 256
LAST_KEY = "written-last"
PROMOTE_RETRY_SECONDS = 0.05


def compare(rounds: int, scale: float) -> str:
    """Measure all operations with `scale` times a million keys, and return the table."""
    rows: defaultdict[str, Rounds] = defaultdict(Rounds)
    with tempfile.TemporaryDirectory() as directory:
        snapshot = Path(directory, "snapshot.db")
        keys = make_snapshot(snapshot, max(round(KEYS * scale), KEYS_MIN))
        for number in range(rounds):
            for kind in in_turn(number):
                for name, seconds in measure(kind, snapshot, keys).items():
                    rows[name].add(kind, seconds)
    return table(
        [f"{keys:,} keys of {VALUE_BYTES} bytes", "etcd", "Keydeck", "time ratio ↓"],
        (
            [name, *(f"{row.in_median_round(kind):.1f} s" for kind in (ETCD, KEYDECK)), row.ratio()]
            for name, row in rows.items()
        ),
    )


def make_snapshot(path: Path, keys: int) -> int:
    """Write a snapshot with about `keys` keys, which were not put in the order of their names.
    Return their exact number."""
    puts = min(keys // 100, 100)  # `benchmark` needs 100 calls for its report
    load = ["txn-put", f"--txn-ops={puts}", f"--total={keys // puts}", "--clients=16"]
    load += ["--key-size=32", f"--key-space-size={keys}", f"--val-size={VALUE_BYTES}"]
    with running_cluster(ETCD, path.parent / "source", 1, has_tls=False) as cluster:
        cluster.benchmark(*load)
        with cluster.client() as client:
            client.put(LAST_KEY, bytes(VALUE_BYTES))
        save(cluster, path)
        return count(cluster.members[0])


def measure(kind: str, snapshot: Path, keys: int) -> dict[str, float]:
    """Run each operation once, check its result, and return the seconds that each has taken."""
    seconds: dict[str, float] = {}

    @contextmanager
    def timed(name: str) -> Iterator[None]:
        start = time.monotonic()
        yield
        seconds[name] = time.monotonic() - start

    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        cluster = Cluster(kind, directory / kind)
        first = cluster.new_member()
        stack.callback(first.kill)
        with timed("restore a snapshot"):
            restore_one_of_three(kind, snapshot, directory / "restored")
        shutil.rmtree(directory / "restored")
        with timed("restore a snapshot and get the first answer"):
            restore(kind, snapshot, first, [first])
            first.spawn()
            read_last_key(first)
        expect_keys(count(first), keys, f"the restored {kind}")

        with timed("save a snapshot"):
            save(cluster, directory / "saved.db")
        status = run(
            etcdutl(etcd_release()), "snapshot", "status", directory / "saved.db", "-wjson"
        )
        # kvutl has raised the revision with a record, which etcdutl counts as a key.
        records = keys + (kind == KEYDECK)
        expect_keys(json.loads(status)["totalKey"], records, f"the snapshot of {kind}")

        first.terminate()
        with timed("start a stopped member"):
            first.spawn()
            read_last_key(first)
        expect_keys(count(first), keys, f"the restarted {kind}")

        # The keys can only arrive as a snapshot, because a restored member's log doesn't have them.
        second = cluster.new_member("--initial-cluster-state=existing")
        stack.callback(second.kill)
        form_cluster(cluster.members)
        with first.client() as client:
            learner_id = client.add_member([second.peer_url], is_learner=True).member.ID
            with timed("start a new member and promote it"):
                join(second, learner_id, client)
        expect_keys(count(second), keys, f"the new member of {kind}")
    return seconds


def save(cluster: Cluster, path: Path) -> None:
    run(etcd_release().etcdctl, *cluster.client_flags(), "snapshot", "save", path)


def restore_one_of_three(kind: str, snapshot: Path, directory: Path) -> None:
    cluster = Cluster(kind, directory, has_tls=False)
    members = [cluster.new_member() for _ in range(3)]
    restore(kind, snapshot, members[0], members)


def restore(
    kind: str, snapshot: Path, member: ServerProcess, members: Sequence[ServerProcess]
) -> None:
    initial_cluster = ",".join(f"{each.name}={each.peer_url}" for each in members)
    kvutl = [sys.executable, "-m", "kvserver.tools.kvutl"]
    tool = kvutl if kind == KEYDECK else [str(etcdutl(etcd_release()))]
    flags = [f"--name={member.name}", f"--initial-cluster={initial_cluster}"]
    flags += [f"--initial-advertise-peer-urls={member.peer_url}", f"--data-dir={member.data_dir}"]
    run(*tool, "snapshot", "restore", snapshot, *flags)


def join(learner: ServerProcess, learner_id: int, leader: Client) -> None:
    """Start a learner, and promote it as soon as it has caught up."""

    def promote() -> bool:
        if not learner.running():
            raise WrongResult(f"The new member has ended:\n{learner.log()}")
        try:
            leader.promote_member(learner_id)
        except CallFailed as error:
            if error.code != Code.FAILED_PRECONDITION:
                raise
            return False
        return True

    learner.spawn()
    wait_until(promote, RUN_SECONDS_MAX, "the learner catches up", PROMOTE_RETRY_SECONDS)
    read_last_key(learner)


def read_last_key(member: ServerProcess) -> None:
    """Wait until `member` answers a linearizable read of `LAST_KEY`."""
    member.wait_ready(RUN_SECONDS_MAX)
    with member.client() as client:
        if client.get(LAST_KEY) is None:
            raise WrongResult(f"Member {member.name} doesn't have the last key.")


def count(member: ServerProcess) -> int:
    with member.client() as client:
        return client.range(b"\0", b"\0", count_only=True).count


def expect_keys(found: int, keys: int, where: str) -> None:
    if found != keys:
        raise WrongResult(f"There are {found} keys instead of {keys} in {where}.")


def run(*command: str | Path) -> str:
    """Run a program and return its output. Raises WrongResult if it fails."""
    result = subprocess.run(
        command, capture_output=True, text=True, cwd=REPOSITORY, timeout=RUN_SECONDS_MAX
    )
    if result.returncode:
        raise WrongResult(f"{' '.join(map(str, command))} failed:\n{result.stderr[-1000:]}")
    return result.stdout
