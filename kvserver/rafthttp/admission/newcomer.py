"""Asks the other members to let this member's data directory in (spec/admission.md §3).

The newcomer takes no part in raft meanwhile. It drives all steps, so they work with etcd's
requests too:

1. Find the current members, at a leader that has a quorum. One of two voters asks the other.
2. Ask the other voters what they know about this member.
3. Have a majority of them store the member's next generation.
4. If the member has run before, make the others begin a new term, as a repair does.

Used only on the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import chain
from typing import NamedTuple

from kvserver import guides
from kvserver.errors import FatalError
from kvserver.limits import PEER_REDIAL_SECONDS
from kvserver.membership import Member
from kvserver.membership.ids import format_id
from kvserver.observability.logs import Logger
from kvserver.rafthttp.admission import rule
from kvserver.rafthttp.admission.facts import INHERITED, Facts, InvalidFacts, Stage, facts_of
from kvserver.rafthttp.admission.gate import Gate
from kvserver.rafthttp.admission.identity import Network
from kvserver.rafthttp.admission.new_term import end_term, leads_quorum
from kvserver.rafthttp.admission.rule import Verdict
from kvserver.rafthttp.admission.voter import ADMISSION_PATH, GENERATION_HEADER, Testimony
from kvserver.rafthttp.http_client import PeerUnreachable
from kvserver.rafthttp.joining import members_of
from kvserver.storage.directory_file import DirectoryRecord

RETRY_SECONDS = 0.25
ATTEMPTS_PER_LOG_MESSAGE = 120
QUIET_ATTEMPTS = 2
NEW_TERM_ATTEMPTS = 20
NO_QUORUM = (
    "its data directory is new or outdated, and the other members have no quorum without it, so "
    "they may lack writes. Start the other members. If most of them are lost for good, recover the "
    "cluster from one that has the data"
)
NO_GENERATIONS = (
    "it has run with another data directory, and too many other members run etcd or an earlier "
    "release, which couldn't keep that directory out if it came back. Check --data-dir. If the "
    "data is lost, remove this member and add it again. If the others have no quorum for that, "
    "recover the cluster from one of them"
)
GUIDE = "recovery#a-member-waits"


class Refill(FatalError):
    """The others have let this member in. It must start again with an empty log."""

    def __init__(
        self, record: DirectoryRecord, members: Sequence[Member], lost_term: int, *, had_data: bool
    ) -> None:
        super().__init__("this member gets its data from the other members")
        self.record = record
        self.members = members
        self.lost_term = lost_term
        self.had_data = had_data
        """Whether the present files may have data, so that they must be kept."""


class _NotYet(Exception):
    """The others can't let this member in now. The message says why, and what ends that."""


class _Answer(NamedTuple):
    """The answer of one other voter."""

    member: Member
    facts: Facts
    testimony: Testimony
    listed: tuple[Member, ...]


class _Cluster(NamedTuple):
    """A member list, and the member that vouches for it: the leader, or the only other voter."""

    members: tuple[Member, ...]
    source: Member

    @property
    def voters(self) -> list[Member]:
        return [member for member in self.members if not member.is_learner]


