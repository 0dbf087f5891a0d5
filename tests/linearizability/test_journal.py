"""Files kept of a failed chaos round can be checked again; a seed determines a round's faults."""

from __future__ import annotations

import random
from pathlib import Path

from kvserver.proto import rpc_pb2 as rpc
from tests.linearizability.calls import Recorder, get, put, swap
from tests.support.chaos.journal import read_events, read_history, read_start, save
from tests.support.chaos.leases import LeaseClient, LeaseList, Renewal
from tests.support.chaos.load import Caller, CallHistory
from tests.support.chaos.plan import plan_round
from tests.support.chaos.rounds import RoundResult
from tests.support.chaos.verdict import Evidence, check_round
from tests.support.models.linearizability import Operation, Start, check
from tests.support.models.watch_checks import Interest, WatcherLog


def evidence_of(recorder: Recorder) -> Evidence:
    log = WatcherLog(Interest(b"\0", b"\0", 2))
    for revision, events in recorder.events().items():
        header = rpc.ResponseHeader(revision=revision)
        log.add(rpc.WatchResponse(header=header, events=events))
    last = recorder.model.revision
    lease_client = LeaseClient(Caller("c", None, CallHistory(), random.Random(1)), None)  # type: ignore[arg-type]
    return Evidence(
        Start(1, []), last, last, recorder.history, {"m0": log}, {"m0": 1}, [], lease_client, {}
    )


def test_saved_chaos_test_history_can_be_loaded_and_checked_again(tmp_path: Path) -> None:
    recorder = Recorder()
    recorder.call(put(b"a", b"1"))
    recorder.call(swap(b"a", 2, b"2"), is_acknowledged=False)
    recorder.call(get(b"a"))
    recorder.history.append(Operation("d", "m0", put(b"b", b""), 0.0, 1.0, is_refused=True))
    evidence = evidence_of(recorder)
    assert check_round(evidence).violations == []
    assert check_round(evidence).unknown_that_happened == 1
    result = RoundResult(7, [], violations=["something"], notes=[(1.0, "a fault")])
    result.evidence = evidence
    directory = save(tmp_path / "round-7", result)
    history = list(read_history(directory / "history.jsonl"))
    assert [str(operation) for operation in history] == [
        str(operation) for operation in recorder.history
    ]
    events = read_events(directory / "log.jsonl")
    assert events == recorder.events()
    assert check(history, events=events).is_linearizable
    assert read_start(directory / "start.json") == evidence.start
    summary = (directory / "story.txt").read_text()
    assert "a fault" in summary and "something" in summary


def test_members_with_different_hashes_are_reported() -> None:
    recorder = Recorder()
    recorder.call(put(b"a", b"1"))
    evidence = evidence_of(recorder)
    evidence.hashes["m1"] = 2  # type: ignore[index]
    assert check_round(evidence).violations == ["HashKV at revision 2 differs: {'m0': 1, 'm1': 2}"]


def first_violation(evidence: Evidence) -> str:
    return check_round(evidence).violations[0]


def test_put_with_two_revisions_is_reported_as_an_entry_applied_twice() -> None:
    recorder = Recorder()
    recorder.call(put(b"a", b"1"))
    recorder.call(put(b"a", b"1"), is_acknowledged=False)
    assert "m0 applied an entry twice" in first_violation(evidence_of(recorder))


def test_acknowledged_put_missing_from_the_log_is_reported_as_lost() -> None:
    recorder = Recorder()
    recorder.call(put(b"a", b"1"))
    header = rpc.ResponseHeader(revision=3)
    answer = rpc.PutResponse(header=header)
    recorder.history.append(Operation("d", "m0", put(b"b", b"2"), 1.0, 1.5, answer))
    assert "1 acknowledged puts were lost" in first_violation(evidence_of(recorder))


def test_checker_reports_a_revoked_lease_that_exists_and_a_live_lease_that_is_missing() -> None:
    evidence = evidence_of(Recorder())
    evidence.lease_client.ended.add(1)
    evidence.lease_client.renewals.append(Renewal(2, sent=1.0, ttl_seconds=4))
    evidence.leases["m0"] = LeaseList(frozenset({1}), completed=4.9)  # type: ignore[index]
    evidence.leases["m1"] = LeaseList(frozenset(), completed=5.1)  # type: ignore[index]
    assert check_round(evidence).violations == [
        "m0 has lease 1, which was revoked before",
        "m0 lacks lease 2, whose time-to-live has not passed",
    ]


def test_same_seed_plans_the_same_faults() -> None:
    def plan(seed: int) -> list[str]:
        return [str(planned) for planned in plan_round(random.Random(seed), has_disks=True)]

    assert [plan(seed) for seed in range(50)] == [plan(seed) for seed in range(50)]
    assert len({tuple(plan(seed)) for seed in range(50)}) > 30
