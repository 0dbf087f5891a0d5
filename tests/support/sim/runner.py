"""The simulator's command: replay one seed with its trace, or run many seeds.

    python -m tests.support.sim --seed 7             one run with its trace and result
    python -m tests.support.sim --minutes 60         new seeds for this long
    python -m tests.support.sim --runs 500 --jobs 2  this many seeds, on two cores

It stops at the first failing seed and prints the end of its trace, unless `--go-on` is given.
Failing seeds are appended to a file together with the violation.
"""

from __future__ import annotations

import argparse
import contextlib
import gc
import itertools
import multiprocessing
import signal
import sys
import time
import traceback
from dataclasses import dataclass
from multiprocessing.pool import Pool
from pathlib import Path

from kvserver.platform.compiled import is_compiled
from tests.support.sim.cluster import SECONDS, Cluster
from tests.support.sim.faults import PROFILES, Profile, profile_of
from tests.support.sim.world import Violation

FAILURES = Path(".cache/sim-failures.txt")
TRACE_LINES = 120
"""Number of lines at the end of a failing run's trace that are printed."""


@dataclass(frozen=True)
class Outcome:
    """The result of one run."""

    seed: int
    failure: str
    simulated_seconds: float
    operations: int
    acknowledged: int
    cpu_seconds: float


def run_seed(seed: int, seconds: float = SECONDS, profile: Profile | None = None) -> Outcome:
    started = time.process_time()
    gc.collect()  # garbage collection is off during a run
    cluster = Cluster(seed, seconds=seconds, profile=profile)
    failure = ""
    try:
        cluster.run()
    except Violation as violation:
        failure = str(violation)
    except Exception:
        failure = traceback.format_exc()
    return Outcome(
        seed,
        failure,
        cluster.world.now,
        len(cluster.history.operations),
        cluster.history.acknowledged,
        time.process_time() - started,
    )


def replay(
    seed: int, seconds: float = SECONDS, profile: str = "basic"
) -> tuple[str, list[str], str]:
    """Run a seed again; returns the failure or "", the trace and its hash."""
    cluster = Cluster(seed, seconds=seconds, profile=profile_of(seed, profile), keeps_trace=True)
    failure = ""
    try:
        cluster.run()
    except Exception:
        failure = traceback.format_exc()
    return failure, cluster.world.lines or [], cluster.world.trace_hash


def replay_command(seed: int, seconds: float, profile: str) -> str:
    shown = "" if seconds == SECONDS else f" SECONDS={seconds:g}"
    return f"make sim PROFILE={profile} SEED={seed}{shown}{' COMPILED=1' if is_compiled() else ''}"


def explain(seed: int, seconds: float, failure: str, profile: str = "basic") -> str:
    """Format a failure: the violation, the end of the trace and the command that replays it."""
    again, lines, _ = replay(seed, seconds, profile)
    tail = "\n".join(lines[-TRACE_LINES:])
    doubt = "" if again else "\n(the replay did not fail: the run is not deterministic)"
    command = replay_command(seed, seconds, profile)
    return f"{tail}\n\nseed {seed}: {failure}{doubt}\nreplay: {command}"


def run_seeds(arguments: argparse.Namespace) -> int:
    """Run seeds until the limit is reached or Ctrl-C is pressed; returns the number of failures.

    Runs that are in progress at the end are abandoned.
    """
    end = time.monotonic() + 60 * arguments.minutes if arguments.minutes else None
    first = arguments.first if arguments.first is not None else time.time_ns() // 1_000_000
    last = first + arguments.runs if arguments.runs else None
    seeds = range(first, last) if last is not None else itertools.count(first)
    tally = EventCounts(first)
    with (
        contextlib.suppress(multiprocessing.TimeoutError, StopIteration, KeyboardInterrupt),
        _workers(arguments.jobs) as pool,
    ):
        print(f"running from seed {first}", flush=True)
        # The pool reads seeds far ahead of the work, so the time is checked where results arrive.
        tasks = ((seed, arguments.seconds, arguments.profile) for seed in seeds)
        outcomes = pool.imap_unordered(_run_task, tasks)
        while True:
            left = None if end is None else max(end - time.monotonic(), 0)
            outcome = outcomes.next(left)
            tally.add(outcome)
            if outcome.failure:
                _report(outcome, arguments)
                if not arguments.go_on:
                    break
            if tally.runs % 25 == 0 or outcome.failure:
                print(f"{tally}, {tally.runs_per_hour:.0f} runs an hour and core", flush=True)
    print(f"{tally}, {tally.cpu_seconds:.0f} s of processor time", flush=True)
    return tally.failures


