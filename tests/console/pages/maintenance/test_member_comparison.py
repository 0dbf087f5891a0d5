"""Comparing one key across all members (spec/kv.md R12, §13)."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import replace
from types import SimpleNamespace

import pytest
from django.test import Client as Browser
from django.urls import reverse

from console.cluster_api import Reader
from console.cluster_api.client_pool import clients
from console.cluster_api.maintenance import hashes_now, read_on_members
from console.domain.maintenance.member_comparison import (
    MemberAnswer,
    Reading,
    compare_readings,
    summarize,
)
from console.domain.maintenance.preflight import data_checks, space_checks
from console.domain.records import Key
from console.domain.roles import Role
from console.jobs.backups import snapshot_job
from console.jobs.worker import Stopped
from console.models import Cluster
from kvserver.admin.fan_out import EndpointResult
from kvserver.admin.health.facts import Member, MemberStatus
from kvserver.admin.health.hashes import MemberHash, verdict
from kvserver.admin.health.model import Health
from kvserver.proto import rpc_pb2
from tests.console.support.accounts import browser_of, make_account
from tests.console.support.health import clear_sampler_cache
from tests.console.support.leader import make_leader, wait_until_in_sync
from tests.console.support.pages import cell, errors, numbers, select, states, text_of
from tests.console.support.store import Store
from tests.support.members.clusters import running_cluster
from tests.support.members.observations import health_of, responding
from tests.support.members.servers import ServerProcess, kinds


def member_answer(revision: int, value: bytes | None, mod: int = 5) -> MemberAnswer:
    return MemberAnswer(revision, None if value is None else Key(b"k", value, 2, mod, 3, 0))


def reading(
    label: str, linear: MemberAnswer, serial: MemberAnswer, pinned: MemberAnswer | None = None
) -> Reading:
    return Reading(label, linear, serial, pinned or serial)


def members_in(sentence: str) -> list[str]:
    return re.findall(r"\bm\d\b", sentence)


def test_members_with_equal_values_are_reported_as_consistent() -> None:
    same = member_answer(9, b"v")
    rows = compare_readings([reading("a", same, same), reading("b", same, same)])
    assert not any(row.differs or row.is_old or row.behind for row in rows)
    assert summarize(rows, 9)[0] == "ok"


def test_member_with_a_different_value_at_the_same_revision_is_marked() -> None:
    good, bad = member_answer(9, b"v"), member_answer(9, b"w")
    rows = compare_readings(
        [reading("a", good, good), reading("b", good, bad), reading("c", good, good)]
    )
    assert [row.differs for row in rows] == [False, True, False]
    assert not any(row.is_old for row in rows)  # different, and not because it is behind
    level, sentence = summarize(rows, 9)
    assert level == "danger"
    assert "at revision 9" in sentence


def test_outdated_serializable_value_is_not_marked_as_different() -> None:
    new, old = member_answer(9, b"w", 9), member_answer(7, b"v", 5)
    at_seven = member_answer(9, b"v", 5)
    rows = compare_readings([reading("m1", new, new, at_seven), reading("m2", new, old, at_seven)])
    assert [(row.differs, row.is_old, row.behind) for row in rows] == [
        (False, False, 0),
        (False, True, 2),
    ]
    level, sentence = summarize(rows, 7)
    assert (level, numbers(sentence), members_in(sentence)) == ("warn", [7, 2], ["m2"])


def test_member_that_has_not_applied_a_deletion_is_shown_as_outdated() -> None:
    rows = compare_readings(
        [
            reading("a", member_answer(9, None), member_answer(9, None), member_answer(8, b"v")),
            reading("b", member_answer(9, None), member_answer(8, b"v")),
        ]
    )
    assert [row.is_old for row in rows] == [False, True]


def test_lagging_member_with_the_same_value_is_not_shown_as_outdated() -> None:
    rows = compare_readings(
        [
            reading("a", member_answer(9, b"v"), member_answer(9, b"v")),
            reading("b", member_answer(9, b"v"), member_answer(8, b"v")),
        ]
    )
    assert [(row.is_old, row.behind) for row in rows] == [(False, 0), (False, 1)]


def test_key_comparison_names_the_members_whose_reads_failed() -> None:
    same, failed = member_answer(9, b"v"), MemberAnswer(failure="connection refused")
    rows = compare_readings([reading("m1", failed, same), reading("m2", failed, failed)])
    level, sentence = summarize(rows, 9)
    assert level == "warn"
    assert members_in(sentence) == ["m1", "m2"]
    assert summarize(compare_readings([reading("m2", failed, failed)]), 0)[0] == "warn"


def test_space_check_compares_the_database_size_of_each_member_with_its_quota() -> None:
    def member(i: int, size: int, quota: int) -> Member:
        status = MemberStatus("3.6.0", size, size, quota, 1, 2, 50, 50, 9, False, ())
        return Member(i, f"m{i}", False, (), status)

    silent = Member(5, "m5", False, (), None, "gone")
    members = [member(1, 10, 100), member(2, 96, 100), member(3, 10, 0), member(4, 10, -1), silent]
    checks = space_checks(health_of(members))
    assert [check.level for check in checks] == ["ok", "danger", "warn", "ok", "warn"]
    hashes = [MemberHash("a", 1, 5), MemberHash("b", 2, 5)]
    assert [check.level for check in data_checks(hashes)] == ["danger"]


def test_key_comparison_reads_at_the_newest_revision_that_all_members_have(monkeypatch) -> None:
    requests: list[rpc_pb2.RangeRequest] = []

    def fan_out(client, endpoints, pick, request, seconds):
        requests.append(request)
        headers = [rpc_pb2.ResponseHeader(member_id=i, revision=r) for i, r in ((1, 9), (2, 7))]
        answers = [rpc_pb2.RangeResponse(header=header) for header in headers]
        return [EndpointResult(e, a, None, 0.0) for e, a in zip(endpoints, answers, strict=True)]

    monkeypatch.setattr("kvserver.admin.health.member_calls.fan_out", fan_out)
    members = [Member(i, f"m{i}", False, (), None, reached_at=f"http://m{i}:1") for i in (1, 2)]
    silent = Member(3, "m3", False, (), None, "gone")
    readings, revision_read = read_on_members(
        SimpleNamespace(_client=None), [members[0], silent, members[1]], b"k"
    )
    assert revision_read == 7
    assert [(r.serializable, r.revision) for r in requests] == [(True, 0), (False, 0), (True, 7)]
    assert [r.label for r in readings] == ["m1", "m3", "m2"]
    assert readings[1].pinned.failure == "gone"


@pytest.fixture(scope="module", params=kinds())
def three(request, tmp_path_factory) -> Iterator[list[ServerProcess]]:
    with running_cluster(request.param, tmp_path_factory.mktemp("comparison"), size=3) as servers:
        yield servers
        clients.close()


@pytest.fixture
def olga(db, three: list[ServerProcess]) -> Browser:
    clear_sampler_cache()
    endpoints = "\n".join(server.client_url for server in three)
    cluster = Cluster.objects.create(slug="three", name="three", endpoints=endpoints)
    return browser_of(make_account("olga", cluster, Role.OPERATOR))


@pytest.mark.integration
def test_key_comparison_shows_every_member_even_if_one_is_down(olga, three, prefix) -> None:
    client = three[0].client()
    store = Store(client)
    revision = store.put(prefix, b"<script>alert(1)</script>")
    make_leader(three, three[0])  # the killed member must not be the leader
    url = reverse("compare_key", args=["three"])
    text = olga.get(url, {"key": prefix.decode()}).text
    assert cell(text, "Read") == ["linearizable", "serializable", "at one revision"] * 3
    assert cell(text, "Mod") == [str(revision)] * 9
    assert "<script>alert" not in text
    assert states(text) == ["ok"]
    assert f"--endpoints={three[1].client_url} get --consistency=s" in text.replace("&#x27;", "'")
    three[2].kill()
    try:
        clear_sampler_cache()
        text = olga.get(url, {"key": prefix.decode()}).text
        assert (states(text), members_in(text_of(text, ".status-text"))) == (["warn"], ["m2"])
        assert "connection refused" in text
    finally:
        three[2].spawn()
        wait_until_in_sync(three)
        client.close()


@pytest.mark.integration
def test_key_comparison_explains_an_empty_invalid_or_nonexistent_key(olga, three) -> None:
    url = reverse("compare_key", args=["three"])
    assert "Enter a key" in olga.get(url).text
    assert errors(olga.get(url, {"key": "\\xzz"})) == {"key"}
    text = olga.get(url, {"key": "/nothing/here"}).text
    assert cell(text, "Key") == ["does not exist"] * 9


@pytest.mark.parametrize(
    ("hashes", "named"), [((7, 8, 8), ["m0"]), ((7, 8, 9), []), ((7, 8, 8, None, None), [])]
)
def test_hash_comparison_names_a_member_only_if_a_majority_agrees(hashes, named) -> None:
    results = [MemberHash(f"m{number}", value, 0) for number, value in enumerate(hashes)]
    _, sentence = verdict(results)
    assert [result.label for result in results if result.label in sentence] == named


def test_disarm_check_with_one_hash_of_three_fails() -> None:
    hashes = [MemberHash("m1", 7, 0), MemberHash("m2", None, 0), MemberHash("m3", None, 0)]
    [check] = data_checks(hashes)
    assert check.description == "Only m1 returned a hash, so nothing was compared."
    assert check.level == "danger"


@pytest.mark.integration
@pytest.mark.parametrize("kind", kinds("3.4"))
def test_hashes_are_compared_after_compaction_at_the_newest_revision(db, kind, tmp_path) -> None:
    with running_cluster(kind, tmp_path) as [server], server.client() as client:
        client.compact(client.put(b"k", b"v").header.revision, physical=True)
        reader = Reader(Cluster.objects.create(slug="c", name="c", endpoints=server.client_url))
        hashes, _ = hashes_now(reader, reader.health())
        clients.close()
    assert verdict(hashes)[0] == "ok"


READER = SimpleNamespace(_client=None)


def fake_members(monkeypatch, *revisions: tuple[int, int]) -> Health:
    """Fake members with one history and a CORRUPT alarm that names m3. Each has a revision in its
    status, and one after it has caught up."""

    def fan_out(client, endpoints, pick, request, seconds):
        def response(endpoint):
            number = int(endpoint.host[1])
            header = {"member_id": number, "revision": revisions[number - 1][1]}
            if isinstance(request, rpc_pb2.HashKVRequest):
                return rpc_pb2.HashKVResponse(header=header, hash=request.revision)
            return rpc_pb2.RangeResponse(header=header)

        return [EndpointResult(endpoint, response(endpoint), None, 0.0) for endpoint in endpoints]

    monkeypatch.setattr("kvserver.admin.health.member_calls.fan_out", fan_out)
    return health_of(
        responding(number, revision=reported, errors=("memberID:3 alarm:CORRUPT",))
        for number, (reported, _) in enumerate(revisions, 1)
    )


@pytest.mark.parametrize(
    ("second", "expected"),
    [((7, 9), ("ok", [])), ((7, 7), ("danger", ["m2"])), ((11, 11), ("danger", ["m2"]))],
    ids=["lagging", "lost writes", "extra writes"],
)
def test_hash_comparison_tells_lag_from_different_revisions(monkeypatch, second, expected) -> None:
    hashes, _ = hashes_now(READER, fake_members(monkeypatch, (9, 9), second, (9, 9)))
    level, sentence = verdict(hashes)
    assert (level, members_in(sentence)) == expected


def test_key_comparison_reports_an_outdated_linearizable_read() -> None:
    new, old = member_answer(9, b"w", 9), member_answer(7, b"v")
    rows = compare_readings([reading("m1", new, new, old), reading("m2", old, old)])
    level, sentence = summarize(rows, 7)
    assert (level, members_in(sentence)) == ("danger", ["m2"])


def test_snapshot_during_a_corrupt_alarm_has_the_data_of_the_majority(monkeypatch) -> None:
    health = fake_members(monkeypatch, (9, 9), (7, 7), (9, 9))
    assert snapshot_job.intact_source(READER, health).label == "m3"
    with pytest.raises(Stopped):
        snapshot_job.intact_source(READER, fake_members(monkeypatch, (9, 9), (7, 7)))


def test_write_during_a_key_comparison_is_not_reported_as_lag() -> None:
    new, old = member_answer(9, b"w", 9), member_answer(7, b"v")
    rows = compare_readings([reading("m1", new, old), reading("m2", new, old)])
    assert summarize(rows, 7)[0] == "ok"


def test_comparisons_reject_the_response_of_another_member(monkeypatch) -> None:
    fake_members(monkeypatch, (9, 9), (9, 9))
    members = [responding(1), replace(responding(2), reached_at=responding(1).reached_at)]
    assert verdict(hashes_now(READER, health_of(members))[0])[1].startswith("Only m1 ")
    assert not read_on_members(READER, members, b"key")[0][1].serializable.is_answer


@pytest.mark.integration
def test_hashes_are_computed_only_after_a_click(as_admin, monkeypatch) -> None:
    with monkeypatch.context() as patch:
        patch.delattr("console.pages.maintenance.views_member_comparison.hashes_now")
        [button] = select(as_admin.get("/c/one/maintenance/hashes"), ".costly button")
    page = as_admin.get("/c/one/maintenance/hashes", {button["name"]: button["value"]})
    assert select(page, ".sentence[data-state=ok]")
