"""Which members may work together (spec/admission.md)."""

from __future__ import annotations

import asyncio
from pathlib import Path
from types import SimpleNamespace

import pytest

from kvserver.errors import FatalError
from kvserver.membership import Member
from kvserver.platform.clock import SystemClock
from kvserver.rafthttp.admission.facts import (
    ADMISSION_HEADER,
    DIRECTORIES_HEADER,
    FOUNDED,
    INHERITED,
    Facts,
    InvalidFacts,
    Stage,
    facts_of,
    new_directory_id,
)
from kvserver.rafthttp.admission.gate import IDS_MAX, Gate, NotAdmitted
from kvserver.rafthttp.admission.identity import Identity
from kvserver.rafthttp.admission.rule import Own, Verdict, decide
from kvserver.rafthttp.admission.voter import ADMISSION_PATH, answer_newcomer
from kvserver.storage.directory_file import (
    DIRECTORIES_NAME,
    GENERATIONS_NAME,
    DirectoryRecord,
    read_directories,
    write_directories,
)
from kvserver.storage.filesystem import RealFileSystem
from kvserver.storage.member_record import write_checked
from kvserver.transport import HttpRequest
from kvserver.transport.remote import Remote

CLUSTER = 7
VOTERS = (1, 2, 3)
ACCEPT, WAIT, REFILL, REFUSE = Verdict
ETCD = Facts(0, CLUSTER, Stage.UNKNOWN, DirectoryRecord({}))


def member(ids: dict[int, int], stage=Stage.MEMBER, cluster=CLUSTER, **record) -> Facts:
    """Return the facts of a member that knows the directories `ids`. The first is its own."""
    return Facts(next(iter(ids)), cluster, stage, DirectoryRecord(ids, **record))


def verdicts(first: Facts, second: Facts) -> tuple[Verdict, Verdict]:
    return decide(Own(first, VOTERS), second).verdict, decide(Own(second, VOTERS), first).verdict


@pytest.mark.parametrize(
    ("first", "second", "verdict"),
    [
        pytest.param({1: 10}, {2: 20}, ACCEPT, id="first contact"),
        pytest.param({1: 10, 2: 20}, {2: 21}, REFUSE, id="founded again"),
        pytest.param({1: 10, 2: INHERITED}, {2: 21}, REFUSE, id="founded again after an upgrade"),
        pytest.param({1: 10, 2: 20}, {2: INHERITED}, ACCEPT, id="moved to etcd and back"),
        pytest.param({1: 10, 3: 30}, {2: 20, 3: 31}, REFUSE, id="third voter differs"),
        pytest.param({1: 10, 4: 40}, {2: 20, 4: 41}, ACCEPT, id="a learner differs"),
        pytest.param({1: 10, 3: 30}, {2: 20, 3: INHERITED}, ACCEPT, id="third voter lost its ID"),
    ],
)
def test_members_with_commits_decide_alike(first, second, verdict) -> None:
    assert verdicts(member(first), member(second)) == (verdict, verdict)


@pytest.mark.parametrize("stage", [Stage.JOINING, Stage.NEW])
def test_new_directory_waits_even_for_a_member_that_never_heard_of_it(stage) -> None:
    assert verdicts(member({1: 10}, stage), member({2: 20})) == (REFILL, WAIT)


def test_founders_work_together_until_one_has_seen_a_commit() -> None:
    new = member({1: 10}, Stage.NEW)
    assert verdicts(new, member({2: 20}, Stage.NEW)) == (ACCEPT, ACCEPT)
    assert verdicts(new, member({2: 20, 1: 10}, Stage.FOUNDING)) == (ACCEPT, ACCEPT)
    assert verdicts(member({1: 10}, Stage.FOUNDING), member({2: 20})) == (ACCEPT, ACCEPT)


def test_entries_of_an_unfinished_founding_are_given_up_for_a_cluster_with_commits() -> None:
    unfinished = member({1: 10, 3: 30}, Stage.FOUNDING)
    assert verdicts(unfinished, member({2: 20, 3: 31})) == (REFILL, WAIT)
    assert verdicts(unfinished, member({2: 20, 3: 31}, Stage.FOUNDING)) == (REFUSE, REFUSE)


def test_only_a_joining_member_waits_for_etcd() -> None:
    assert decide(Own(member({1: 10}, Stage.JOINING)), ETCD).verdict is REFILL
    assert decide(Own(member({1: 10}, Stage.NEW)), ETCD).verdict is ACCEPT


def test_disk_that_comes_back_is_refilled_only_by_its_own_cluster() -> None:
    old = member({1: 10}, generation=1, generations={1: 1})
    assert verdicts(old, member({2: 20, 1: 10}, generations={1: 1})) == (ACCEPT, ACCEPT)
    assert verdicts(old, member({2: 20, 1: 10}, generations={1: 2})) == (REFILL, WAIT)
    assert verdicts(old, member({2: 20, 1: 11}, generations={1: 2})) == (REFUSE, REFUSE)


