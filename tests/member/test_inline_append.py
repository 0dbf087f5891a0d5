"""When the WAL may be written on the event loop (member/inline_append.py)."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from kvserver.limits import INLINE_APPEND_BYTES_MAX, INLINE_APPEND_QUIET_SECONDS
from kvserver.member.inline_append import InlineAppendPolicy


class Rig:
    """A leader whose only client has one write under way."""

    def __init__(self) -> None:
        self.proposals = SimpleNamespace(
            new=[], appended={1: object()}, forwarded={}, taken=0, now=100.0
        )
        self.reads = SimpleNamespace(waiting=[], rounds={})
        self.hub = SimpleNamespace(streams={})
        self.raft_messages = SimpleNamespace(reads_asked=0)
        self.messages = 0
        self.leases: list[int] = []
        self.storage = SimpleNamespace(is_busy=False)
        self.inline_append = InlineAppendPolicy(
            self.proposals,  # type: ignore[arg-type]
            self.reads,  # type: ignore[arg-type]
            self.raft_messages,  # type: ignore[arg-type]
            self.hub,  # type: ignore[arg-type]
            self.leases,  # type: ignore[arg-type]
            self.storage,  # type: ignore[arg-type]
            SimpleNamespace(messages_received=lambda: self.messages),  # type: ignore[arg-type]
        )

    def tick(self, seconds: float = 0.1) -> None:
        self.proposals.now += seconds
        self.inline_append.look(self.proposals.now)

    def allowed(self, entries: int = 1, append_bytes: int = 300, *, leads: bool = True) -> bool:
        return self.inline_append.allowed(entries, append_bytes, leads=leads)


@pytest.fixture
def rig() -> Rig:
    return Rig()


def test_inline_append_with_a_lease_is_not_allowed(rig: Rig) -> None:
    """A disk that stalls would block its renewals."""
    rig.leases.append(1)
    assert not rig.allowed()


def test_inline_append_for_a_client_that_only_writes_is_allowed(rig: Rig) -> None:
    assert rig.allowed()
    rig.messages, rig.proposals.taken = 1000, 1000  # its puts of the last tick
    rig.tick()
    assert rig.allowed()


def test_inline_append_after_proposals_of_the_server_is_allowed(rig: Rig) -> None:
    rig.proposals.taken = 3
    rig.tick()
    assert rig.allowed()
    rig.messages = 1
    rig.tick()
    assert not rig.allowed(), "they must not hide a client's request"


def test_inline_append_after_another_request_is_disabled_for_a_while(rig: Rig) -> None:
    rig.messages = 1
    rig.tick()
    assert not rig.allowed() and not rig.allowed(leads=False)
    rig.tick(INLINE_APPEND_QUIET_SECONDS * 0.9)
    assert not rig.allowed()
    rig.tick(INLINE_APPEND_QUIET_SECONDS * 0.2)
    assert rig.allowed()


def test_inline_append_after_a_read_through_another_member_is_disabled(rig: Rig) -> None:
    rig.raft_messages.reads_asked = 1
    rig.tick()
    assert not rig.allowed()


def test_inline_append_of_several_writes_is_allowed_on_followers_only(rig: Rig) -> None:
    assert not rig.allowed(entries=2)
    assert rig.allowed(entries=2, leads=False)
    rig.proposals.appended[2] = object()
    assert not rig.allowed()
    assert rig.allowed(leads=False)


def test_inline_append_above_the_size_limit_is_not_allowed(rig: Rig) -> None:
    assert rig.allowed(append_bytes=INLINE_APPEND_BYTES_MAX)
    assert not rig.allowed(append_bytes=INLINE_APPEND_BYTES_MAX + 1)


@pytest.mark.parametrize("who", ["writer", "forwarded", "reader", "watcher", "lagging member"])
@pytest.mark.parametrize("leads", [True, False])
def test_inline_append_while_another_client_waits_is_not_allowed(
    rig: Rig, who: str, leads: bool
) -> None:
    match who:
        case "writer":
            rig.proposals.new.append(object())
        case "forwarded":
            rig.proposals.forwarded[b"a"] = object()
        case "reader":
            rig.reads.waiting.append(object())
        case "watcher":
            rig.hub.streams[object()] = None
        case "lagging member":
            rig.storage.is_busy = True
    assert not rig.allowed(leads=leads)
