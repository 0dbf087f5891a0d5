"""The checker finds each kind of injected violation, with and without the true log."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from kvserver.proto import rpc_pb2 as rpc
from tests.linearizability.calls import Recorder, delete, get, local, put, swap
from tests.support.models.linearizability import Operation, Report, Start, check


@pytest.fixture
def recorder() -> Recorder:
    """A valid history: a=1 at revision 2, b=1 at 3, a=2 at 4 by a swap, a failed swap, b deleted at
    5."""
    recorder = Recorder()
    recorder.call(put(b"a", b"1"))
    recorder.call(put(b"b", b"1"), member="m1")
    recorder.call(swap(b"a", 2, b"2"))
    recorder.call(swap(b"a", 2, b"3"))
    recorder.call(get(b"a", b"c"), member="m2")
    recorder.call(delete(b"b", prev_kv=True))
    recorder.call(local(b"a", b"c"), member="m1")
    return recorder


def both(recorder: Recorder) -> tuple[Report, Report]:
    return check(recorder.history), check(recorder.history, events=recorder.events())


def alter(recorder: Recorder, operation: Operation, **changes: Any) -> Operation:
    """Replace a call by an altered copy."""
    fields = {name: getattr(operation, name) for name in Operation.__slots__} | changes
    altered = Operation(**fields)
    recorder.history[recorder.history.index(operation)] = altered
    return altered


def answered(operation: Operation, change: Callable[[Any], object]) -> Any:
    response = type(operation.response)()
    response.CopyFrom(operation.response)
    change(response)
    return response


def assert_found(
    recorder: Recorder, kind: str, *involved: Operation, without_log: bool = True
) -> None:
    for report in both(recorder) if without_log else both(recorder)[1:]:
        assert not report.is_linearizable
        kinds = [violation.kind for violation in report.violations]
        assert kind in kinds, str(report)
        reported = {
            operation for violation in report.violations for operation in violation.operations
        }
        assert reported.issuperset(involved), str(report)
        for operation in involved:
            assert str(operation) in str(report)


def test_checker_reports_no_violation_for_a_valid_history(recorder: Recorder) -> None:
    without_log, with_log = both(recorder)
    assert without_log.is_linearizable, str(without_log)
    assert with_log.is_linearizable, str(with_log)
    assert without_log.events == with_log.events
    assert list(without_log.events) == [2, 3, 4, 5]


def test_stale_linearizable_read_is_reported(recorder: Recorder) -> None:
    """The read returns an old state although a newer write was acknowledged (spec/kv.md E2)."""
    old = recorder.history[4]
    late = Operation("d", "m2", get(b"a", b"c"), recorder.now, recorder.now + 1, old.response)
    recorder.history.append(late)
    assert_found(recorder, "order", recorder.history[5], late)


def test_stale_serializable_read_is_allowed(recorder: Recorder) -> None:
    """Serializable reads may be stale (spec/kv.md R12), but never go back on one member."""
    old = recorder.history[4].response
    request = local(b"a", b"c")
    recorder.history.append(Operation("d", "m0", request, recorder.now, recorder.now + 1, old))
    assert all(report.is_linearizable for report in both(recorder))
    late = Operation("d", "m1", request, recorder.now, recorder.now + 1, old)
    recorder.history.append(late)
    assert_found(recorder, "local", recorder.history[6], late)


@pytest.mark.parametrize("read", [get, local])
def test_read_of_a_value_never_written_is_reported(
    recorder: Recorder, read: Callable[..., Any]
) -> None:
    good = recorder.call(read(b"a"), member="m3")
    wrong = answered(good, lambda r: setattr(r.kvs[0], "value", b"never"))
    bad = alter(recorder, good, response=wrong)
    assert_found(recorder, "replay", bad)


def test_lost_acknowledged_write_is_reported(recorder: Recorder) -> None:
    """The write was acknowledged with a revision that later responses don't include."""
    lost = recorder.call(put(b"c", b"1"))
    recorder.model.stored.pop()
    recorder.model.revision -= 1
    recorder.call(get(b"a", b"z"))
    assert_found(recorder, "order", lost)
    del recorder.history[-1]
    report = check(recorder.history, events=recorder.events())
    assert "a write was lost" in str(report)
    assert str(lost) in str(report)


def test_checker_reports_a_write_whose_revision_holds_a_different_write(recorder: Recorder) -> None:
    lost = recorder.call(put(b"c", b"1"))
    record = recorder.model.stored[-1]
    assert record.kv is not None
    record.kv.value = b"2"
    seen = recorder.call(get(b"c"))
    assert_found(recorder, "replay", lost)
    assert seen in check(recorder.history).violations[0].operations


