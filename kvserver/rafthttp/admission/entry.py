"""Decides whether and how a data directory is let in (spec/admission.md §3). Does no I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

from kvserver.errors import FatalError
from kvserver.membership import Member
from kvserver.rafthttp.admission import rule
from kvserver.rafthttp.admission.facts import INHERITED, Facts, Stage, VoterState
from kvserver.rafthttp.admission.rule import Own, Verdict
from kvserver.storage.directory_file import DirectoryRecord

CHECK_VOLUME = "Check --data-dir, and that its volume is mounted"
NO_QUORUM = (
    "its data directory is new or outdated, and the other members have no quorum without it, so "
    f"they may lack writes. {CHECK_VOLUME}. Then start the other members with their latest data "
    "directories, which loses nothing. Only if most of those are lost for good, recover the "
    "cluster from a member that has data. That loses the writes which that member lacks"
)
NO_GENERATIONS = (
    "it has run with another data directory, and too many other members run etcd or an earlier "
    f"release, which couldn't keep that directory out if it came back. {CHECK_VOLUME}. If the "
    "data is lost, remove this member and add it again. If the others have no quorum for that, "
    "recover the cluster from one of them, which loses the writes that it lacks"
)
MORE_ENTRIES = (
    "its data directory is outdated, but has more entries than the other members. Check that they "
    "run with their latest data directories. If their data is right, replace this member, which "
    "loses the writes that only it has"
)
REPEATED_REFILL = (
    "its data directory is empty or outdated, and too many other voters have just been refilled, "
    f"so the members are probably running without their volumes. {CHECK_VOLUME}, on all members. "
    "Starting them with their volumes loses nothing. If this member's disk is really lost"
)


class NotYet(Exception):
    """The others can't let this member in now. The message says why, and what ends that."""


class Answer(NamedTuple):
    """The response of one other voter."""

    member: Member
    facts: Facts
    state: VoterState
    listed: tuple[Member, ...]
    """The members that this voter has applied."""

    @property
    def has_facts(self) -> bool:
        """Whether the voter reports its state and stores generations, unlike etcd and 0.2.0."""
        return self.facts.stage is not Stage.UNKNOWN


class Cluster(NamedTuple):
    """A member list, and the member that has reported it."""

    members: tuple[Member, ...]
    source: Member
    is_current: bool
    """Whether the source leads a quorum without the newcomer. Otherwise the list may be old."""

    @property
    def voters(self) -> set[int]:
        return _voters(self.members)

    def has_one_other_voter(self, member_id: int) -> bool:
        """If so, that voter has every committed entry, and alone makes a refill safe."""
        return member_id in self.voters and len(self.voters) == 2


class Plan(NamedTuple):
    """How a directory is let in."""

    record: DirectoryRecord
    """Its generation is above every generation that an earlier directory may have."""
    keeps_files: bool
    """Whether the directory continues as it is. Only a member's first directory may, because any
    other lacks votes or entries. Otherwise the member is refilled in a new term."""


def suffices(member_id: int, cluster: Cluster, answers: Sequence[Answer]) -> bool:
    """Whether the voters that have answered overlap every majority and every earlier admission of
    this member. Together, they then know every committed entry and every earlier directory."""
    voters = cluster.voters
    has_source = any(answer.member.id == cluster.source.id for answer in answers)
    if cluster.is_current and has_source and len(answers) > len(voters) // 2:
        return True
    # Without a leader, only settled voters prove that the list is current. etcd can't report an
    # unfinished change, and is trusted only where a cluster couldn't grow to two voters otherwise.
    settled = [
        answer
        for answer in answers
        if answer.state.is_settled
        and _voters(answer.listed) == voters
        and (answer.has_facts or cluster.has_one_other_voter(member_id))
    ]
    return member_id in voters and 2 * len(settled) >= len(voters)