@pytest.mark.parametrize("peer_stage", [Stage.NEW, Stage.MEMBER])
@pytest.mark.parametrize("peer_digest", [FOUNDED, 6])
def test_restored_member_refuses_other_data(peer_stage, peer_digest) -> None:
    restored = member({1: 10}, Stage.NEW, digest=5)
    assert verdicts(restored, member({2: 20}, peer_stage, digest=peer_digest)) == (REFUSE, REFUSE)
    assert verdicts(restored, member({2: 20}, Stage.NEW, digest=5)) == (ACCEPT, ACCEPT)


def test_empty_founder_is_refilled_by_a_restored_cluster() -> None:
    empty = member({1: 10}, Stage.NEW, digest=FOUNDED)
    assert verdicts(empty, member({2: 20}, digest=5)) == (REFILL, WAIT)


@pytest.mark.parametrize(
    ("peer", "is_earlier"),
    [
        pytest.param(member({2: 20, 1: 10}), True, id="knows an older directory"),
        pytest.param(member({2: 20, 1: 90}), False, id="knows a newer directory"),
        pytest.param(member({2: 20, 1: 10}, Stage.FOUNDING), False, id="has no commit"),
        pytest.param(member({2: 20}, cluster=8), True, id="older cluster with another ID"),
        pytest.param(member({2: 90}, cluster=8), False, id="newer cluster with another ID"),
        pytest.param(ETCD._replace(cluster_id=8), False, id="etcd with wrong flags"),
    ],
)
def test_founder_pauses_only_for_an_earlier_cluster(peer, is_earlier) -> None:
    founder = Own(member({1: 50}, digest=FOUNDED), VOTERS, has_first_members=True)
    assert decide(founder, peer).is_peer_earlier is is_earlier
    assert not decide(founder._replace(has_first_members=False), peer).is_peer_earlier
    assert not decide(founder._replace(facts=member({1: 50}, digest=5)), peer).is_peer_earlier


def test_lone_founder_pauses_for_etcd_of_another_cluster() -> None:
    founder = Own(member({1: 50}, digest=FOUNDED), (1,), has_first_members=True)
    assert decide(founder, ETCD._replace(cluster_id=8)).is_peer_earlier


@pytest.mark.parametrize(("directory", "is_told"), [(20, True), (21, False)])
def test_forced_member_reports_a_removal_only_to_the_removed_directory(directory, is_told) -> None:
    forced = Own(member({1: 11, 2: 20}), (1,), removed=(2,))
    decision = decide(forced, member({2: directory, 1: 10}))
    assert decision.verdict is REFUSE
    assert decision.is_peer_removed is is_told


class Running:
    """A gate of member 1, whose cluster has the members `VOTERS` and has committed entries."""

    def __init__(self, record: DirectoryRecord, removed=()) -> None:
        self.saved = None
        self.reconnected = []
        node = SimpleNamespace(
            term=2, committed=5, last_index=5, is_repairing=True, term_at=lambda index: 2
        )
        node.storage = SimpleNamespace(offset=0, entries=[])
        membership = SimpleNamespace(
            known_members=lambda: [Member(number) for number in VOTERS],
            removed=lambda: removed,
            is_removed=removed.__contains__,
        )
        self.gate = Gate(
            1,
            CLUSTER,
            record,
            node=lambda: node,
            membership=membership,
            clock=SystemClock(),
            save=self._save,
            events=self,
        )

    def superseded(self, member_id: int) -> None:
        self.reconnected.append(member_id)

    async def _save(self, record: DirectoryRecord) -> None:
        self.saved = record


async def test_gate_stores_what_a_member_reports_about_a_third() -> None:
    running = Running(DirectoryRecord({1: 10}))
    running.gate.admit(member({2: 20, 3: 30}, generations={3: 2}))
    assert not running.gate.is_stored
    await running.gate.store()
    assert running.gate.is_stored
    assert running.saved == DirectoryRecord({1: 10, 2: 20, 3: 30}, generations={3: 2})
    assert running.reconnected == [3]


def test_gate_learns_nothing_from_an_unknown_sender() -> None:
    gate = Running(DirectoryRecord({1: 10})).gate
    gate.admit(member({9: 90, 2: 20}, generations={2: 5}))
    assert gate.facts().record == DirectoryRecord({1: 10})


def test_old_copy_that_has_marked_itself_does_not_supersede_its_original() -> None:
    gate = Running(DirectoryRecord({1: 10})).gate
    copy = member({2: 20}, generations={2: 1})
    gate.admit(facts_of({"x-etcd-cluster-id": "7", **copy.headers()}))
    gate.admit(member({2: 20}))


