"""When the operator compares the members' data, and what a difference leads to."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from itertools import product
from typing import Any

import pytest

from kvserver.client import Client
from kvserver.testing import running_cluster, running_member
from kvserver.tools.operator.hashes import (
    REPEAT_SECONDS,
    RETRY_SECONDS,
    HashCheck,
    lacks_write,
    read_hashes,
)
from kvserver.tools.operator.plan import disagreement, plan, serving
from kvserver.tools.operator.steps import Wait
from tests.support.servers import wait_until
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


def test_failed_comparison_is_repeated_ever_more_rarely_and_finds_no_member_equal() -> None:
    check = HashCheck()
    for step, found in enumerate(({}, {}, SAME)):
        check.differences({}, RUNNING, found.copy, step * RETRY_SECONDS)
        assert check.has_failed and not check.equal
    check.differences({}, RUNNING, SAME.copy, 3 * RETRY_SECONDS)
    assert (check.has_failed, check.equal) == (False, {*RUNNING})


@pytest.fixture
def pair() -> Iterator[tuple[Client, Client]]:
    """The clients of two separate members that have the same data, at revision 7."""
    with (
        running_member() as a,
        running_member() as b,
        Client(a.endpoint) as first,
        Client(b.endpoint) as second,
    ):
        for client in [first, second] * 6:
            client.put("k", "v")
        yield first, second


def distinct(first: Client, second: Client) -> int:
    return len({*read_hashes({"a": first, "b": second}).values()})


def test_compaction_is_a_difference_only_if_a_member_lacks_it(pair: tuple[Client, Client]) -> None:
    first, second = pair
    assert distinct(*pair) == 1
    first.compact(5, physical=True)
    assert distinct(*pair) == 2
    # Their stored hashes of revision 7 cover different ranges, as after the restart of one.
    for client in (first, second):
        client.compact(7, physical=True)
    assert distinct(*pair) == 1


def test_write_that_a_member_lacks_or_replaced_is_a_difference(pair: tuple[Client, Client]) -> None:
    for client, value in zip(pair, "ab", strict=True):
        client.put("k", value)
        assert distinct(*pair) == 2


@pytest.mark.parametrize(
    "change",
    [
        lambda client, name: client.delete_user(name),
        lambda client, name: client.delete_role(name),
        lambda client, name: client.grant_role("a", name),
        lambda client, name: client.grant_permission("a", "read", name),
        lambda client, name: name == "a" and client.change_password(name, "new"),
        lambda client, name: client.grant_lease(600, lease=ord(name)),
    ],
    ids=["user", "role", "grant", "permission", "password", "lease"],
)
def test_other_users_or_leases_are_a_difference(pair: tuple[Client, Client], change: Any) -> None:
    for client, name in product(pair, "ab"):
        client.add_user(name, None)
        client.add_role(name)
    assert distinct(*pair) == 1
    for client, name in zip(pair, "ab", strict=True):
        change(client, name)
    assert distinct(*pair) == 2


def test_missing_write_starts_a_comparison_early(pair: tuple[Client, Client]) -> None:
    check, clients = HashCheck(), dict(zip("ab", pair, strict=True))
    is_suspect = partial(lacks_write, clients)
    assert not check.differences({}, RUNNING, SAME.copy, 0, is_suspect)
    assert not check.differences({}, RUNNING, FORKED.copy, 1, is_suspect)
    clients["a"].put("k", "v")
    assert check.differences({}, RUNNING, FORKED.copy, 2, is_suspect)


def test_healthy_members_do_not_differ_during_writes_and_compactions_or_after_a_restart() -> None:
    with running_cluster() as cluster, Client(cluster.endpoints) as client:
        clients = {url: client.with_options(endpoint=url) for url in cluster.endpoints}

        def write() -> None:
            for number in range(50):
                client.put(f"k{number % 3}", "v")
                client.grant_lease(600)
                client.grant_lease(600, lease=1)
                client.delete("k1")
                client.revoke_lease(1)
                if number % 10 == 0:
                    client.add_role(str(number))
                client.compact(client.revision())

        with ThreadPoolExecutor(1) as threads:
            writing = threads.submit(write)
            while not writing.done():
                assert len({*read_hashes(clients).values()}) <= 1 and not lacks_write(clients)
            writing.result()
        cluster.members[0].stop()
        cluster.members[0].start()
        wait_until(lambda: len({*read_hashes(clients).values()}) == 1, 60, "the hashes are equal")


def test_different_data_under_one_leader_is_a_split_and_only_the_majority_serves() -> None:
    world = World(3)
    settle(world)
    first, second, third = world.pods
    state = replace(world.observe(), replicas=1, hashes={first: 8, second: 7, third: 7})
    assert plan(state) == Wait(disagreement(state), True) and serving(state) == {second, third}
    state = replace(state, members=None)
    assert disagreement(state) and serving(state) == {second, third}