def decide(
    own: Own,
    cluster: Cluster,
    answers: Sequence[Answer],
    *,
    committed: int,
    requested_generation: int,
    may_refill: bool,
    wall_seconds: int,
) -> Plan:
    """Return how this directory joins the members that have answered. `committed` is its commit
    index, and `requested_generation` what it has asked them to store so far, or 0.

    Raises `NotYet`, or `FatalError` if the member needs a refill but `may_refill` is false."""
    facts = own.facts
    member_id = facts.member_id
    assert suffices(member_id, cluster, answers)
    members = [*cluster.members, *(member for answer in answers for member in answer.listed)]
    has_run = any(member.id == member_id and rule.has_run(member) for member in members)
    _check_data(own, answers, committed, has_run=has_run)
    if has_run:
        others = cluster.voters - {member_id}
        needed = min(len(cluster.voters) // 2 + 1, len(others))
        if sum(answer.has_facts for answer in answers) < needed:
            raise NotYet(NO_GENERATIONS)
    if (has_run or facts.stage is Stage.MEMBER) and not may_refill:
        raise FatalError(
            "this member has run before with another data directory, and --self-repair=false "
            "keeps it from getting the data from the other members. Nothing was changed. "
            f"{CHECK_VOLUME}. If the data is lost, start the member once without that flag"
        )

    known = _merge(answers)
    if has_run:
        check_repetition(member_id, cluster.voters, known.refills)
        known = known._replace(refills={**known.refills, member_id: wall_seconds})
    earlier = max(record.generations.get(member_id, 0) for record in (known, facts.record))
    if earlier and earlier == requested_generation:  # left by this member's last attempt
        earlier -= 1
    known_directory = known.ids.get(member_id, facts.directory_id)
    is_first_directory = not has_run and not earlier and known_directory == facts.directory_id
    directory = known.ids.get(member_id, facts.directory_id if is_first_directory else INHERITED)
    record = known._replace(
        ids={**known.ids, member_id: directory},
        generation=earlier + 1,
        generations={**known.generations, member_id: earlier + 1},
    )
    keeps_files = is_first_directory and _has_same_start(own, answers)
    if not keeps_files:  # a refill needs a new term, which only Keydeck's members report
        if not (cluster.is_current or cluster.has_one_other_voter(member_id)):
            raise NotYet(NO_QUORUM)
        if not any(answer.has_facts for answer in answers):
            raise NotYet(NO_GENERATIONS)
    return Plan(record, keeps_files)


def check_repetition(member_id: int, voters: Collection[int], refilled: Collection[int]) -> None:
    """Raise `NotYet` if refilling this member would put a majority of the voters on other
    directories. A rollout that omits the volumes would otherwise look healthy."""
    count = sum(voter == member_id or voter in refilled for voter in voters)
    if member_id in voters and member_id not in refilled and count > len(voters) // 2:
        remedy = "remove the member and add it again"
        if len(voters) == 2:
            remedy = "stop this member, and start the other voter with --force-new-cluster"
        raise NotYet(f"{REPEATED_REFILL}, {remedy}")


def _check_data(own: Own, answers: Sequence[Answer], committed: int, *, has_run: bool) -> None:
    """Raise `NotYet` unless this directory may be given up for the data of the others."""
    for answer in answers:
        decision = rule.decide(own, answer.facts)
        if decision.verdict is Verdict.REFUSE:
            raise NotYet(decision.reason)
    if own.facts.is_restored and has_run:
        raise NotYet(rule.UNDOES_RESTORE)
    last_indexes = [answer.state.last_index for answer in answers if answer.has_facts]
    if own.facts.stage is Stage.MEMBER and max(last_indexes, default=committed) < committed:
        raise NotYet(MORE_ENTRIES)


def _has_same_start(own: Own, answers: Sequence[Answer]) -> bool:
    """Whether this directory is empty, or began with the same data as the others."""
    if own.facts.stage is Stage.JOINING:
        return True
    digests = {answer.facts.record.digest for answer in answers if answer.has_facts}
    has_conflict = any(rule.find_conflict(own, answer.facts) for answer in answers)
    return digests == {own.facts.record.digest} and not has_conflict


def _merge(answers: Iterable[Answer]) -> DirectoryRecord:
    """Return what the members that answered know together."""
    known = DirectoryRecord({})
    for answer in answers:
        record = answer.facts.record
        known = DirectoryRecord(
            rule.merge_ids(known.ids, record.ids),
            generations=rule.merge_highest(known.generations, record.generations),
            digest=known.digest if record.digest is None else record.digest,
            refills=rule.merge_highest(known.refills, answer.state.refills),
        )
    return known


def _voters(members: Iterable[Member]) -> set[int]:
    return {member.id for member in members if not member.is_learner}