@pytest.mark.parametrize("later", [0.0, 1.0])
def test_two_writes_with_one_revision_are_reported(recorder: Recorder, later: float) -> None:
    first = recorder.call(put(b"c", b"1"))
    sent = first.invoked + later
    second = Operation("d", "m1", put(b"c", b"1"), sent, sent + 1, first.response)
    recorder.history.append(second)
    assert_found(recorder, "order", first, second)


@pytest.mark.parametrize("is_acknowledged", [True, False])
def test_write_applied_twice_is_reported(recorder: Recorder, is_acknowledged: bool) -> None:
    """The second application creates a revision that belongs to no call."""
    write = recorder.call(put(b"c", b"1"), is_acknowledged=is_acknowledged)
    recorder.model.put(put(b"c", b"1"))
    seen = recorder.call(get(b"c"))
    with_log = check(recorder.history, events=recorder.events())
    assert [violation.kind for violation in with_log.violations] == ["origin"]
    assert write in with_log.violations[0].operations
    assert "applied twice?" in str(with_log)
    without_log = check(recorder.history)
    assert [violation.kind for violation in without_log.violations] == ["origin"]
    assert seen in without_log.violations[0].operations


def test_read_that_returns_a_write_sent_after_it_is_reported(recorder: Recorder) -> None:
    """The read completed before the write that it returns was sent."""
    write = recorder.call(put(b"c", b"1"))
    for request in (get(b"c"), local(b"c")):
        read = recorder.call(request, member="m4")
        early = alter(recorder, read, invoked=write.invoked - 0.4, completed=write.invoked - 0.2)
        assert_found(recorder, "order", early, write)
        recorder.history.remove(early)


def test_checker_reports_an_unacknowledged_write_that_is_read_before_it_was_sent(
    recorder: Recorder,
) -> None:
    write = recorder.call(put(b"c", b"1"), is_acknowledged=False)
    read = recorder.call(get(b"c"))
    early = alter(recorder, read, invoked=write.invoked - 0.4, completed=write.invoked - 0.2)
    with_log = check(recorder.history, events=recorder.events())
    assert [violation.kind for violation in with_log.violations] == ["origin"]
    assert "seen before it was sent" in str(with_log)
    assert not check(recorder.history).is_linearizable
    assert early.completed is not None and early.completed < write.invoked


def test_refused_write_that_was_applied_is_reported(recorder: Recorder) -> None:
    write = recorder.call(put(b"c", b"1"), is_acknowledged=False)
    refused = alter(recorder, write, is_refused=True, completed=write.invoked + 0.5)
    recorder.call(get(b"c"))
    with_log = check(recorder.history, events=recorder.events())
    assert "a refused one would have" in str(with_log)
    assert refused in with_log.violations[0].operations
    assert [violation.kind for violation in check(recorder.history).violations] == ["origin"]


@pytest.mark.parametrize("happens", [True, False])
def test_checker_accepts_an_unacknowledged_write_whether_or_not_it_was_applied(
    recorder: Recorder, happens: bool
) -> None:
    recorder.call(put(b"c", b"1"), is_acknowledged=False, happens=happens)
    recorder.call(delete(b"zz"))
    recorder.call(get(b"a", b"z"))
    for report in both(recorder):
        assert report.is_linearizable, str(report)
        assert report.unknown_that_happened == happens


def test_checker_accepts_an_unacknowledged_write_that_is_applied_late(recorder: Recorder) -> None:
    unknown = put(b"c", b"1")
    recorder.call(unknown, is_acknowledged=False, happens=False)
    recorder.call(get(b"c"))
    recorder.call(put(b"d", b"1"))
    recorder.model.put(unknown)
    recorder.call(get(b"c"))
    assert all(report.is_linearizable for report in both(recorder))
    recorder.call(delete(b"c"))
    recorder.model.put(unknown)
    recorder.call(get(b"c"))
    assert not any(report.is_linearizable for report in both(recorder)), "once, not twice"


def test_checker_reports_a_txn_that_took_the_wrong_branch(recorder: Recorder) -> None:
    failed = recorder.history[3]
    altered = alter(
        recorder, failed, response=answered(failed, lambda r: setattr(r, "succeeded", 1))
    )
    assert_found(recorder, "replay", altered, recorder.history[2])


