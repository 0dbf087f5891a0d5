"""Determines the next step of the assistant that guides a user through replacing a member.

The progress isn't stored. It is derived from the member list and from the old and new member in the
page's URL.

The failed member is removed before the new one is added, because adding a voter first would
increase the quorum (spec/cluster.md §3.6)."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from kvserver.admin.health.facts import Member
from kvserver.admin.health.membership_plan import plan_promote
from kvserver.admin.health.model import Health, MemberHealth


@dataclass(frozen=True, slots=True)
class ReplacementStep:
    name: str
    text: str
    is_done: bool
    is_next: bool = False


@dataclass(frozen=True, slots=True)
class Replacement:
    """The progress of replacing the member `old` with the member `new`. `old` is None once it has
    been removed, and `new` is None until it has been added."""

    old: MemberHealth | None
    new: MemberHealth | None
    steps: tuple[ReplacementStep, ...]
    waits_because: str = ""
    """Why the new member can't be promoted yet."""

    @property
    def is_over(self) -> bool:
        return all(step.is_done for step in self.steps)


def follow(health: Health, old_id: int, name: str, peer_urls: Sequence[str]) -> Replacement:
    """Return the progress of replacing the member `old_id` with a member at `peer_urls`."""
    old = next((row for row in health.rows if row.member.id == old_id), None)
    wanted = set(peer_urls)
    new = next(
        (
            row
            for row in health.rows
            if row.member.id != old_id and wanted and set(row.member.peer_urls) == wanted
        ),
        None,
    )
    member = new.member if new else None
    states = (
        ("remove", f"Remove {_label(old)}", old is None),
        ("add", f"Add {name or 'the new member'} as a learner", new is not None),
        ("start", f"Start {name or 'it'}", bool(member and member.is_started)),
        ("promote", "Promote it once it has caught up", bool(member and _is_voter(member))),
    )
    next_key = next((key for key, _, is_done in states if not is_done), "")
    steps = tuple(
        ReplacementStep(key, text, is_done, key == next_key) for key, text, is_done in states
    )
    unmet = plan_promote(health, new).unmet if new else []
    reason = next((check.text for check in unmet if check.is_required), "")
    return Replacement(old, new, steps, reason)


def _is_voter(member: Member) -> bool:
    return not member.is_learner and member.is_started


def _label(row: MemberHealth | None) -> str:
    return row.member.label if row else "the old member"
