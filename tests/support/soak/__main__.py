"""Runs the soak test: `make soak MINUTES=60`. The data is in TMPDIR, and needs about 3 GB."""

from __future__ import annotations

import argparse
import csv
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

from tests.support.members.clusters import SECONDS_MAX
from tests.support.members.servers import wait_until
from tests.support.soak.deployment import Deployment
from tests.support.soak.growth import COUNTS, RETAINED, TOLERANCES, Sample, growing
from tests.support.soak.load import PARTS, Load
from tests.support.soak.plot import plot

WARM_UP_REVISIONS = 30_000
"""After that many, a member with default settings has its five WAL segments."""
SAMPLES_MIN = 30


def soak(
    minutes: float, rate: float, output: Path, compactions: int, flags: Sequence[str] = ()
) -> list[str]:
    """Run the test, write samples, plot and logs to `output`, and return the problems."""
    backup_seconds = min(300, 60 * minutes / 12)
    compaction_seconds = min(300, 60 * minutes / compactions)
    output.mkdir(parents=True, exist_ok=True)
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="keydeck-soak-")))
        stack.callback(_keep_logs, directory, output)
        system = Deployment(stack, directory, backup_seconds, flags)
        wait_until(lambda: system.backup_lag_seconds() is not None, SECONDS_MAX, "a backup", 0.2)
        load = Load(stack, system, rate, compaction_seconds)
        times, samples, warm = _record(system, load, minutes, output / "samples.csv")
        load.stop()
        print("Done:", ", ".join(f"{part} {load.done[part]}" for part in PARTS))
        plot(times, samples, times[min(warm, len(times) - 1)], output / "soak.svg")
        return _judge(times, samples, warm) + _check(system, load)


def _keep_logs(directory: Path, output: Path) -> None:
    for log in (*directory.glob("*.log"), *directory.glob("m?/*.log")):
        shutil.copy(log, output / "-".join(log.relative_to(directory).parts))


def _record(
    system: Deployment, load: Load, minutes: float, path: Path
) -> tuple[list[float], list[Sample], int]:
    """Return the minutes of the samples, the samples, and how many belong to the warm-up. A short
    run on a slow machine takes longer, so that all parts of the load get their turn."""
    times, samples, warm, p99, began = [0.0], [], 0, 0.0, time.monotonic()
    with path.open("w", buffering=1) as file:
        rows = csv.writer(file)
        while times[-1] < minutes or len(samples) < SAMPLES_MIN or _waits(load, times[-1]):
            time.sleep(min(10, max(1, minutes / 6)))
            latencies, load.latencies = sorted(load.latencies) or [p99], []
            p99 = latencies[len(latencies) * 99 // 100]
            sample = {**system.measure(), ("p99 latency (ms)", "clients"): 1000 * p99}
            if not samples:
                rows.writerow(["minute", "revision", *(f"{name}: {what}" for what, name in sample)])
            times.append((time.monotonic() - began) / 60)
            samples.append(sample)
            rows.writerow(round(x, 3) for x in (times[-1], min(load.watched), *sample.values()))
            warm += times[-1] < minutes / 3 or min(load.watched) < WARM_UP_REVISIONS
    return times[1:], samples, warm


def _waits(load: Load, minutes: float) -> bool:
    return minutes < 5 and not load.failures and not all(load.done[part] for part in PARTS)


def _judge(times: list[float], samples: list[Sample], warm: int) -> list[str]:
    if warm > len(samples) / 2:
        print(f"Only descriptors and threads are judged: the rest needs {WARM_UP_REVISIONS} writes")
        print("in the first half of the run to warm up.")
        return growing(samples[len(samples) // 3 :], COUNTS)
    print(f"The warm-up ended after {times[warm]:.0f} minutes.")
    for (measure, name), value in samples[-1].items():
        if measure in RETAINED:
            hourly = 60 * (value - samples[warm][measure, name]) / (times[-1] - times[warm])
            print(f"Not judged: {measure} of {name} gains {hourly:.1f} an hour", RETAINED[measure])
    return growing(samples[warm:], list(TOLERANCES))


def _check(system: Deployment, load: Load) -> list[str]:
    revision = min(client.revision() for client in load.clients)  # leases still expire
    wait_until(lambda: load.failures or min(load.watched) >= revision, SECONDS_MAX, "all events")
    problems = [f"{count} times: {failure}" for failure, count in load.failures.items()]
    problems += [f"the load had no {part}" for part in PARTS if not load.done[part]]
    if len({client.hash_kv(revision).hash for client in load.clients}) > 1:
        problems.append(f"the members' hashes differ at revision {revision}")
    with system.console.database() as database:
        if not database.execute("select 1 from console_sample where is_up").fetchone():
            problems.append("the console has recorded no samples")
    if not system.restores(revision):
        problems.append(f"the backup can't restore revision {revision}")
    return problems


def main() -> int:
    parser = argparse.ArgumentParser(prog="soak", description=__doc__)
    parser.add_argument("--minutes", type=float, default=60)
    parser.add_argument("--rate", type=float, default=20, help="transactions a second")
    parser.add_argument("--compactions", type=int, default=12, help="at least 12 an hour")
    parser.add_argument("--output", type=Path, default=Path("build/soak"))
    parser.add_argument("flags", nargs="*", help="flags for the members, after --")
    options = parser.parse_args()
    if min(options.minutes, options.rate, options.compactions) <= 0:
        parser.error("--minutes, --rate and --compactions must be positive")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    print(f"Samples, plot and logs go to {options.output}.", flush=True)
    problems = soak(**vars(options))
    print("\n".join(f"FAILED: {problem}" for problem in problems) or "Passed.")
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
