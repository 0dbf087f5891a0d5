"""Looks at all members: one that says nothing costs the whole time once, then a moment."""

from __future__ import annotations

import threading

import pytest

from console.cluster_api import status_poller as module
from console.cluster_api.status_poller import MemberStatusPoller
from kvserver.client import CallFailed, Endpoint, EndpointResult
from kvserver.errors import Code
from kvserver.proto import rpc_pb2

GOOD, SILENT = Endpoint("good", 1), Endpoint("silent", 1)
SECONDS_MAX = 30


class Members:
    """The results of a call to all members. The silent member answers when it is released, or
    fails."""

    def __init__(self) -> None:
        self.asked: list[Endpoint] = []
        self.is_there = threading.Event()
        self.may_end = threading.Event()
        self.code = Code.DEADLINE_EXCEEDED

    def fan_out(self, endpoints, pick, request, seconds) -> list[EndpointResult]:
        self.asked += endpoints
        return [self._answer(endpoint) for endpoint in endpoints]

    def _answer(self, endpoint: Endpoint) -> EndpointResult:
        if endpoint == SILENT:
            assert self.may_end.wait(SECONDS_MAX)
        if endpoint == GOOD or self.is_there.is_set():
            return EndpointResult(endpoint, rpc_pb2.StatusResponse(), None, 0.001)
        failure = CallFailed(self.code, "…", str(endpoint), was_sent=True)
        return EndpointResult(endpoint, None, failure, 2.0)


def answered(found: list[EndpointResult]) -> list[bool]:
    return [answer.response is not None for answer in found]


@pytest.fixture
def members(monkeypatch) -> Members:
    monkeypatch.setattr(module, "UNRESPONSIVE_TIMEOUT_SECONDS", 0.01)
    return Members()


def test_silent_member_is_awaited_once_and_noticed_when_it_returns(members: Members) -> None:
    looks, both = MemberStatusPoller(), [SILENT, GOOD]
    members.may_end.set()
    assert answered(looks.status(members, both)) == [False, True]
    assert looks.are_silent(members, [SILENT])
    members.may_end.clear()
    # Without a limit it would take forever. It is asked once, however many pages are open.
    for _ in range(3):
        assert answered(looks.status(members, both)) == [False, True]
    assert members.asked.count(SILENT) == 2
    members.is_there.set()
    members.may_end.set()
    looks._pool.shutdown(wait=True)  # its late answer has come
    assert not looks.are_silent(members, [SILENT])


def test_refused_connection_causes_no_delay(members: Members) -> None:
    looks = MemberStatusPoller()
    members.code = Code.UNAVAILABLE
    members.may_end.set()
    assert answered(looks.status(members, [SILENT])) == [False]
    assert not looks.are_silent(members, [SILENT])


def test_cluster_without_responding_members_is_reported_as_silent(members: Members) -> None:
    looks = MemberStatusPoller()
    looks.note_silent(members, [SILENT, GOOD])
    assert looks.are_silent(members, [SILENT, GOOD])
    found = looks.status(members, [GOOD, SILENT])
    assert found[1].failure.message == "still silent"
    members.may_end.set()
    looks._pool.shutdown(wait=True)
    assert not looks.are_silent(members, [GOOD])


def test_state_is_dropped_with_its_client(members: Members) -> None:
    looks = MemberStatusPoller()
    looks.note_silent(members, [SILENT])
    assert not looks.are_silent(Members(), [SILENT])
