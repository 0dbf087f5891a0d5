"""`python -m bench`: start both servers, run every measure on both, print the table."""

from __future__ import annotations

import argparse
import contextlib
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from bench import cluster
from bench.connection import ReplyFailed
from bench.control_plane import list_objects, many_leases, many_watchers
from bench.delays import long_operations, watch_during_large_responses
from bench.measures import FULL, MEASURES, QUICK, Measure, Run, Scale, WrongResult, load_small
from bench.report import Samples, table
from bench.targets import NO_SECURITY, Security, Target, etcd_target, keydeck_target
from kvserver.testing.process import ServerFailed
from tests.support.etcd_binaries import (
    REPOSITORY,
    EtcdRelease,
    etcd_release,
    release_at,
)

OUT = REPOSITORY / "bench" / "out"
ALL_MEASURES = (
    *MEASURES,
    Measure("list-objects", list_objects),
    Measure("many-watchers", many_watchers),
    Measure("many-leases", many_leases, fresh=True),
    Measure("watch-large", watch_during_large_responses),
    Measure("long-operations", long_operations, fresh=True),
)


def arguments(argv: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench", description=__doc__)
    parser.add_argument("--quick", action="store_true", help="small amounts, a few minutes")
    parser.add_argument("--etcd", metavar="PATH", help="the etcd binary to compare with")
    parser.add_argument("--subject-etcd", metavar="PATH", help="an etcd instead of Keydeck")
    parser.add_argument("--tls", action="store_true", help="clients use TLS, with both servers")
    names = [measure.name for measure in (*ALL_MEASURES, *cluster.MEASURES)]
    parser.add_argument("--only", action="append", choices=names, help="only this measure")
    parser.add_argument("--keys", type=int, help="number of keys in the large keyspace")
    parser.add_argument("--auth", action="store_true", help="clients log in, with both servers")
    parser.add_argument("--cluster", type=int, choices=(3, 5), help="compare clusters of this size")
    parser.add_argument("--keep", action="store_true", help="keep data directories and logs")
    options = parser.parse_args(argv)
    available = [m.name for m in (cluster.MEASURES if options.cluster else ALL_MEASURES)]
    for name in options.only or ():
        if name not in available:
            parser.error(f"{name} is measured {'without' if options.cluster else 'with'} --cluster")
    return options


def _release(path: str | None) -> EtcdRelease:
    return release_at(Path(path)) if path else etcd_release()


class Pairs:
    """Creates pairs of targets (reference, subject) with new data directories."""

    def __init__(self, options: argparse.Namespace, data: Path) -> None:
        self._reference = _release(options.etcd)
        self._subject = _release(options.subject_etcd) if options.subject_etcd else None
        self._data = data
        security = Security.with_tls(data) if options.tls else NO_SECURITY
        self._security = replace(security, wants_auth=options.auth)
        self._pair_count = 0

    @contextlib.contextmanager
    def running(self) -> Iterator[tuple[Target, Target]]:
        self._pair_count += 1
        security = self._security
        before = self._data / f"{self._pair_count}-reference"
        reference = etcd_target(self._reference, before, security=security)
        at = self._data / f"{self._pair_count}-subject"
        if self._subject is None:
            subject = keydeck_target(at, security)
        else:
            label = f"subject etcd {self._subject.version}"
            subject = etcd_target(self._subject, at, label, security)
        try:
            reference.start()
            subject.start()
            yield reference, subject
        finally:
            reference.stop()
            subject.stop()


def run_measure(measure: Measure, run: Run, pair: tuple[Target, Target], samples: Samples) -> None:
    """Run all rounds of one benchmark, alternating the order of the two targets."""
    rounds = 1 if measure.fresh else run.scale.rounds
    for number in range(rounds):
        sides = (0, 1) if number % 2 == 0 else (1, 0)
        for side in sides:
            target = pair[side]
            began = time.perf_counter()
            try:
                sample = measure.measure(run, target)
            except (ReplyFailed, WrongResult, OSError) as failure:
                samples.notes.append(f"- **{measure.name} failed on {target.label}**: {failure}")
                print(f"  {target.label}: FAILED: {failure}", file=sys.stderr, flush=True)
                continue
            samples.add(side, sample)
            shown = ", ".join(f"{name} {value:,.4g}" for name, value in sample.values.items())
            took = time.perf_counter() - began
            print(f"  {target.label}: {shown} ({took:.1f} s)", file=sys.stderr, flush=True)


def note_loop_lag(measure: str, pair: tuple[Target, Target], samples: Samples) -> None:
    with contextlib.suppress(OSError):
        lag = pair[1].loop_lag_seconds()
        if lag is not None:
            samples.notes.append(f"- worst event-loop lag up to {measure}: {lag * 1e3:.1f} ms")


def note_calls(samples: Samples) -> None:
    """Count function calls per request in a separate process, so that profiling doesn't slow the
    load."""
    print("Python calls per request", file=sys.stderr, flush=True)
    command = [sys.executable, "-m", "bench.calls"]
    process = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, check=True)
    samples.notes += [f"- {line}" for line in process.stdout.splitlines()]


