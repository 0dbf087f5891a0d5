"""Asks the other members to let this member's data directory in (spec/admission.md §3).

The newcomer takes no part in raft meanwhile. It drives all steps, so they work with etcd's
requests too:

1. Find the current members, if possible at a leader that has a quorum.
2. Ask the other voters what they know about this member.
3. Have them store the member's next generation.
4. If the member has run before, make the others begin a new term, as a repair does.

`entry.py` makes the decisions. Used only on the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from itertools import chain

from kvserver import guides
from kvserver.errors import FatalError
from kvserver.limits import PEER_REDIAL_SECONDS
from kvserver.membership import Member
from kvserver.membership.ids import format_id
from kvserver.observability.logs import Logger
from kvserver.rafthttp.admission import entry
from kvserver.rafthttp.admission.entry import NO_QUORUM, Answer, Cluster, NotYet, Plan
from kvserver.rafthttp.admission.facts import Facts, InvalidFacts, Stage, VoterState, facts_of
from kvserver.rafthttp.admission.gate import Gate
from kvserver.rafthttp.admission.identity import Network
from kvserver.rafthttp.admission.new_term import end_term, leads_quorum
from kvserver.rafthttp.admission.voter import ADMISSION_PATH, GENERATION_HEADER
from kvserver.rafthttp.http_client import PeerUnreachable
from kvserver.rafthttp.joining import members_of
from kvserver.storage.directory_file import DirectoryRecord

RETRY_SECONDS = 0.25
ATTEMPTS_PER_LOG_MESSAGE = 120
QUIET_ATTEMPTS = 2
NEW_TERM_ATTEMPTS = 20
REFILL_SECONDS = 86_400.0
"""For how long a refill counts towards a repeated mistake."""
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
        shortage: Callable[[int, bool], str],
        refill_seconds: float = REFILL_SECONDS,
    ) -> None:
        """`more_urls` are tried too, in case the other members have moved. `shortage` is
        `Disks.newcomer_shortage`."""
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
        self._shortage = shortage
        self._refill_seconds = refill_seconds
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
                    await self._gate.store()  # a forced start must find that it is superseded
                    await self._ask()
                elif self._gate.facts().record.refills:
                    await self._forget_old_refills()
                self._reason = ""
            except NotYet as cause:
                self._reason = str(cause)
            attempts = attempts + 1 if self.reason and self.reason == previous_reason else 0
            # The first attempts often fail only because an election is in progress.
            if attempts % ATTEMPTS_PER_LOG_MESSAGE == QUIET_ATTEMPTS:
                self._log.warn(f"this member waits: {self.reason}", guide=guides.command(GUIDE))
                if not self.has_waited.done():
                    self.has_waited.set_result(None)
            is_member = self._gate.stage is Stage.MEMBER
            await asyncio.sleep(RETRY_SECONDS if self.reason or is_member else PEER_REDIAL_SECONDS)

    async def _forget_old_refills(self) -> None:
        """Forget them only while all voters are connected. Otherwise, a member that was refused
        would get in by waiting."""
        others = set(self._gate.own().voters) - {self._identity.member_id}
        if all(self._network.active_since(voter) is not None for voter in others):
            self._gate.forget_refills(self._refill_seconds)
            await self._gate.store()

    async def _ask(self) -> None:
        own_id = self._identity.member_id
        others = await self._other_members()
        found = list(filter(None, await asyncio.gather(*map(self._cluster_of, others))))
        # There are several if members of an earlier cluster with the same ID still run.
        clusters = [one for one in found if one.is_current or one.has_one_other_voter(own_id)]
        if not clusters:
            by_voters = {frozenset(one.voters): one for one in found if own_id in one.voters}
            clusters = list(by_voters.values())
        if not clusters:
            raise _cause_among(await asyncio.gather(*map(self._ask_voter, others)))
        for cluster in clusters[:-1]:
            with suppress(NotYet):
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

    async def _cluster_of(self, source: Member) -> Cluster | None:
        """Return the member list of `source`, or None if it doesn't respond."""
        for url in source.peer_urls:
            cluster = Cluster(await self._members_at(url), source, is_current=False)
            if not cluster.members:
                continue
            # The only other voter can't have a quorum, so a read there would only time out.
            is_only_other = cluster.voters == {source.id, self._identity.member_id}
            if not is_only_other and await leads_quorum(self._client, url):
                return Cluster(await self._members_at(url), source, is_current=True)
            return cluster
        return None

    async def _members_at(self, url: str) -> tuple[Member, ...]:
        with suppress(PeerUnreachable):
            listing = members_of(await self._client.request(url, "GET", "/members"))
            cluster_id, members = listing or (0, ())
            if cluster_id == self._identity.cluster_id:
                return members
        return ()

    async def _enter(self, cluster: Cluster) -> None:
        gate = self._gate
        if all(member.id != self._identity.member_id for member in cluster.members):
            if gate.stage in (Stage.JOINING, Stage.MEMBER):  # it belongs to no other history
                await self._network.ask_if_removed(cluster.source)
            raise NotYet(f"{_name(cluster.source)} doesn't list this member. Add it to the cluster")
        voters = [member for member in cluster.members if not member.is_learner]
        answers = await self._ask_voters(cluster, voters)
        if not gate.needs_admission:  # entries from the first leader have arrived meanwhile
            return
        generation = self._decide(cluster, answers).record.generation
        log_bytes = max((answer.state.log_bytes for answer in answers), default=0)
        if shortage := self._shortage(log_bytes, self._has_data):
            raise NotYet(
                f"too little space for the leader's database: {shortage}; enlarge the disk or "
                "delete other files, and the member continues"
            )
        self._requested_generation = generation
        answers = await self._ask_voters(cluster, [a.member for a in answers], generation)
        plan = self._decide(cluster, answers)
        if plan.keeps_files:
            await gate.let_in(plan.record)
            self._log.info("the other members have let this member in")
            return
        lost_term = await self._end_term(cluster, answers)
        plan = self._decide(cluster, answers)  # this member may have learned more meanwhile
        if plan.record.generation != generation:  # another directory has asked, so begin again
            return
        raise Refill(plan.record, cluster.members, lost_term, had_data=self._has_data)

    @property
    def _has_data(self) -> bool:
        facts = self._gate.facts()
        return facts.is_restored or facts.stage in (Stage.FOUNDING, Stage.MEMBER)

    def _decide(self, cluster: Cluster, answers: Sequence[Answer]) -> Plan:
        return entry.decide(
            self._gate.own(),
            cluster,
            answers,
            committed=self._node.committed,
            requested_generation=self._requested_generation,
            may_refill=self._may_refill,
            wall_seconds=self._gate.wall_seconds,
        )

    async def _ask_voters(
        self, cluster: Cluster, asked: Iterable[Member], generation: int = 0
    ) -> list[Answer]:
        """Return the answers of the `asked` members. Raises `NotYet` unless they suffice."""
        own_id = self._identity.member_id
        others = [member for member in asked if member.id != own_id]
        results = await asyncio.gather(*(self._ask_voter(m, generation) for m in others))
        answers = [result for result in results if isinstance(result, Answer)]
        if not entry.suffices(own_id, cluster, answers):
            raise _cause_among(results)
        return answers

    async def _ask_voter(self, member: Member, generation: int = 0) -> Answer | str | None:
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
                    return Answer(member, facts, VoterState(), listed) if listed else None
                facts = facts_of(response.headers)
                if facts.member_id == member.id:
                    return Answer(member, facts, VoterState.parse(response.body), listed)
        return None

    async def _end_term(self, cluster: Cluster, answers: Sequence[Answer]) -> int:
        """Return a term after which this member hasn't voted or acknowledged anything, once it is
        safe to start again after that term (spec/raft.md §5.1)."""
        term = max(self._node.term, *(answer.state.term for answer in answers))
        if cluster.has_one_other_voter(self._identity.member_id):
            return term  # the other voter steps down when it sees the later term
        # Without this member's facts, because the leader would reject them.
        identity = self._identity._replace(gate=None)
        for _ in range(NEW_TERM_ATTEMPTS):
            if await end_term(self._client, identity, cluster.members, term):
                return term
            await asyncio.sleep(RETRY_SECONDS)
        raise NotYet(NO_QUORUM)


def _cause_among(results: Iterable[Answer | str | None]) -> NotYet:
    return NotYet(next((result for result in results if isinstance(result, str)), NO_QUORUM))


def _name(member: Member) -> str:
    return f"the member at {','.join(member.peer_urls)}"
