"""An exception from a signal handler, at each place in the client where Python can run one."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import kvserver.client
from kvserver.client import Client, Put
from kvserver.client.sessions import Keeper
from kvserver.testing import running_member
from tests.support.members.servers import wait_until

SECONDS_MAX = 60.0
"""A timeout that only a hanging test reaches."""
FOLDER = str(Path(kvserver.client.__file__).parent)

pytestmark = [
    pytest.mark.integration,
    pytest.mark.filterwarnings(
        "ignore:coroutine .* was never awaited", "ignore::pytest.PytestUnraisableExceptionWarning"
    ),
]


class Alarm(Exception):
    pass


class Interrupter:
    """Interrupts each call at a new place: a function's start, or the return of a C function."""

    def __init__(self, kind: type[BaseException]) -> None:
        self.places: set[object] = set()
        self._kind = kind

    def call(self, function: Callable[[], Any]) -> Any:
        """Return the function's result; None if it was interrupted."""
        hook = self._interrupt  # CPython may still call it after it has raised in a finalizer
        try:
            sys.setprofile(hook)
            return function()
        except self._kind:
            return None
        finally:
            sys.setprofile(None)

    def _interrupt(self, frame: Any, event: str, function: Any) -> None:
        # Python 3.15 reports the return of a lock's `__enter__`, but runs no signal handler until
        # the `with` block has begun. An exception here would leave the lock held.
        if event == "c_return" and function.__name__ == "__enter__":
            return
        place = frame.f_code, frame.f_lasti, frame.f_back.f_code, frame.f_back.f_lasti
        is_new = frame.f_code.co_filename.startswith(FOLDER) and place not in self.places
        if is_new and event in ("call", "c_return"):
            self.places.add(place)
            raise self._kind


@pytest.fixture(scope="module")
def etcd() -> Iterator[Client]:
    with running_member() as member, Client(member.endpoint, timeout_seconds=SECONDS_MAX) as etcd:
        yield etcd


@pytest.mark.parametrize("kind", [KeyboardInterrupt, Alarm])
def test_interrupted_watch_returns_each_event_once(etcd: Client, kind: type) -> None:
    interrupter, keys = Interrupter(kind), [b"a/%d" % number for number in range(3)]
    with etcd.watch("a/", prefix=True) as events:
        for _ in range(100):
            revision = etcd.txn(then=[Put(key, "") for key in keys]).header.revision
            while not (first := interrupter.call(events.get)):
                assert events.revision < revision
            while not (rest := interrupter.call(events.get_batch)):
                assert events.revision < revision
            found = [(event.kv.key, event.kv.mod_revision) for event in [first, *rest]]
            assert found == [(key, revision) for key in keys]
        assert (events.get(0), events._updates._subscription.unread_bytes) == (None, 0)
    assert len(interrupter.places) > 10


def test_interrupted_lock_is_not_left_held(etcd: Client) -> None:
    interrupter, lock = Interrupter(KeyboardInterrupt), etcd.lock("lock", ttl_seconds=3600)
    while not interrupter.call(lock.acquire):
        assert lock.is_lost
    while not interrupter.call(lock.release):
        if lock.is_lost:  # otherwise the release hasn't begun
            assert lock.acquire()
    while interrupter.call(lock.__enter__) is None:
        assert lock.is_lost
    lock.__exit__(None, None, None)
    wait_until(lambda: not etcd.range("lock/", prefix=True).count, SECONDS_MAX, "no key is left")
    assert all(session.is_lost for session in etcd.transport.shared(Keeper)._sessions())
    assert len(interrupter.places) > 30
