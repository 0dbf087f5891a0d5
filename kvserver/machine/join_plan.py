"""Decides which membership changes a join needs, and in which order. It does no I/O."""

from __future__ import annotations

from dataclasses import dataclass, replace

from kvserver.admin.health.diagnosis import Health, MemberHealth
from kvserver.admin.health.facts import Member
from kvserver.admin.health.membership_plan import Plan, plan_add, plan_remove
from kvserver.machine.addresses import address_of, described, peer_url
from kvserver.machine.steps import NotYet
from kvserver.tools.cli.arguments import CommandFailed


@dataclass(frozen=True, slots=True)
class Candidate:
    """The machine that joins."""

    name: str
    address: str
    replaces: str = ""
    """The name, address or hexadecimal ID of the member to replace."""
    member_id: int = 0
    """The ID of the member whose data the machine has, or 0."""
    is_running: bool = False
    is_repeated: bool = False
    """Whether the same command has already begun on this machine."""
    is_finished: bool = False
    """Whether the last command on this machine has run to its end."""


@dataclass(frozen=True, slots=True)
class JoinPlan:
    """The membership changes of a join. They are made in the order of the fields."""

    remove_first: tuple[Member, ...]
    """The members to remove before the join, such as a voter that is down. The cluster refuses to
    add a member while a voter is missing."""
    adds_member: bool
    """False if the machine is already a voter."""
    remove_last: tuple[Member, ...]
    """The working members to remove after the join, so that the fault tolerance never drops."""
    others: tuple[Member, ...]
    """The other members that stay."""


def plan_join(health: Health, candidate: Candidate) -> JoinPlan:
    """Plan the membership changes that add `candidate` to a cluster. The cluster must have a
    quorum.

    Raises `NotYet` if the members' health prevents the join, and `CommandFailed` for other
    reasons."""
    here = next((row for row in health.rows if address_of(row.member) == candidate.address), None)
    old = _find_replaced(health, candidate, here)
    is_voter = here is not None and _has_data_of_voter(candidate, here)
    if is_voter and old is here:
        if not candidate.is_running:
            is_voter = False
        elif candidate.is_repeated:
            old = None
        else:
            raise CommandFailed(
                f"{candidate.replaces} is running on this machine. To discard its data and copy "
                "the cluster's, run `systemctl stop keydeck` here, and repeat this command"
            )
    is_resumed = candidate.is_repeated and not candidate.is_finished
    if is_voter and old and not is_resumed:
        raise CommandFailed(
            f"this machine is already the member {candidate.name}: run this command on the "
            f"machine that replaces {candidate.replaces}"
        )

    first, last = _removals(here, old, is_voter=is_voter)

    others = [row for row in health.rows if row is not here and row is not old]
    for row in first:
        _require_checks(plan_remove(health, row), "keeps-quorum", "keeps-voter")
    if not is_voter:
        for row in others:
            _check_other_member(row, candidate)
        _check_addition(health, [*others, *last], candidate)
    return JoinPlan(_members(first), not is_voter, _members(last), _members(others))


def _removals(
    here: MemberHealth | None, old: MemberHealth | None, *, is_voter: bool
) -> tuple[list[MemberHealth], list[MemberHealth]]:
    """Return the members to remove before the join, and the members to remove after it. `here` is
    the member at this machine's address, and `old` is the member to replace."""
    first = []
    last = []
    if here and not is_voter:
        # A learner at this address is left over from an interrupted join.
        if not (here is old or here.member.is_learner):
            raise CommandFailed(
                f"{described(here.member)} is a member, but this machine doesn't have its data. "
                f"If the data is lost, add `--replace {here.member.label}`"
            )
        first.append(here)
    if old and old is not here:
        if old.can_acknowledge and not old.member.is_learner:
            last.append(old)
        else:
            first.append(old)
    return first, last


def _members(rows: list[MemberHealth]) -> tuple[Member, ...]:
    return tuple(row.member for row in rows)


def _has_data_of_voter(candidate: Candidate, row: MemberHealth) -> bool:
    return row.member.id == candidate.member_id and not row.member.is_learner


def _find_replaced(
    health: Health, candidate: Candidate, here: MemberHealth | None
) -> MemberHealth | None:
    if not candidate.replaces:
        return None
    matches = [
        row
        for row in health.rows
        if candidate.replaces in (row.member.name, address_of(row.member), row.member.hex_id)
    ]
    if len(matches) > 1 and here in matches:  # a successor may have the name of the old member
        matches.remove(here)
    if len(matches) == 1:
        return matches[0]
    if not matches and candidate.is_repeated:
        return None
    members = ", ".join(described(row.member) for row in health.rows)
    raise CommandFailed(
        f"--replace needs the name or address of exactly one member: {members}. If "
        f"{candidate.replaces} was already removed, or the cluster was restored, omit --replace"
    )


def _check_other_member(row: MemberHealth, candidate: Candidate) -> None:
    member = row.member
    if member.id == candidate.member_id:
        raise CommandFailed(
            f"this machine has the data of {described(member)}. To move that member to "
            f"{candidate.address}, add `--replace {member.label}`"
        )
    if member.name == candidate.name:
        raise CommandFailed(
            f"the member at {address_of(member)} already has the name {member.name}: choose "
            f"another with --name, or add `--replace {member.name}`"
        )
    if member.is_learner:
        raise NotYet(
            f"{described(member)} hasn't finished joining: wait for it, repeat `keydeck join` "
            f"there, or run `kvctl member remove {member.hex_id}` on a member"
        )


def _check_addition(health: Health, rows: list[MemberHealth], candidate: Candidate) -> None:
    """Fail unless a cluster of `rows` accepts another member (spec/cluster.md §3.6)."""
    remaining = replace(health, rows=tuple(rows))
    plan = plan_add(remaining, _members(rows), [peer_url(candidate.address)], as_voter=True)
    down = [row.member for row in rows if not row.can_acknowledge]
    if down and plan.after.survives < 0:
        raise NotYet(
            f"{described(down[0])} is down: start it, or replace it first with `keydeck join "
            f"--replace {down[0].label}`"
        )
    _require_checks(plan, "has-leader", "all-started")


def _require_checks(plan: Plan, *names: str) -> None:
    for check in plan.unmet:
        if check.name in names:
            raise NotYet(f"the members can't be changed now. {check.text}")
