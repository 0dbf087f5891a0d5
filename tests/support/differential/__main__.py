"""Runs one cluster per seed until the time is over or a run fails."""

from __future__ import annotations

import argparse
import itertools
import secrets
import shutil
import sys
import tempfile
import time
from pathlib import Path

from tests.support.differential.run import run
from tests.support.programs.etcd_binaries import etcd_release


def main() -> int:
    parser = argparse.ArgumentParser(prog="make differential", description=__doc__)
    parser.add_argument("--minutes", type=float, help="default: 5, or one run with --seed")
    parser.add_argument("--seed", type=int, help="the first seed; default: a random one")
    parser.add_argument("--etcd", default="3.7", help="a release, such as 3.5 or 3.5.16")
    parser.add_argument("--requests", type=int, default=3000, help="in each run")
    options = parser.parse_args()
    minutes = options.minutes or (5 if options.seed is None else 0)
    end = time.monotonic() + minutes * 60
    release = etcd_release(options.etcd)
    for seed in itertools.count(secrets.randbelow(10**9) if options.seed is None else options.seed):
        directory = Path(tempfile.mkdtemp(prefix="keydeck-differential-"))
        try:
            outcomes = run(directory, release, seed, options.requests)
        except AssertionError as error:
            print(f"seed {seed}: {error}\nThe members' logs and data are in {directory}")
            print(f"To repeat it: make differential SEED={seed} ETCD={options.etcd}")
            return 1
        shutil.rmtree(directory)
        print(f"seed {seed}: equal; {outcomes['ok']} of {outcomes.total()} succeeded", flush=True)
        if time.monotonic() > end:
            break
    return 0


if __name__ == "__main__":
    sys.exit(main())
