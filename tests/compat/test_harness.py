"""Tests of the comparison itself: equal servers show no difference, and injected ones are found."""

from __future__ import annotations

from typing import Any

from kvserver.proto import rpc_pb2 as rpc
from tests.compat import differences
from tests.compat.compare import Outcome, summarize_stream
from tests.compat.driver import KV, LEASE, Driver
from tests.compat.members import StartMember
from tests.compat.operations import SHORT_LEASE, Generator, World
from tests.compat.runner import Comparison
from tests.support.programs.etcd_binaries import EtcdRelease

OPERATIONS = 1500


def test_same_seed_generates_the_same_operations() -> None:
    assert Generator(7).batch(300) == Generator(7).batch(300)
    assert Generator(7).batch(300) != Generator(8).batch(300)


def test_version_check_counts_a_backported_etcd_change_as_present_in_all_later_releases() -> None:
    since = ((3, 4, 27), (3, 5, 10))
    having = [differences.has(v, since) for v in ((3, 4, 26), (3, 4, 27), (3, 5, 9), (3, 7, 0))]
    assert having == [False, True, False, True]


def test_each_tolerated_difference_from_etcd_cites_the_spec_and_depends_on_the_releases() -> None:
    assert all(rule.name.startswith("spec/") for rule in differences.RULES)
    always = [rule.name for rule in differences.between("3.5.1", "3.5.1")]
    assert always == ["spec/kv.md R8", "spec/lease.md E1"]
    assert "spec/kv.md R11" in [r.name for r in differences.between("3.5.1", "3.7.1")]


def test_comparison_allows_reordering_only_of_items_with_equal_sort_fields() -> None:
    request = rpc.RangeRequest(key=b"a", range_end=b"z", sort_target=rpc.RangeRequest.VERSION)

    def outcome(*kvs: tuple[bytes, int]) -> Outcome:
        reply = rpc.RangeResponse(count=len(kvs))
        for key, version in kvs:
            reply.kvs.add(key=key, version=version)
        return Outcome(0, "", reply)

    def same(reference: Outcome, subject: Outcome) -> bool:
        return differences.ties(
            differences.Case(KV + "Range", request, reference, subject, World())
        )

    assert same(outcome((b"a", 1), (b"b", 1)), outcome((b"b", 1), (b"a", 1)))
    assert not same(outcome((b"a", 1), (b"b", 1)), outcome((b"a", 1), (b"c", 1)))
    assert not same(outcome((b"a", 1), (b"b", 2)), outcome((b"a", 1), (b"b", 3)))


def test_comparison_tolerates_a_lease_missing_on_one_server_only_if_its_ttl_is_short() -> None:
    def may(lease: int, reference: Outcome, subject: Outcome) -> bool:
        request = rpc.LeaseRevokeRequest(ID=lease)
        case = differences.Case(LEASE + "LeaseRevoke", request, reference, subject, World())
        return differences.short_lease_over(case)

    done = Outcome(0, "", rpc.LeaseRevokeResponse())
    gone = Outcome(*differences.LEASE_NOT_FOUND, rpc.LeaseRevokeResponse())
    assert may(SHORT_LEASE, done, gone) and may(SHORT_LEASE, gone, done)
    assert not may(7, done, gone)
    assert not may(SHORT_LEASE, done, Outcome(13, "", rpc.LeaseRevokeResponse()))


def test_revision_split_between_watch_responses_is_reported() -> None:
    responses = []
    for key in (b"a", b"b"):
        response = rpc.WatchResponse(header=rpc.ResponseHeader(revision=5))
        response.events.add().kv.CopyFrom(rpc_kv(key, 5))
        responses.append(response.SerializeToString())
    assert "went back" in summarize_stream(responses, "s").complaints[0]
    assert not summarize_stream(responses[:1], "s").complaints


def rpc_kv(key: bytes, revision: int) -> Any:
    reply = rpc.RangeResponse()
    reply.kvs.add(key=key, mod_revision=revision)
    return reply.kvs[0]


def test_comparing_etcd_with_itself_finds_no_difference(
    release: EtcdRelease, start_etcd: StartMember
) -> None:
    reference, subject = start_etcd(release), start_etcd(release)
    report = Comparison(reference.endpoint, subject.endpoint, seed=3).run(OPERATIONS)
    assert not report.differences, str(report)


def test_comparison_detects_an_altered_response(
    release: EtcdRelease, start_etcd: StartMember
) -> None:
    reference, subject = start_etcd(release), start_etcd(release)

    def forget_a_version(operations: list[Any], answers: list[Any]) -> None:
        for number, (operation, answer) in enumerate(zip(operations, answers, strict=True)):
            if operation[0] == "call" and operation[1] == KV + "Range" and not answer[0]:
                reply = rpc.RangeResponse.FromString(answer[2])
                if reply.kvs and reply.kvs[0].version > 1:
                    reply.kvs[0].version -= 1
                    answers[number] = (0, "", reply.SerializeToString())
                    return

    comparison = Comparison(reference.endpoint, subject.endpoint, seed=3, plant=forget_a_version)
    report = comparison.run(OPERATIONS)
    assert len(report.differences) == 1
    message = str(report.differences[0])
    assert "/etcdserverpb.KV/Range" in message
    # When the requests are repeated, both sides agree, unlike the planted response.
    afterwards = [line.partition("afterwards: ")[2] for line in message.splitlines()[-2:]]
    assert afterwards[0] == afterwards[1] != ""


def test_comparison_detects_a_write_on_only_one_member(
    release: EtcdRelease, start_etcd: StartMember
) -> None:
    """A lost or additional write changes revisions, watches and the hash."""
    reference, subject = start_etcd(release), start_etcd(release)
    driver = Driver(subject.endpoint)
    driver.do_call(KV + "Put", rpc.PutRequest(key=b"a", value=b"more").SerializeToString())
    driver.close()
    comparison = Comparison(reference.endpoint, subject.endpoint, seed=3, watch_seconds_max=0.1)
    assert comparison.run(OPERATIONS).differences