class Newcomer:
    """Gets this member let in whenever its `Gate` says that it must be."""

    def __init__(
        self,
        gate: Gate,
        network: Network,
        more_urls: Iterable[str],
        log: Logger,
        *,
        may_refill: bool,
    ) -> None:
        """`more_urls` are tried too, in case the other members have moved."""
        self.has_waited: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        """A future that completes when this member has first had a `reason` for a while."""
        self._gate = gate
        self._node = gate.node
        self._network = network
        self._client = network.client
        self._identity = network.identity
        self._more_urls = tuple(more_urls)
        self._log = log
        self._may_refill = may_refill
        self._reason = ""
        self._requested_generation = 0

    @property
    def reason(self) -> str:
        """Why this member can't take part, and what ends that; or ""."""
        # A member with a leader isn't held up by a peer that it refuses.
        return self._reason or ("" if self._node.leader else self._gate.refusal)

    async def run(self) -> None:
        """Run until cancelled. Raises `Refill`, or another `FatalError` if the member must stop."""
        attempts = 0
        while True:
            previous_reason = self.reason
            try:
                if self._gate.needs_admission:
                    await self._ask()
                self._reason = ""
            except _NotYet as cause:
                self._reason = str(cause)
            attempts = attempts + 1 if self.reason and self.reason == previous_reason else 0
            # The first attempts often fail only because an election is in progress.
            if attempts % ATTEMPTS_PER_LOG_MESSAGE == QUIET_ATTEMPTS:
                self._log.warn(f"this member waits: {self.reason}", guide=guides.command(GUIDE))
                if not self.has_waited.done():
                    self.has_waited.set_result(None)
            is_member = self._gate.stage is Stage.MEMBER
            await asyncio.sleep(RETRY_SECONDS if self.reason or is_member else PEER_REDIAL_SECONDS)

    async def _ask(self) -> None:
        others = await self._other_members()
        clusters = list(filter(None, await asyncio.gather(*map(self._cluster_of, others))))
        if not clusters:
            raise _cause_among(await asyncio.gather(*map(self._ask_voter, others)))
        # There are several if members of an earlier cluster with the same ID still run.
        for cluster in clusters[:-1]:
            with suppress(_NotYet):
                return await self._enter(cluster)
        await self._enter(clusters[-1])

    async def _other_members(self) -> list[Member]:
        """Return the members that this member knows, and those that they list."""
        known = self._gate.membership.known_members()
        own_id = self._identity.member_id
        urls = [url for member in known if member.id != own_id for url in member.peer_urls]
        if self._reason:  # the first attempt needs no detour
            lists = map(self._members_at, dict.fromkeys((*urls, *self._more_urls)))
            known += chain.from_iterable(await asyncio.gather(*lists))
        return list({(m.id, m.peer_urls): m for m in known if m.id != own_id}.values())

    async def _cluster_of(self, source: Member) -> _Cluster | None:
        """Return the member list of `source`, if it leads a quorum or is the only other voter."""
        for url in source.peer_urls:
            cluster = _Cluster(await self._members_at(url), source)
            if {voter.id for voter in cluster.voters} == {source.id, self._identity.member_id}:
                return cluster
            if cluster.members and await leads_quorum(self._client, url):
                return _Cluster(await self._members_at(url), source)
        return None

    async def _members_at(self, url: str) -> tuple[Member, ...]:
        with suppress(PeerUnreachable):
            listing = members_of(await self._client.request(url, "GET", "/members"))
            cluster_id, members = listing or (0, ())
            if cluster_id == self._identity.cluster_id:
                return members
        return ()

    async def _enter(self, cluster: _Cluster) -> None:
        gate = self._gate
        own_id = self._identity.member_id
        listed = next((member for member in cluster.members if member.id == own_id), None)
        if listed is None:
            if gate.stage in (Stage.JOINING, Stage.MEMBER):  # it belongs to no other history
                await self._network.ask_if_removed(cluster.source)
            raise _NotYet(
                f"{_name(cluster.source)} doesn't list this member. Add it to the cluster"
            )
        is_published = bool(listed.client_urls)
        answers = await self._ask_voters(cluster, cluster.voters)
        if not gate.needs_admission:  # entries from the first leader have arrived meanwhile
            return
        self._check(cluster, answers, is_published=is_published)
        known = _merge(answers)
        earlier = known.generations.get(own_id, 0)
        if earlier and earlier == self._requested_generation:  # left by this member's last attempt
            earlier -= 1
        own_directory = gate.facts().directory_id
        has_run = (
            is_published or earlier > 0 or known.ids.get(own_id, own_directory) != own_directory
        )
        generation = self._requested_generation = earlier + 1

        answers = await self._ask_voters(cluster, [a.member for a in answers], generation)
        self._check(cluster, answers, is_published=is_published)
        known = _merge(answers)
        directory = known.ids.get(own_id, INHERITED if has_run else own_directory)
        record = known._replace(
            ids={**known.ids, own_id: directory},
            generation=generation,
            generations={**known.generations, own_id: generation},
        )
        if not has_run and self._has_start_of(answers):
            await gate.let_in(record)
            self._log.info("the other members have let this member in")
            return
        lost_term = await self._end_term(cluster, answers)
        self._check(cluster, answers, is_published=is_published)
        facts = gate.facts()
        had_data = facts.is_restored or facts.stage in (Stage.FOUNDING, Stage.MEMBER)
        raise Refill(record, cluster.members, lost_term, had_data=had_data)

    def _check(self, cluster: _Cluster, answers: Sequence[_Answer], *, is_published: bool) -> None:
        """Raise unless this directory may be given up for the data of the members that answered."""
        own = self._gate.own()
        for answer in answers:
            decision = rule.decide(own, answer.facts)
            if decision.verdict is Verdict.REFUSE:
                raise _NotYet(decision.reason)
        if own.facts.is_restored and is_published:
            raise _NotYet(rule.UNDOES_RESTORE)
        needed = 1 if self._is_pair(cluster) else len(cluster.voters) // 2 + 1
        if is_published and len(_with_facts(answers)) < needed:
            raise _NotYet(NO_GENERATIONS)
        has_commits = own.facts.stage is Stage.MEMBER
        if has_commits and max(a.testimony.last_index for a in answers) < self._node.committed:
            raise _NotYet(
                "its data directory is outdated, but has more entries than the other members. If "
                "their data is right, replace this member"
            )
        if (is_published or has_commits) and not self._may_refill:
            raise FatalError(
                "this member has run before with another data directory, and --self-repair=false "
                "keeps it from getting the data from the other members. Nothing was changed. Check "
                "--data-dir, and that its volume is mounted. If the data is lost, start the member "
                "once without that flag"
            )

    def _has_start_of(self, answers: Sequence[_Answer]) -> bool:
        """Whether this directory is empty, or began with the same data as the others."""
        own = self._gate.own()
        if own.facts.stage is Stage.JOINING:
            return True
        digests = {answer.facts.record.digest for answer in _with_facts(answers)}
        has_conflict = any(rule.find_conflict(own, answer.facts) for answer in answers)
        return digests == {own.facts.record.digest} and not has_conflict

    async def _ask_voters(
        self, cluster: _Cluster, asked: Iterable[Member], generation: int = 0
    ) -> list[_Answer]:
        """Return the answers of the `asked` members. Raises `_NotYet` unless they suffice."""
        own_id = self._identity.member_id
        others = [member for member in asked if member.id != own_id]
        results = await asyncio.gather(*(self._ask_voter(m, generation) for m in others))
        answers = [result for result in results if isinstance(result, _Answer)]
        if self._is_pair(cluster):
            is_enough = any(self._is_only_other_voter(answer) for answer in answers)
        else:
            has_source = any(answer.member.id == cluster.source.id for answer in answers)
            is_enough = has_source and len(answers) > len(cluster.voters) // 2
        if not is_enough:
            raise _cause_among(results)
        return answers

    async def _ask_voter(self, member: Member, generation: int = 0) -> _Answer | str | None:
        """Return the member's answer, its reason for a rejection, or None if it can't answer."""
        headers = {**self._identity.request_headers(), GENERATION_HEADER: format_id(generation)}
        for url in member.peer_urls:
            with suppress(PeerUnreachable, InvalidFacts, ValueError):
                response = await self._client.request(url, "POST", ADMISSION_PATH, headers)
                if response.status == 503:
                    return None
                if response.status not in (200, 404):
                    return f"{_name(member)} can't let this member in: {response.text}"
                listed = await self._members_at(url)
                if response.status == 404:  # etcd, or a release before 0.3.0
                    facts = Facts(0, self._identity.cluster_id, Stage.UNKNOWN, DirectoryRecord({}))
                    return _Answer(member, facts, Testimony(), listed) if listed else None
                facts = facts_of(response.headers)
                if facts.member_id == member.id:
                    return _Answer(member, facts, Testimony.parse(response.body), listed)
        return None

    def _is_pair(self, cluster: _Cluster) -> bool:
        ids = [voter.id for voter in cluster.voters]
        return len(ids) == 2 and self._identity.member_id in ids

    def _is_only_other_voter(self, answer: _Answer) -> bool:
        """Whether the member that answered has every committed entry, because it is one of two
        voters."""
        voters = {member.id for member in answer.listed if not member.is_learner}
        is_pair = voters == {answer.member.id, self._identity.member_id}
        return is_pair and answer.testimony.is_settled

    async def _end_term(self, cluster: _Cluster, answers: Sequence[_Answer]) -> int:
        """Return a term after which this member hasn't voted or acknowledged anything, once it is
        safe to start again after that term (spec/raft.md §5.1)."""
        if not _with_facts(answers):  # etcd doesn't tell its term
            raise _NotYet(NO_GENERATIONS)
        term = max(self._node.term, *(answer.testimony.term for answer in answers))
        if self._is_pair(cluster):  # the other voter steps down when it sees the later term
            return term
        # Without this member's facts, because the leader would reject them.
        identity = self._identity._replace(gate=None)
        for _ in range(NEW_TERM_ATTEMPTS):
            if await end_term(self._client, identity, cluster.members, term):
                return term
            await asyncio.sleep(RETRY_SECONDS)
        raise _NotYet(NO_QUORUM)


def _with_facts(answers: Iterable[_Answer]) -> list[_Answer]:
    """Return the answers of the members that tell their state, and store generations."""
    return [answer for answer in answers if answer.facts.stage is not Stage.UNKNOWN]


def _cause_among(results: Iterable[_Answer | str | None]) -> _NotYet:
    return _NotYet(next((result for result in results if isinstance(result, str)), NO_QUORUM))


def _merge(answers: Iterable[_Answer]) -> DirectoryRecord:
    """Return what the members that answered know together."""
    known = DirectoryRecord({})
    for answer in answers:
        record = answer.facts.record
        known = DirectoryRecord(
            rule.merge_ids(known.ids, record.ids),
            generations=rule.merge_generations(known.generations, record.generations),
            digest=known.digest if record.digest is None else record.digest,
        )
    return known


def _name(member: Member) -> str:
    return f"the member at {','.join(member.peer_urls)}"
