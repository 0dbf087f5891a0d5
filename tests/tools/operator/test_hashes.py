"""When the operator compares the members' data, and what a difference leads to."""

from __future__ import annotations

from dataclasses import replace

from kvserver.tools.operator.hashes import REPEAT_SECONDS, HashCheck
from kvserver.tools.operator.plan import disagreement, plan, serving
from kvserver.tools.operator.steps import Wait
from tests.tools.operator.histories import settle
from tests.tools.operator.world import World

RUNNING = {"a": "1", "b": "2", "c": "3"}
SAME, FORKED = {"a": 7, "b": 7, "c": 7}, {"a": 7, "b": 7, "c": 8}


def test_hashes_are_read_again_only_after_a_restart_or_a_long_time() -> None:
    for containers, now in ((RUNNING | {"c": "4"}, 2.0), (RUNNING, REPEAT_SECONDS)):
        check = HashCheck()
        assert not check.differences("abc", RUNNING, SAME.copy, 0)
        assert not check.differences("abc", RUNNING, FORKED.copy, 1)
        assert check.differences("abc", containers, FORKED.copy, now) == FORKED


def test_difference_outlasts_errors_and_a_stop_until_the_member_is_retired() -> None:
    check, others = HashCheck(), {"a": "1", "b": "5"}
    assert check.differences("abc", RUNNING, FORKED.copy, 0)
    assert check.differences("abc", RUNNING, dict, REPEAT_SECONDS)
    assert check.differences("abc", others, SAME.copy, REPEAT_SECONDS)
    assert not check.differences("ab", others, dict, REPEAT_SECONDS)


def test_different_data_under_one_leader_is_a_split_and_only_the_majority_serves() -> None:
    world = World(3)
    settle(world)
    first, second, third = world.pods
    state = replace(world.observe(), replicas=1, hashes={first: 8, second: 7, third: 7})
    assert plan(state) == Wait(disagreement(state), True) and serving(state) == {second, third}
