"""`python -m bench`: compares Keydeck with etcd on this machine, and prints Markdown tables."""

from __future__ import annotations

import argparse
import os
from collections.abc import Callable, Sequence
from functools import partial

from bench import (
    apiserver,
    bystander,
    calls,
    commands,
    operations,
    size,
    sizing,
    throughput,
    unequal_disks,
)
from bench.clusters import WrongResult
from bench.throughput import Setup
from kvserver.platform.compiled import COMPILED_VARIABLE, compiled_directory
from tests.support.programs.etcd_binaries import etcd_release

TABLES: dict[str, tuple[str, Callable[[int, float], str]]] = {
    "tls": (
        "Three members with mutual TLS",
        lambda rounds, scale: throughput.compare(rounds, scale, Setup()),
    ),
    "user": (
        "Three members with mutual TLS and a user",
        lambda rounds, scale: throughput.compare(rounds, scale, Setup(has_user=True)),
    ),
    "apiserver": ("Three members under a load like Kubernetes'", apiserver.compare),
    "calls": ("Each kind of call, one at a time, on three members", calls.compare),
    "commands": ("kvctl and kvutl, without their start", commands.compare),
    "unequal": ("Three members, of which one has a slower disk", unequal_disks.compare),
    "bystander": ("Ten repeating lists of 5 MB on the same TLS connection", bystander.compare),
    "operations": ("Restore, save, restart and join", operations.compare),
    "sizing": ("The leader's CPU time for each call", sizing.compare),
    "small": ("Millions of small values", partial(size.compare, data=size.SMALL_VALUES)),
    "large": ("Gigabytes of large values", partial(size.compare, data=size.LARGE_VALUES)),
    "cold": (
        "Gigabytes of large values that aren't in the page cache",
        partial(size.compare, data=size.LARGE_VALUES, is_cold=True),
    ),
}
"""The title of each table, and the function that measures it."""
ONLY_BY_NAME = {"small", "large", "cold"}
"""Each round of these takes ten minutes or more, and up to 30 GB of disk space."""


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m bench", description=__doc__)
    parser.add_argument("--only", action="append", choices=TABLES, help="measure only this table")
    parser.add_argument("--rounds", type=int, default=5, help="rounds for each server (default: 5)")
    parser.add_argument(
        "--scale", type=float, default=1.0, help="multiplies the numbers of calls and keys"
    )
    options = parser.parse_args(arguments)
    if options.rounds < 1 or options.scale <= 0:
        parser.error("--rounds and --scale must be positive")
    is_compiled = os.environ.get(COMPILED_VARIABLE) != "0" and compiled_directory()
    print(
        f"Keydeck ({'compiled' if is_compiled else 'not compiled'}) and etcd "
        f"{etcd_release().version}, {len(os.sched_getaffinity(0))} cores, {options.rounds} rounds. "
        "Ratios are Keydeck's value divided by etcd's: median (lowest to highest)."
    )
    for name in options.only or [name for name in TABLES if name not in ONLY_BY_NAME]:
        title, measure = TABLES[name]
        print(f"\n## {title}\n", flush=True)
        try:
            print(measure(options.rounds, options.scale), flush=True)
        except WrongResult as error:
            raise SystemExit(str(error)) from None


if __name__ == "__main__":
    main()
