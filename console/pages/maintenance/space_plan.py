"""Plans how to free up space in a cluster's databases, by compacting and defragmenting them.

- `Usage` describes the space that the databases use now.
- `SpaceForm` validates the user's choice of a revision and of members.
- `SpacePlan` describes the effect of that choice, so that the user can see it before confirming.
"""

from __future__ import annotations

from dataclasses import dataclass

from django import forms
from django.http import HttpRequest

from console.cluster_api import ClusterError, Denied
from console.domain.maintenance.plan import (
    Sizes,
    being_defragmented,
    in_order,
    problems,
    revision_text,
    stops_writes,
)
from console.domain.maintenance.space import Space
from console.domain.paging import EVERYTHING
from console.jobs.maintenance.free_space import nospace_alarms
from console.monitoring.sampler import Poll, sampler
from console.web.access import ConsoleRequest
from console.web.forms import Form, RevisionField
from kvserver.admin.health.facts import Member
from kvserver.admin.health.model import Health, MemberHealth
from kvserver.admin.leadership import must_hand_over, successor

ALREADY_COMPACTED = "already_compacted"
"""The code of the form's error for a revision that has been compacted."""


@dataclass(frozen=True, slots=True)
class RetainedHistory:
    """The revision of a cluster's last compaction, and its newest revision."""

    compacted: int
    newest: int

    @property
    def first(self) -> int:
        """The oldest revision that can still be read."""
        return max(self.compacted, 1)


@dataclass(frozen=True, slots=True)
class Usage:
    """The space that a cluster's databases use.

    `quotas` maps the ID of each responding member to its quota in bytes. If the history can't be
    read, `retained` is None and `unknown_because` is the reason."""

    poll: Poll
    quotas: dict[int, int]
    retained: RetainedHistory | None = None
    unknown_because: str = ""

    @classmethod
    def read(cls, request: ConsoleRequest) -> Usage:
        poll = sampler.poll(request.cluster)
        members = [row.member for row in poll.health.rows if row.member.status]
        quotas = {member.id: request.reader.quota_bytes(member) for member in members}
        if not poll.health.has_quorum:
            return cls(poll, quotas, None, "the console can't reach a quorum")
        try:
            newest, compacted = request.reader.retained(EVERYTHING)
            return cls(poll, quotas, RetainedHistory(compacted, newest))
        except Denied:
            return cls(poll, quotas, None, "this etcd user may not read all keys")
        except ClusterError as error:
            return cls(poll, quotas, None, f"reading the history failed ({error.message})")

    @property
    def health(self) -> Health:
        return self.poll.health

    @property
    def is_full(self) -> bool:
        """Whether a NOSPACE alarm is active."""
        return bool(nospace_alarms(self.health))

    def space_of(self, member: Member) -> Space | None:
        """Return the sizes of a member's database. If the member doesn't respond, return its last
        known sizes."""
        if member.status:
            return Space(Sizes.of(member.status), self.quotas[member.id])
        status = self.poll.last_status.get(member.id, member).status
        return Space.of(status) if status else None

    @property
    def reclaimable(self) -> list[Space]:
        """The databases of the members that can be defragmented now."""
        members = [row.member for row in in_order(self.health.rows) if row.is_usable]
        return list(filter(None, map(self.space_of, members)))

    @property
    def free_bytes(self) -> int:
        """The space that defragmenting returns, on all members together."""
        return sum(space.sizes.free_bytes for space in self.reclaimable)

    @property
    def stays_full(self) -> bool:
        """Whether defragmenting alone frees too little space to clear the NOSPACE alarm."""
        return self.is_full and any(space.defragmented.is_full for space in self.reclaimable)


