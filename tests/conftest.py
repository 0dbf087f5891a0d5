"""Settings for all tests. See also the plugins `environment` and `tiers` in tests/support.

Hypothesis generates the same examples in every run, without deadlines. With
`--hypothesis-profile=random` each run gets new examples.
"""

import gc

import pytest
from hypothesis import HealthCheck, settings

pytest.register_assert_rewrite("tests.compat", "tests.e2e", "tests.kubernetes_node")
gc.disable()  # until the tests are collected, which then takes a third less time

HOWEVER_SLOW = settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.register_profile("same", HOWEVER_SLOW, derandomize=True)
settings.register_profile("random", HOWEVER_SLOW, derandomize=False)
settings.load_profile("same")


def pytest_collection_finish() -> None:
    gc.freeze()
    gc.set_threshold(50_000)  # as in a member; by default, collections are frequent
    gc.enable()
