"""A read in slices is dropped when permissions change before it ends (spec/auth.md §2)."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from kvserver import errors
from kvserver.member.runtime import Counters
from kvserver.observability.request_times import RequestTimes
from kvserver.platform.clock import SystemClock
from kvserver.proto import rpc_pb2
from kvserver.rpc.diagnostics.read_times import ReadTimes
from kvserver.rpc.services.kv import KVService
from kvserver.transport.turns import Turns
from tests.auth.fakes import AuthSetup, call_of, make_access
from tests.support.members.manual_loop import ManualLoop


class TwoSteps:
    """A cursor that needs two steps."""

    kv_count = 1

    def step(self) -> bool:
        return False

    def response(self, header: Callable[[int], bytes]) -> list[bytes]:
        return [header(7), b"secret"]


@pytest.fixture(autouse=True)
def range_takes_two_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvserver.rpc.services.kv.open_range", lambda store, request: TwoSteps())


def begin(setup: AuthSetup) -> Callable[[], bytes]:
    """Start a range as user u. Return a function that gets its response."""
    answers: list[Callable[[], bytes]] = []
    sliced_reads: Any = SimpleNamespace(
        start=lambda job, call, reply: answers.append(reply),
        read_ahead=SimpleNamespace(is_active=False),
    )
    unused = """runtime node store membership proposals reads applier quota reserve compactions
        interceptor"""
    log: Any = None
    times = ReadTimes(SystemClock(), log, RequestTimes(), Counters(), 60.0)
    turns = Turns(ManualLoop().scheduler)
    service = KVService(
        **dict.fromkeys(unused.split()),
        leadership=SimpleNamespace(is_learner=False),
        sliced_reads=sliced_reads,
        header=lambda revision: b"header ",
        access=make_access(setup=setup),
        txn_ops_max=128,
        times=times,
        turns=turns,
    )
    call = call_of(None, token=setup.store.tokens.assign("u", "x", 1))
    request = rpc_pb2.RangeRequest(key=b"a", range_end=b"b", serializable=True)
    assert service.range_(call, request.SerializeToString()) is None
    (answer,) = answers
    return answer


def test_permitted_read_that_runs_in_several_steps_returns_its_result() -> None:
    assert begin(AuthSetup())() == b"header secret"


def test_multi_step_read_fails_if_permissions_change_while_it_runs() -> None:
    setup = AuthSetup()
    answer = begin(setup)
    setup.store.revoke_role("u", "r")
    with pytest.raises(errors.AuthOldRevision):
        answer()


def test_read_succeeds_if_auth_is_disabled_while_it_runs() -> None:
    setup = AuthSetup()
    answer = begin(setup)
    setup.store.disable()
    assert answer() == b"header secret"
