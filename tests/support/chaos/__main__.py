"""Run rounds of chaos and print a line for each: `make chaos MINUTES=10 MEMBERS=5 SEED=1`.

MIXED=1: one member is a real etcd. NETNS=1: each member has its own network namespace.
"""

from __future__ import annotations

import argparse
import contextlib
import random
import shutil
import sys
import tempfile
import textwrap
from collections.abc import Iterator
from pathlib import Path
from time import monotonic

from tests.sim.mutants.members import MEMBER_MUTANTS
from tests.support.chaos import namespaces
from tests.support.chaos.cluster import ChaosCluster, Ports, chaos_cluster
from tests.support.chaos.disks import can_mount
from tests.support.chaos.faults import MIXABLE, WITH_CABLES
from tests.support.chaos.journal import save
from tests.support.chaos.namespaces import Namespaces, NamespacesUnavailable
from tests.support.chaos.plan import plan_round
from tests.support.chaos.planted import planted
from tests.support.chaos.rounds import RoundResult, Rounds
from tests.support.programs.etcd_binaries import etcd_release

ROUNDS_PER_CLUSTER = 12
VIOLATIONS_SHOWN = 5
VIOLATION_CHARACTERS = 600


def main() -> int:
    options = parse_arguments()
    if options.netns:
        try:
            namespaces.enter(["-m", "tests.support.chaos", *sys.argv[1:]])
        except NamespacesUnavailable as error:
            print(error)
            return 2
    seed = options.seed or random.SystemRandom().randrange(1, 1_000_000)
    runs = Path(tempfile.mkdtemp(prefix="keydeck-chaos-"))
    print(f"seed {seed}; files of failed rounds are kept in {runs}", flush=True)
    has_disks = can_mount()
    if not has_disks:
        print("no power failures or full disks: they need root, loop devices and ext4", flush=True)
    results: list[RoundResult] = []
    began = monotonic()
    until = began + options.minutes * 60
    with may_be_interrupted():
        while monotonic() < until and len(results) < options.rounds:
            try:
                results.extend(one_cluster(options, seed, runs, len(results), until, has_disks))
            except AssertionError as error:
                print(f"a cluster did not start: {error}", flush=True)
                return 1
            if options.plant and results[-1].violations:
                print(f"caught after {monotonic() - began:.0f} s", flush=True)
                break
    print_summary(results)
    bad = [result for result in results if result.violations]
    if not bad:
        shutil.rmtree(runs, ignore_errors=True)
    return int(bool(bad) != bool(options.plant))


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="chaos", description=__doc__)
    parser.add_argument("--minutes", type=float, default=10)
    parser.add_argument("--rounds", type=int, default=1_000_000)
    parser.add_argument("--members", type=int, default=3)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--mixed", action="store_true", help="one member is a real etcd 3.5")
    parser.add_argument("--netns", action="store_true", help="members in network namespaces")
    parser.add_argument(
        "--plant",
        choices=MEMBER_MUTANTS,
        help="plant a bug in the members; succeeds when the bug is found",
    )
    parser.add_argument("--ports", default="0-0", help="FIRST-LAST; default: any free ports")
    return parser.parse_args()


@contextlib.contextmanager
def may_be_interrupted() -> Iterator[None]:
    try:
        yield
    except KeyboardInterrupt:
        print("interrupted", flush=True)


def one_cluster(
    options: argparse.Namespace,
    seed: int,
    runs: Path,
    done: int,
    until: float,
    has_disks: bool,
) -> Iterator[RoundResult]:
    """Run rounds on one cluster until a round fails, and keep the files of that round."""
    directory = runs / f"from-round-{done}"
    first, _, last = options.ports.partition("-")
    ports = Ports(int(first), int(last))
    etcd = etcd_command() if options.mixed else ()
    with chaos_cluster(
        directory,
        options.members,
        ports=ports,
        etcd=etcd,
        keydeck=planted(options.plant) if options.plant else (),
        has_disks=has_disks,
        in_namespaces=options.netns,
    ) as cluster:
        rounds = Rounds(cluster, seed)
        for number in range(done, min(done + ROUNDS_PER_CLUSTER, options.rounds)):
            if monotonic() > until:
                break
            result = one_round(rounds, cluster, seed, number)
            yield result
            if result.violations:
                print_violations(result.violations)
                print(f"kept in {save(directory / f'round-{number}', result)}", flush=True)
                return
    shutil.rmtree(directory, ignore_errors=True)


def one_round(rounds: Rounds, cluster: ChaosCluster, seed: int, number: int) -> RoundResult:
    rng = random.Random(seed * 1000 + number)
    has_disks = all(member.disk is not None for member in cluster.members)
    mixable = MIXABLE + WITH_CABLES if isinstance(cluster.network, Namespaces) else MIXABLE
    plan = plan_round(rng, has_disks=has_disks, mixable=mixable)
    result = rounds.run(plan, number)
    print(result, flush=True)
    result.evidence = result.evidence if result.violations else None
    return result


def etcd_command() -> tuple[str, ...]:
    return (str(etcd_release().etcd),)


def print_violations(violations: list[str]) -> None:
    """Print the first violations, which name the cause if it is known. The saved files have all."""
    for text in violations[:VIOLATIONS_SHOWN]:
        print(textwrap.shorten(text, VIOLATION_CHARACTERS), flush=True)
    if len(violations) > VIOLATIONS_SHOWN:
        print(f"and {len(violations) - VIOLATIONS_SHOWN} more")


def print_summary(results: list[RoundResult]) -> None:
    bad = [result for result in results if result.violations]
    print(
        f"{len(results)} rounds, {sum(r.operations for r in results)} operations, "
        f"{sum(r.unknown for r in results)} of unknown outcome, {len(bad)} rounds with violations"
    )
    for what, values in (
        ("failover", [r.failover_seconds for r in results if r.failover_seconds is not None]),
        ("write gap", [r.write_gap_seconds for r in results if r.write_gap_seconds is not None]),
    ):
        if values:
            values.sort()
            middle = values[len(values) // 2]
            print(f"{what}: {len(values)} times, median {middle:.2f} s, most {values[-1]:.2f} s")


if __name__ == "__main__":
    sys.exit(main())