def test_checker_infers_which_of_two_unacknowledged_txns_was_applied(recorder: Recorder) -> None:
    """Both swaps fit the revision, but only one of them could succeed in that state."""
    recorder.call(swap(b"a", 2, b"x"), is_acknowledged=False, happens=False)
    recorder.call(swap(b"a", 4, b"y"), is_acknowledged=False)
    recorder.call(get(b"a"))
    without_log, with_log = both(recorder)
    assert without_log.is_linearizable and with_log.is_linearizable
    assert without_log.events == with_log.events
    assert without_log.events[6][0].kv.value == b"y"


def test_response_with_a_wrong_prev_kv_is_reported(recorder: Recorder) -> None:
    gone = recorder.history[5]
    wrong = answered(gone, lambda r: setattr(r.prev_kvs[0], "value", b"?"))
    assert_found(recorder, "replay", alter(recorder, gone, response=wrong))


def test_checker_compares_a_historical_read_with_the_state_at_its_revision(
    recorder: Recorder,
) -> None:
    """A read at a revision returns that state, with the current revision in the header."""
    recorder.call(get(b"a", b"c", revision=3))
    assert all(report.is_linearizable for report in both(recorder))
    good = recorder.history[-1]
    wrong = answered(good, lambda r: r.kvs.pop())
    assert_found(recorder, "replay", alter(recorder, good, response=wrong))


def test_write_acknowledged_with_an_old_revision_is_reported(recorder: Recorder) -> None:
    answer = rpc.PutResponse(header=rpc.ResponseHeader(revision=2))
    late = Operation("d", "m1", put(b"z", b"1"), recorder.now, recorder.now + 1, answer)
    recorder.history.append(late)
    assert_found(recorder, "order", late)


def test_checker_treats_lease_expiry_as_a_revoke_that_may_happen_at_any_time() -> None:
    recorder = Recorder()
    recorder.model.leases.add(7)
    recorder.history.append(Operation("lessor", "", rpc.LeaseRevokeRequest(ID=7), 0.0))
    recorder.call(put(b"a", b"1", lease=7))
    recorder.call(put(b"b", b"1", lease=7))
    recorder.call(put(b"b", b"2"))
    recorder.model.revoke(7)
    recorder.call(get(b"a", b"z"))
    assert all(report.is_linearizable for report in both(recorder))
    del recorder.history[0]
    assert not any(report.is_linearizable for report in both(recorder))


def test_checker_reports_a_lease_revoke_acknowledged_with_the_wrong_revision() -> None:
    recorder = Recorder()
    recorder.model.leases.add(7)
    recorder.call(put(b"a", b"1", lease=7))
    recorder.model.revoke(7)
    answer = rpc.LeaseRevokeResponse(header=rpc.ResponseHeader(revision=3))
    request = rpc.LeaseRevokeRequest(ID=7)
    recorder.history.append(Operation("c", "m0", request, 1.6, 1.8, answer))
    recorder.now = 2
    recorder.call(put(b"a", b"2"))
    assert all(report.is_linearizable for report in both(recorder))
    answer.header.revision = 2
    assert not any(report.is_linearizable for report in both(recorder))


def test_checker_accepts_a_history_that_starts_with_existing_keys(recorder: Recorder) -> None:
    start = Start(recorder.model.revision, list(recorder.model.state().values()))
    later = Recorder()
    later.model, later.now = recorder.model, recorder.now
    later.call(put(b"a", b"3"))
    later.call(get(b"a", b"z"))
    assert check(later.history, start=start).is_linearizable
    assert check(later.history, start=start, events=later.events()).is_linearizable
    assert not check(recorder.history, start=start).is_linearizable, "the start includes all calls"


def test_missing_revision_in_the_event_log_is_reported(recorder: Recorder) -> None:
    log = recorder.events()
    del log[3]
    report = check(recorder.history, events=log)
    assert "the log goes from revision 2 to 4" in str(report)


@pytest.mark.integration
def test_linearizability_check_gives_no_verdict_when_it_reaches_its_step_limit() -> None:
    recorder = Recorder()
    for number in range(12):
        recorder.call(put(b"k%d" % number, b"1"), is_acknowledged=False)
    for number in range(12):
        recorder.call(put(b"k%d" % number, b"2"))
    last = recorder.call(get(b"k", b"l"))
    alter(recorder, last, response=answered(last, lambda r: setattr(r, "count", 99)))
    report = check(recorder.history, steps_max=2000)
    assert report.is_undecided
    assert not report.is_linearizable
    assert "undecided" in str(report)
