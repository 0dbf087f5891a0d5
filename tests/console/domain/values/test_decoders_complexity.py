"""Values that are crafted to be expensive are decoded in linear time."""

from __future__ import annotations

import os
import resource
import subprocess
import sys

import pytest

from tests.support.programs.etcd_binaries import REPOSITORY

CPU_SECONDS_MAX = 40
"""The CPU limit for all values. They need a tenth of it; with quadratic time, each needs a
minute."""

MEMORY_BYTES_MAX = 1024**3

READ_ALL = r"""
import gzip
from console.domain.values import decoders, diff

size = 60_000
values = [
    b"a: 1\nb:" + b" \t" * (size // 2) + b"1\n",
    b"a: 1\nb: |" + b"\n " * (size // 2) + b"1\n",
    b"a: 1\nb: [" + b"x, " * (size // 3) + b"]\n",
    b"[" * 900 + b"1," * 700_000 + b"1" + b"]" * 900,
    b" " * 1_000_000,
    gzip.compress(bytes(10_000_000)) * 150,
    b"\xdd\x00\x07\x00\x00" * 1000 + bytes(500_000),
]
for value in values:
    for decoder in decoders.fitting(value):
        decoder.decode(value)

old, new = ("".join(f"{side}{n}\nshared\n" for n in range(2_400)) for side in ("a", "b"))
assert diff.compare(old, new).added
assert diff.merge(old, new, old) == new
"""


@pytest.mark.integration
def test_hostile_values_are_read_in_bounded_time_and_memory() -> None:
    def limit() -> None:
        resource.setrlimit(resource.RLIMIT_CPU, (CPU_SECONDS_MAX, CPU_SECONDS_MAX))
        resource.setrlimit(resource.RLIMIT_AS, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))

    done = subprocess.run(
        [sys.executable, "-c", READ_ALL],
        cwd=REPOSITORY,
        env=os.environ | {"PYTHONPATH": str(REPOSITORY)},
        capture_output=True,
        text=True,
        check=False,
        preexec_fn=limit,
    )
    assert done.returncode == 0, done.stderr[-2000:] or f"ended by signal {-done.returncode}"
