"""The form that chooses how to free up space, and the effect of that choice."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property

from django import forms
from django.http import HttpRequest

from console.cluster_api import ClusterError, Denied
from console.domain.maintenance.plan import Sizes, in_order, problems, stops_writes
from console.domain.maintenance.reclaim import Reclaim
from console.domain.maintenance.space import Space
from console.jobs.maintenance.free_space import nospace_alarms
from console.monitoring.history_size import estimate_history
from console.monitoring.sampler import Poll, sampler
from console.web.access import ConsoleRequest
from console.web.forms import Form, RevisionField
from kvserver.admin.health.diagnosis import Health, MemberHealth
from kvserver.admin.health.facts import Member


@dataclass(frozen=True)
class Usage:
    """A cluster's databases. If its history can't be estimated, `unknown_because` is the reason.
    `quotas` has the bytes for each member that responds, by its ID."""

    poll: Poll
    quotas: dict[int, int]
    reclaim: Reclaim | None = None
    unknown_because: str = ""

    @classmethod
    def read(cls, request: ConsoleRequest) -> Usage:
        poll = sampler.poll(request.cluster)
        members = [row.member for row in poll.health.rows if row.member.status]
        quotas = {member.id: request.reader.quota_bytes(member) for member in members}
        if not poll.health.has_quorum:
            return cls(poll, quotas, None, "no quorum responds to the console")
        used = [member.status.db_in_use_bytes for member in members if member.status]
        try:
            return cls(poll, quotas, estimate_history(request.reader, max(used, default=0)))
        except Denied:
            return cls(poll, quotas, None, "this etcd user may not read all keys")
        except ClusterError as error:
            return cls(poll, quotas, None, f"reading it failed ({error.message})")

    @property
    def health(self) -> Health:
        return self.poll.health

    @property
    def is_full(self) -> bool:
        return bool(nospace_alarms(self.health))

    def space_of(self, member: Member) -> Space | None:
        """Return the sizes of a member's database. If the member doesn't respond, return its last
        known sizes, without an estimate of the history."""
        if member.status:
            return Space(Sizes.of(member.status), self.quotas[member.id], self.reclaim)
        status = self.poll.last_status.get(member.id, member).status
        return Space.of(status) if status else None

    @cached_property
    def fullest(self) -> Space | None:
        """The database that uses the largest share of its quota, among the usable members."""
        members = [row.member for row in self.health.rows if row.is_usable]
        spaces = filter(None, map(self.space_of, members))
        return max(
            spaces,
            key=lambda space: space.sizes.in_use_bytes / (space.quota_bytes or 1),
            default=None,
        )


class SpaceForm(Form):
    """Chooses the steps. `defragment` selects all usable members, and `member` selects one."""

    defragment = forms.BooleanField(required=False)
    revision = RevisionField(required=False)
    member = forms.CharField(required=False)

    def __init__(self, request: HttpRequest, *args: object, usage: Usage) -> None:
        super().__init__(request, *args)
        self._usage = usage

    def clean_revision(self) -> int:
        revision: int = self.cleaned_data["revision"]
        known = self._usage.reclaim
        if not revision:
            return 0
        if known is None:
            raise forms.ValidationError(f"Can't compact, because {self._usage.unknown_because}.")
        if known.newest <= known.first:
            raise forms.ValidationError("There is no history to compact.")
        if not known.first < revision <= known.newest:
            text = f"Enter a revision from {known.first + 1} to {known.newest}."
            if revision <= known.compacted:
                text = f"The history is already compacted at {known.compacted}. {text}"
            raise forms.ValidationError(text)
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
    """A compaction at `revision` (0: none), then a defragmentation of `members`."""

    usage: Usage
    revision: int
    members: list[Member]
    is_one_member: bool

    @property
    def disarms(self) -> bool:
        return self.usage.is_full and bool(self.members) and not self.is_one_member

    @property
    def despite(self) -> dict[str, str]:
        return problems(self.usage.health)

    @property
    def title(self) -> str:
        count = len(self.members)
        whom = self.members[0].label if count == 1 else f"{count} members"
        if not self.revision:
            return f"Defragment {whom}"
        if not self.members:
            return f"Compact at {self.revision:,}"
        return f"Compact at {self.revision:,} and defragment {whom}"

    @property
    def sizes(self) -> list[tuple[Member, int, int]]:
        """Each member with the bytes of its file now, and as expected afterwards."""
        sizes = []
        for member in self.members:
            if space := self.usage.space_of(member):
                sizes.append((member, space.sizes.size_bytes, space.size_after(self.revision)))
        return sizes

    @property
    def compacted_bytes(self) -> int:
        return self.usage.fullest.freed_at(self.revision) if self.usage.fullest else 0

    @property
    def after_bytes(self) -> int:
        return max((after for _, _, after in self.sizes), default=0)

    @property
    def after_percent(self) -> int:
        return self.usage.fullest.percent(self.after_bytes) if self.usage.fullest else 0

    @property
    def stays_full(self) -> bool:
        return bool(self.usage.fullest and self.usage.fullest.stays_full(self.after_bytes))

    @property
    def learners(self) -> list[str]:
        """The names of the members that should be defragmented too, but reject the request."""
        if not self.members or self.is_one_member:
            return []
        return [row.member.label for row in self.usage.health.rows if row.member.is_learner]

    @property
    def left_out(self) -> list[MemberHealth]:
        """The members that should be defragmented too, but don't respond or are cut off."""
        if not self.members or self.is_one_member:
            return []
        return [row for row in in_order(self.usage.health.rows) if not row.is_usable]

    @property
    def pausing(self) -> list[Member]:
        """The members that may not respond while they are defragmented."""
        return [member for member in self.members if not member.runs_keydeck]

    @property
    def stops_writes(self) -> bool:
        return any(stops_writes(self.usage.health, member) for member in self.pausing)
