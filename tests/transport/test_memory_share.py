"""Work waits for a share of the memory budget, fairly and without deadlocks."""

from __future__ import annotations

from functools import partial

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvserver.transport.memory_share import ORDINARY_BYTES, SMALL_BYTES, MemoryAccount, Share
from tests.support.members.manual_loop import ManualLoop

MB = 1_000_000


def accounts(count: int, loop: ManualLoop | None = None) -> list[MemoryAccount]:
    share = Share("test", 10 * MB, (loop or ManualLoop()).scheduler.requests)
    return [MemoryAccount(share) for _ in range(count)]


def test_one_connection_takes_at_most_half_of_a_share() -> None:
    greedy, other = accounts(2)
    while greedy.has_room(MB):
        greedy.hold(object(), MB)
    assert greedy.used_bytes == 4 * MB
    assert other.has_room(MB)
    assert greedy.has_room(SMALL_BYTES)


def test_ordinary_work_leaves_room_for_smaller_work() -> None:
    *stalled, other = accounts(20)
    for account in stalled:
        while account.has_room(MB):
            account.add_unsent(MB)
        assert account.has_room(30_000)
    assert other.has_room(100_000)


@pytest.mark.integration
@given(st.lists(st.tuples(st.integers(0, 3), st.integers(ORDINARY_BYTES + 1, 99 * MB) | st.none())))
def test_no_large_work_takes_the_room_of_ordinary_work(steps) -> None:
    share = Share("test", 64 * MB)
    connections = [MemoryAccount(share) for _ in range(4)]
    for connection, size in steps:
        account = connections[connection]
        if size is None:
            account.release(next(iter(account.holds), None))
        elif account.has_room(size):
            account.hold(object(), size)
        else:
            account.wait(object(), size, lambda: None)
        assert all(one.has_room(ORDINARY_BYTES) for one in connections)


def test_stream_that_waits_for_a_large_message_is_notified_of_room_for_a_small_one() -> None:
    loop = ManualLoop()
    holder, stream = accounts(2, loop)
    notified: list[int] = []
    holder.hold("huge", 100 * MB)
    for size in (50 * MB, MB, 60 * MB):
        stream.notify_room("watches", size, partial(notified.append, size))
    stream.share.admit_waiting()
    loop.run()
    assert notified == [MB]


def test_huge_response_leaves_room_for_others_but_not_for_a_second_huge_one() -> None:
    first, second = accounts(2)
    assert first.has_room(100 * MB)
    first.hold("huge", 100 * MB)
    first.share.recount([first, second])
    assert second.has_room(MB)
    assert not second.has_room(100 * MB)


def test_anonymous_connections_do_not_make_users_wait() -> None:
    holder, anonymous, user = accounts(3)
    user.is_anonymous = False
    holder.hold("first", 10 * MB)
    holder.hold("second", 10 * MB)
    assert user.has_room(MB)
    assert not anonymous.has_room(MB)


def test_waiting_connections_take_turns_and_new_work_does_not_overtake_them() -> None:
    loop = ManualLoop()
    holder, first, second = accounts(3, loop)
    started: list[str] = []
    holder.hold("all", 10 * MB)
    for account, name in ((first, "a1"), (first, "a2"), (first, "a3"), (second, "b1")):
        account.wait(name, MB, partial(started.append, name))
    holder.release("all")
    assert not holder.has_room(MB)
    loop.run()
    assert started == ["a1", "b1", "a2", "a3"]


def test_batches_shrink_so_that_lagging_streams_leave_room() -> None:
    *lagging, other = accounts(150)
    for account in lagging:
        account.add_unsent(account.batch_bytes_max)
    assert lagging[0].used_bytes == 128 * 1024
    assert other.has_room(100_000)


@pytest.mark.integration
@given(st.lists(st.tuples(st.integers(0, 3), st.integers(MB // 10, 30 * MB))), st.randoms())
def test_all_work_starts_and_exceeds_the_share_by_one_piece_at_most(work, random) -> None:
    loop = ManualLoop()
    connections = accounts(4, loop)
    share = connections[0].share
    running: list[int] = []
    for number, (connection, size) in enumerate(work):
        connections[connection].wait(number, size, partial(running.append, number))
    for _ in work:
        share.recount(connections)
        loop.run()
        assert share.used_bytes <= share.limit_bytes + max(size for _, size in work)
        ended = running.pop(random.randrange(len(running)))
        connections[work[ended][0]].release(ended)
    assert (share.used_bytes, share.waiting_count) == (0, 0)