def clusters(options: argparse.Namespace, scale: Scale, data: Path) -> int:
    """Compare clusters and print one table."""
    subject = _release(options.subject_etcd) if options.subject_etcd else None
    chosen = [m for m in cluster.MEASURES if not options.only or m.name in options.only]
    try:
        with cluster.running(_release(options.etcd), subject, options.cluster, data) as pair:
            samples = cluster.measure_clusters(Run(scale), chosen, pair, run_measure)  # type: ignore[arg-type]
    except ServerFailed as failure:
        print(failure, file=sys.stderr)
        return 1
    finally:
        if not options.keep:
            shutil.rmtree(data, ignore_errors=True)
    title = [
        f"# {pair[1].label} compared with {pair[0].label}",
        "",
        f"{os.cpu_count()} cores, {time.strftime('%Y-%m-%d %H:%M')}, all members and the generator "
        "on one machine.",
    ]
    report = table(samples, title)
    print(report)
    (OUT / f"{time.strftime('%Y%m%d-%H%M%S')}-cluster.md").write_text(report)
    return 1 if any("failed on" in note for note in samples.notes) else 0


def main(argv: list[str]) -> int:
    options = arguments(argv)
    scale = QUICK if options.quick else FULL
    if options.keys:
        scale = replace(scale, keys=options.keys)
    data = OUT / f"data-{os.getpid()}"
    data.mkdir(parents=True)
    if options.cluster:
        return clusters(options, scale, data)
    chosen = [m for m in ALL_MEASURES if not options.only or m.name in options.only]
    pairs = Pairs(options, data)
    run = Run(scale)
    samples = Samples(("etcd", "Keydeck"))
    if not options.subject_etcd:
        note_calls(samples)
    try:
        with pairs.running() as shared:
            samples.labels = (shared[0].label, shared[1].label)
            for target in shared:
                load_small(run, target)
            for measure in (m for m in chosen if not m.fresh):
                print(f"{measure.name}", file=sys.stderr, flush=True)
                run_measure(measure, run, shared, samples)
                note_loop_lag(measure.name, shared, samples)
        for measure in (m for m in chosen if m.fresh):
            print(f"{measure.name}", file=sys.stderr, flush=True)
            with pairs.running() as pair:
                run_measure(measure, run, pair, samples)
                note_loop_lag(measure.name, pair, samples)
    except ServerFailed as failure:
        print(failure, file=sys.stderr)
        return 1
    finally:
        if not options.keep:
            shutil.rmtree(data, ignore_errors=True)
    title = [
        f"# Keydeck compared with etcd ({'quick' if options.quick else 'full'} run)",
        "",
        f"{os.cpu_count()} cores, {time.strftime('%Y-%m-%d %H:%M')}, {scale.keys:,} keys in the "
        "large keyspace, both servers and the generator on one machine."
        + (" Clients use TLS." if options.tls else "")
        + (" Clients have logged in." if options.auth else ""),
    ]
    report = table(samples, title)
    print(report)
    (OUT / f"{time.strftime('%Y%m%d-%H%M%S')}.md").write_text(report)
    return 1 if any("failed on" in note for note in samples.notes) else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