async def test_store_during_a_stop_does_not_write_the_old_generation_again() -> None:
    gate = Running(DirectoryRecord({1: 10})).gate
    written = []

    async def save(record: DirectoryRecord) -> None:
        written.append(record.generation)
        await asyncio.sleep(0)

    gate._save = save
    gate.admit(member({2: 20}))
    await asyncio.gather(gate.begin_generation(), gate.store())
    assert written[-1] == gate.facts().record.generation == 1


def test_gate_keeps_its_own_id_and_an_inherited_one() -> None:
    gate = Running(DirectoryRecord({1: INHERITED, 3: INHERITED})).gate
    gate.admit(member({2: 20, 1: 10, 3: 30}))
    assert gate.facts().record.ids == {1: INHERITED, 2: 20, 3: INHERITED}


def test_superseded_directory_is_closed_to_etcd_too() -> None:
    gate = Running(DirectoryRecord({1: 10})).gate
    gate.admit(ETCD)
    for peer in member({2: 20}, generations={1: 1}), ETCD:
        with pytest.raises(NotAdmitted, match="later data directory"):
            gate.admit(peer)
    assert gate.is_closed and gate.needs_admission


@pytest.mark.parametrize(("directory", "status"), [(30, 200), (31, 409)])
async def test_connected_member_is_let_in_only_with_the_connected_directory(directory, status):
    """A founder that is just too late for the first commit still has its streams to a follower."""
    gate = Running(DirectoryRecord({1: 10, 3: 30})).gate
    network = SimpleNamespace(active_since=lambda member: 1.0, identity=Identity(1, CLUSTER))
    headers = {"x-etcd-cluster-id": "7", **member({3: directory}, Stage.NEW).headers()}
    request = HttpRequest("POST", ADMISSION_PATH, "", headers, b"", Remote("peer"))
    assert (await answer_newcomer(request, gate, network)).status == status


def test_removed_members_are_forgotten_when_there_are_too_many() -> None:
    removed = range(4, 4 + IDS_MAX)
    gate = Running(DirectoryRecord({1: 10} | dict.fromkeys(removed, 5)), removed).gate
    gate.admit(member({2: 20}))
    assert gate.facts().record.ids == {1: 10, 2: 20}


def test_later_directories_have_larger_ids() -> None:
    ids = [new_directory_id(seconds) for seconds in (0, 1.8e9, 1.8e9 + 0.01, 4e9)]
    assert INHERITED < ids[0] < ids[1] < ids[2] < ids[3] < 2**64


@pytest.mark.parametrize("digest", [None, FOUNDED, 2**64 - 1])
def test_facts_survive_their_headers_and_their_files(tmp_path: Path, digest) -> None:
    facts = member({2: 20, 1: 10}, generation=3, generations={2: 3, 1: 1}, digest=digest)
    assert facts_of({"x-etcd-cluster-id": "7", **facts.headers()}) == facts
    write_directories(RealFileSystem(), str(tmp_path), facts.record)
    assert read_directories(RealFileSystem(), str(tmp_path)) == facts.record


@pytest.mark.parametrize(
    "headers",
    [{DIRECTORIES_HEADER: text} for text in ("1", "1=2=3", "x=1", "1=-1")]
    + [{ADMISSION_HEADER: text} for text in ("", "old;0;;", "new;x;;", "new;0;;1")],
)
def test_invalid_header_is_refused(headers) -> None:
    with pytest.raises(InvalidFacts):
        facts_of(headers)


def test_damaged_file_has_no_ids(tmp_path: Path) -> None:
    fs = RealFileSystem()
    write_directories(fs, str(tmp_path), DirectoryRecord({1: 10, 2: 20}))
    path = tmp_path / DIRECTORIES_NAME
    path.write_bytes(path.read_bytes().replace(b"20]", b"21]"))
    assert read_directories(fs, str(tmp_path)).ids == {}


def test_founder_of_release_0_2_0_stays_one_but_loses_its_stored_refusal(tmp_path: Path) -> None:
    fs = RealFileSystem()
    (tmp_path / "founded").write_text("http://127.0.0.1:2380")
    write_directories(fs, str(tmp_path), read_directories(fs, str(tmp_path)))
    assert read_directories(fs, str(tmp_path)).digest == FOUNDED
    assert not (tmp_path / "founded").exists()


def test_file_of_a_later_format_is_refused(tmp_path: Path) -> None:
    write_checked(RealFileSystem(), str(tmp_path / GENERATIONS_NAME), b'{"format": 2}')
    with pytest.raises(FatalError, match="has format 2"):
        read_directories(RealFileSystem(), str(tmp_path))
