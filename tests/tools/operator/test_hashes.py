"""When the operator compares the members' data, and what a difference leads to."""

from __future__ import annotations

from dataclasses import replace

from kvserver.client import Client
from kvserver.testing import running_member
from kvserver.tools.operator.hashes import REPEAT_SECONDS, HashCheck, read_hashes
from kvserver.tools.operator.plan import disagreement, plan, serving
from kvserver.tools.operator.steps import Wait
from tests.tools.operator.histories import settle
from tests.tools.operator.world import World

RUNNING = {"a": "1", "b": "2", "c": "3"}
SAME, FORKED = {"a": 7, "b": 7, "c": 7}, {"a": 7, "b": 7, "c": 8}


def test_hashes_are_read_again_only_after_a_restart_or_a_long_time() -> None:
    for containers, now in ((RUNNING | {"c": "4"}, 2.0), (RUNNING, REPEAT_SECONDS)):
        check = HashCheck()
        assert not check.differences({}, RUNNING, SAME.copy, 0)
        assert not check.differences({}, RUNNING, FORKED.copy, 1)
        for _ in range(2):  # the first result isn't stored
            assert check.differences({}, containers, FORKED.copy, now) == FORKED


def test_difference_outlasts_a_restart_errors_and_a_stop_until_the_member_is_retired() -> None:
    check, others = HashCheck(), {"a": "1", "b": "5"}
    assert check.differences(FORKED, RUNNING, dict, REPEAT_SECONDS)
    assert check.differences(FORKED, others, SAME.copy, REPEAT_SECONDS)
    assert not check.differences({"a": 7, "b": 7}, others, dict, REPEAT_SECONDS)


def test_compaction_is_a_difference_only_if_a_member_lacks_it() -> None:
    with (
        running_member() as a,
        running_member() as b,
        Client(a.endpoint) as first,
        Client(b.endpoint) as second,
    ):
        clients = {"a": first, "b": second}
        for client in [first, second] * 6:
            client.put("k", "v")

        def distinct() -> list[int]:
            return [len({*read_hashes(clients, revision).values()}) for revision in (4, 7)]

        assert distinct() == [1, 1]
        first.compact(5, physical=True)
        assert distinct() == [2, 2]
        second.compact(5, physical=True)
        assert distinct() == [0, 1]


def test_different_data_under_one_leader_is_a_split_and_only_the_majority_serves() -> None:
    world = World(3)
    settle(world)
    first, second, third = world.pods
    state = replace(world.observe(), replicas=1, hashes={first: 8, second: 7, third: 7})
    assert plan(state) == Wait(disagreement(state), True) and serving(state) == {second, third}
