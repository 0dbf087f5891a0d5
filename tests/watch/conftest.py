from __future__ import annotations

import pytest

from tests.watch.fakes import HubHarness


@pytest.fixture
def harness() -> HubHarness:
    return HubHarness()


@pytest.fixture
def at_revision_6() -> HubHarness:
    """A hub over the store of the spec's cases: k0 to k4, put at revisions 2 to 6."""
    harness = HubHarness()
    for number in range(5):
        harness.put(b"k%d" % number)
    return harness