@dataclass
class EventCounts:
    """Totals over all runs so far."""

    first_seed: int
    runs: int = 0
    failures: int = 0
    simulated_seconds: float = 0.0
    cpu_seconds: float = 0.0

    def add(self, outcome: Outcome) -> None:
        self.runs += 1
        self.failures += bool(outcome.failure)
        self.simulated_seconds += outcome.simulated_seconds
        self.cpu_seconds += outcome.cpu_seconds

    @property
    def runs_per_hour(self) -> float:
        return 3600 * self.runs / max(self.cpu_seconds, 1e-9)

    def __str__(self) -> str:
        return (
            f"{self.runs} runs from seed {self.first_seed}, {self.simulated_seconds:.0f} simulated "
            f"seconds, {self.failures} failures"
        )


def _report(outcome: Outcome, arguments: argparse.Namespace) -> None:
    """Append a failing seed to the file of failures, and print it."""
    text = (
        f"seed {outcome.seed} ({arguments.profile}, {arguments.seconds:g} s): {outcome.failure}\n"
    )
    arguments.failures.parent.mkdir(parents=True, exist_ok=True)
    with arguments.failures.open("a") as file:
        file.write(text)
    if arguments.go_on:
        print(f"{text}replay:", replay_command(outcome.seed, arguments.seconds, arguments.profile))
    else:
        print(explain(outcome.seed, arguments.seconds, outcome.failure, arguments.profile))


def _workers(count: int) -> Pool:
    """Start worker processes with SIGINT blocked. Ctrl-C reaches all processes of the terminal, but
    only the parent should handle it and stop the workers."""
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
    try:
        return multiprocessing.Pool(count, maxtasksperchild=50)
    finally:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})


def _run_task(task: tuple[int, float, str]) -> Outcome:
    seed, seconds, profile = task
    return run_seed(seed, seconds, profile_of(seed, profile))


def main() -> int:
    parser = argparse.ArgumentParser(prog="sim", description=__doc__.splitlines()[0])
    parser.add_argument("--seed", type=int, help="replay this seed and print its trace")
    parser.add_argument("--profile", choices=PROFILES, default="full", help="the features to use")
    parser.add_argument("--minutes", type=float, default=0.0, help="run seeds for this long")
    parser.add_argument("--runs", type=int, default=0, help="run this many seeds")
    parser.add_argument("--first", type=int, help="first seed of many; default: a random one")
    parser.add_argument("--seconds", type=float, default=SECONDS, help="simulated, of each run")
    parser.add_argument("--jobs", type=int, default=1, help="number of worker processes")
    parser.add_argument("--go-on", action="store_true", help="continue after a failing seed")
    parser.add_argument("--failures", type=Path, default=FAILURES, help="file for failing seeds")
    arguments = parser.parse_args()
    if arguments.seed is not None:
        failure, lines, digest = replay(arguments.seed, arguments.seconds, arguments.profile)
        print("\n".join(lines))
        print(f"\nseed {arguments.seed}: {failure or 'all is well'}\ntrace {digest}")
        return bool(failure)
    if not arguments.minutes and not arguments.runs:
        parser.error("one of --seed, --minutes and --runs is needed")
    return bool(run_seeds(arguments))


if __name__ == "__main__":
    sys.exit(main())