class SpaceForm(Form):
    """Chooses how to free up space.

    `revision` is the revision to compact at. `defragment` selects all usable members for
    defragmentation, and `member` selects a single member."""

    defragment = forms.BooleanField(required=False)
    revision = RevisionField(required=False)
    member = forms.CharField(required=False)

    def __init__(self, request: HttpRequest, *args: object, usage: Usage) -> None:
        super().__init__(request, *args)
        self._usage = usage

    def clean_revision(self) -> int:
        """Return the revision to compact at, or 0 for no compaction.

        Raises `ValidationError` if the history can't be read or can't be compacted at that
        revision."""
        revision: int = self.cleaned_data["revision"]
        retained = self._usage.retained
        if not revision:
            return 0
        if retained is None:
            raise forms.ValidationError(f"Can't compact, because {self._usage.unknown_because}.")
        if revision <= retained.compacted:
            text = f"The history is already compacted at {retained.compacted}."
            raise forms.ValidationError(text, code=ALREADY_COMPACTED)
        if retained.newest <= retained.first:
            raise forms.ValidationError("There is no history to compact.")
        if revision > retained.newest:
            raise forms.ValidationError(f"The newest revision is {retained.newest}.")
        if revision == retained.first:
            raise forms.ValidationError(f"There is no history before revision {revision}.")
        return revision

    def plan(self) -> SpacePlan | None:
        """The effect of the chosen steps; None if a field is invalid."""
        if not self.is_valid():
            return None
        chosen = self.cleaned_data
        members = [
            row.member
            for row in in_order(self._usage.health.rows)
            if row.is_usable and (chosen["defragment"] or row.member.hex_id == chosen["member"])
        ]
        return SpacePlan(self._usage, chosen["revision"], members, bool(chosen["member"]))


@dataclass(frozen=True)
class SpacePlan:
    """A plan to compact at `revision` and then defragment `members`.

    If `revision` is 0, nothing is compacted."""

    usage: Usage
    revision: int
    members: list[Member]
    is_one_member: bool
    """Whether the user selected a single member instead of the whole cluster."""

    @property
    def disarms(self) -> bool:
        """Whether the plan also disarms the NOSPACE alarms."""
        return self.usage.is_full and bool(self.members) and not self.is_one_member

    @property
    def accepted_problems(self) -> dict[str, str]:
        """The cluster's current problems, which the user accepts by confirming the plan."""
        return problems(self.usage.health)

    @property
    def busy_member(self) -> Member | None:
        """The member that an earlier job is still defragmenting. The plan waits for it."""
        return being_defragmented(self.usage.health)

    @property
    def title(self) -> str:
        count = len(self.members)
        members_text = self.members[0].label if count == 1 else f"{count} members"
        if not self.revision:
            return f"Defragment {members_text}"
        return self.compaction_title + (f" and defragment {members_text}" if self.members else "")

    @property
    def compaction_title(self) -> str:
        return f"Compact at {revision_text(self.revision)}"

    @property
    def is_harmless(self) -> bool:
        """Whether the plan removes no history, and lets writes continue."""
        return not (self.revision or self.stops_writes)

    @property
    def sizes(self) -> list[tuple[Member, int, int | None]]:
        """For each member: (member, file size now, upper bound on the size after the plan has run).
        Sizes are in bytes. The bound is None if the plan compacts, which frees an unknown size."""
        sizes = []
        for member in self.members:
            if space := self.usage.space_of(member):
                after_bytes = None if self.revision else space.sizes.in_use_bytes
                sizes.append((member, space.sizes.size_bytes, after_bytes))
        return sizes

    @property
    def learners(self) -> list[str]:
        """The names of the learners, which the plan skips because they reject defragmentation."""
        if not self.members or self.is_one_member:
            return []
        return [row.member.label for row in self.usage.health.rows if row.member.is_learner]

    @property
    def left_out(self) -> list[MemberHealth]:
        """The members that the plan skips because they don't respond or are cut off."""
        if not self.members or self.is_one_member:
            return []
        return [row for row in in_order(self.usage.health.rows) if not row.is_usable]

    @property
    def pausing_members(self) -> list[Member]:
        """The members that may not respond while they are defragmented."""
        return [member for member in self.members if not member.runs_keydeck]

    @property
    def pausing_leader(self) -> Member | None:
        """The leader, if the plan defragments it and it doesn't respond meanwhile."""
        leaders = (row.member for row in self.usage.health.rows if must_hand_over(row))
        return next((leader for leader in leaders if leader in self.members), None)

    @property
    def transfers_leadership(self) -> bool:
        leader = self.pausing_leader
        return leader is not None and successor(self.usage.health, leader) is not None

    @property
    def stops_writes(self) -> bool:
        return any(stops_writes(self.usage.health, member) for member in self.pausing_members)
