"""Runs takeovers of etcd clusters until one fails: `make takeover MINUTES=10`. `SEED=n` replays one
run, or sets the first seed if `MINUTES` is also given."""

from __future__ import annotations

import argparse
import contextlib
import io
import itertools
import random
import shutil
import sys
import tempfile
import traceback
from pathlib import Path
from time import monotonic

from tests.support.takeover.plan import plan_of
from tests.support.takeover.run import take_over

MINUTES_DEFAULT = 10


def main() -> int:
    parser = argparse.ArgumentParser(prog="takeover", description=__doc__)
    parser.add_argument("--minutes", type=float)
    parser.add_argument("--seed", type=int)
    options = parser.parse_args()
    is_fresh = options.seed is None
    first = random.SystemRandom().randrange(1_000_000) if is_fresh else options.seed
    until = monotonic() + 60 * (options.minutes or is_fresh * MINUTES_DEFAULT)
    for seed in itertools.count(first):
        plan, began = plan_of(seed), monotonic()
        directory = Path(tempfile.mkdtemp(prefix="keydeck-takeover-"))
        print(plan, flush=True)
        try:
            with contextlib.redirect_stdout(io.StringIO()):  # hide kvutl's output
                writes = take_over(plan, directory)
        except Exception:
            traceback.print_exc()
            print(f"files and logs are kept in {directory}\nreplay: make takeover SEED={seed}")
            return 1
        shutil.rmtree(directory)
        print(f"  passed in {monotonic() - began:.0f} s with {writes} writes", flush=True)
        if monotonic() >= until:
            break
    return 0


if __name__ == "__main__":
    sys.exit(main())
