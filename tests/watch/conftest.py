from __future__ import annotations

import pytest

from tests.watch.fakes import Bench


@pytest.fixture
def bench() -> Bench:
    return Bench()


@pytest.fixture
def at_six() -> Bench:
    """The store of the spec's cases: k0..k4 put at revisions 2..6."""
    bench = Bench()
    for number in range(5):
        bench.put(b"k%d" % number)
    return bench
