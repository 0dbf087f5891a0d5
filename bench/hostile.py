"""`python -m bench.hostile`: how long an ordinary client waits while a hostile one is at work.

Each attack of `hostile_clients` targets a single member and the leader of three: Keydeck and, with
`--etcd PATH`, etcd. An ordinary client writes and reads meanwhile; the longest of its waits and
the elections are reported. Exit status 1: Keydeck's wait was more than five times etcd's, or its
leader changed.
"""

from __future__ import annotations

import argparse
import shutil
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

import grpc

from bench import requests
from bench.cluster import ClusterTarget
from bench.hostile_clients import ATTACKS
from bench.targets import SETTINGS, Target
from kvserver.proto import rpc_pb2 as rpc
from kvserver.testing.ports import free_port
from tests.support.etcd_binaries import REPOSITORY, EtcdRelease, release_at
from tests.support.servers import ServerProcess, etcd_server, keydeck_server

WAIT_SECONDS_MAX = 30.0
"""Timeout of one call of the ordinary client. If it expires, the attack counts as a freeze."""
PAUSE_SECONDS = 0.005
FACTOR_MAX = 5.0
WAIT_SECONDS_GOOD = 0.1
"""A wait below this limit always passes, regardless of etcd's result: all processes share two
cores."""
KEYS = 20_000


@dataclass(frozen=True, slots=True)
class Outcome:
    wait_seconds: float
    elections: int

    def __str__(self) -> str:
        frozen = ">" if self.wait_seconds >= WAIT_SECONDS_MAX else ""
        return f"{frozen}{self.wait_seconds * 1000:.0f} ms, {self.elections}"


def cluster(release: EtcdRelease | None, count: int, data: Path) -> ClusterTarget:
    def member(number: int) -> ServerProcess:
        place = data / f"{'etcd' if release else 'keydeck'}-{count}-{number}" / "data"
        ports = {"client_port": free_port(), "peer_port": free_port(), "name": f"m{number}"}
        if release is not None:
            return etcd_server(release, place, flags=SETTINGS, **ports)
        return keydeck_server(place, flags=(*SETTINGS, "--log-level=error"), **ports)

    label = f"etcd {release.version}" if release else "Keydeck"
    return ClusterTarget(label, [member(number) for number in range(count)])


def load(leader: Target) -> None:
    """Write the keys that the attacks with large ranges read."""
    for body in requests.put_bodies(0, KEYS // 100):
        put = rpc.PutRequest.FromString(body)
        ops = [
            rpc.RequestOp(request_put=rpc.PutRequest(key=b"%s/%d" % (put.key, n), value=put.value))
            for n in range(100)
        ]
        leader.kv.Txn(rpc.TxnRequest(success=ops), timeout=60)


def term(leader: Target) -> int:
    return int(leader.maintenance.Status(rpc.StatusRequest(), timeout=60).raftTerm)


def longest_wait(leader: Target, attacker: subprocess.Popen[bytes]) -> float:
    """Write and read a key until the attacker exits, and return the longest wait in seconds."""
    longest = 0.0
    while attacker.poll() is None:
        for call in (
            lambda: leader.kv.Put(rpc.PutRequest(key=b"x"), timeout=WAIT_SECONDS_MAX),
            lambda: leader.kv.Range(rpc.RangeRequest(key=b"x"), timeout=WAIT_SECONDS_MAX),
        ):
            began = time.monotonic()
            try:
                call()
            except grpc.RpcError as error:
                print(f"    {error.code()}: {error.details()}", file=sys.stderr, flush=True)
            longest = max(longest, time.monotonic() - began)
        time.sleep(PAUSE_SECONDS)
    return longest


def measure(target: ClusterTarget, name: str, seconds: float) -> Outcome:
    target.find_leader()
    leader = target.leader
    before = term(leader)
    command = [sys.executable, "-m", "bench.hostile_clients", name]
    attacker = subprocess.Popen(
        [*command, str(leader.server.client_port), str(seconds)], cwd=REPOSITORY
    )
    try:
        wait = longest_wait(leader, attacker)
    finally:
        attacker.kill()
        attacker.wait()
    target.find_leader()
    return Outcome(wait, term(target.leader) - before)


def arguments(argv: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench.hostile", description=__doc__)
    parser.add_argument("--etcd", metavar="PATH", help="the etcd binary to compare with")
    parser.add_argument("--only", action="append", choices=ATTACKS, help="only this attack")
    parser.add_argument("--members", type=int, action="append", choices=(1, 3))
    parser.add_argument("--seconds", type=float, default=5.0, help="of each attack")
    return parser.parse_args(argv)


def main(argv: list[str]) -> int:
    options = arguments(argv)
    releases: list[EtcdRelease | None] = [None]
    if options.etcd:
        etcd = release_at(Path(options.etcd))
        if etcd is None:
            raise SystemExit(f"no usable etcd at {options.etcd}")
        releases.append(etcd)
    outcomes: dict[tuple[str, int], list[Outcome]] = {}
    data = Path(tempfile.mkdtemp(prefix="keydeck-hostile-"))
    try:
        for count in options.members or (1, 3):
            for release in releases:
                target = cluster(release, count, data)
                try:
                    target.start()
                    load(target.leader)
                    for name in options.only or ATTACKS:
                        outcome = measure(target, name, options.seconds)
                        outcomes.setdefault((name, count), []).append(outcome)
                        print(f"{target.label} x {count}, {name}: {outcome}", file=sys.stderr)
                finally:
                    target.stop()
    finally:
        shutil.rmtree(data, ignore_errors=True)
    return report(outcomes)


def report(outcomes: dict[tuple[str, int], list[Outcome]]) -> int:
    """Print the table of results and return the exit status."""
    print("| attack | members | Keydeck: longest wait, elections | etcd |  |")
    print("|---|---|---|---|---|")
    is_bad = False
    for (name, count), (ours, *theirs) in outcomes.items():
        allowed = max(FACTOR_MAX * theirs[0].wait_seconds if theirs else 0.0, WAIT_SECONDS_GOOD)
        fails = ours.elections > 0 or (bool(theirs) and ours.wait_seconds > allowed)
        is_bad = is_bad or fails
        other = str(theirs[0]) if theirs else ""
        print(f"| {name} | {count} | {ours} | {other} | {'**too long**' if fails else ''} |")
    return int(is_bad)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
