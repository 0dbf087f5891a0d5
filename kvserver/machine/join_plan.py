"""Decides which membership changes `keydeck join` needs, and in which order. It does no I/O.

With `--replace`, the order depends on the old member. A working voter is removed after the new
member has joined. A member that is down, or that has this machine's address, is removed first.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from kvserver.admin.health.facts import Member
from kvserver.admin.health.membership_plan import Plan, plan_add, plan_remove
from kvserver.admin.health.model import Health, MemberHealth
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
    staying_members: tuple[Member, ...]
    """The members on other machines that aren't removed."""


def plan_join(health: Health, candidate: Candidate) -> JoinPlan:
    """Plan the membership changes that add `candidate` to a cluster. The cluster must have a
    quorum.

    Raises `NotYet` if the members' health prevents the join, and `CommandFailed` for other
    reasons."""
    local_member = next(
        (row for row in health.rows if address_of(row.member) == candidate.address), None
    )
    replaced = _find_replaced(health, candidate, local_member)
    is_voter = local_member is not None and _has_data_of_voter(candidate, local_member)
    if is_voter and replaced is local_member:
        # `--replace` names the voter whose data is on this machine.
        if not candidate.is_running:
            is_voter = False  # remove the stopped voter, and join as a new member
        elif candidate.is_repeated:
            replaced = None  # the voter is the replacement that an earlier run has added
        else:
            raise CommandFailed(
                f"{candidate.replaces} is running on this machine. To discard its data and copy "
                "the cluster's, run `systemctl stop keydeck` here, and repeat this command"
            )
    is_resumed = candidate.is_repeated and not candidate.is_finished
    if is_voter and replaced and not is_resumed:
        raise CommandFailed(
            f"this machine is already the member {candidate.name}: run this command on the "
            f"machine that replaces {candidate.replaces}"
        )

    # A new member copies the leader's data, so the wrong data could gain a majority.
    if health.is_corrupt and not (candidate.replaces or local_member):
        raise CommandFailed(
            "no member can be added during a CORRUPT alarm, because it may copy wrong data. "
            "Compare the hashes with `kvctl endpoint hashkv --cluster`. If a member differs, add "
            "`--replace NAME` to replace it, and compare again. When all agree, run `kvctl alarm "
            "disarm`"
        )

    remove_first, remove_last = _removals(local_member, replaced, is_voter=is_voter)

    staying = [row for row in health.rows if row is not local_member and row is not replaced]
    for row in remove_first:
        _require_checks(plan_remove(health, row), "keeps-quorum", "keeps-voter")
    if not is_voter:
        for row in staying:
            _check_other_member(row, candidate)
        _check_addition(health, [*staying, *remove_last], candidate)
    return JoinPlan(_members(remove_first), not is_voter, _members(remove_last), _members(staying))


def _removals(
    local_member: MemberHealth | None, replaced: MemberHealth | None, *, is_voter: bool
) -> tuple[list[MemberHealth], list[MemberHealth]]:
    """Return the members to remove before the join, and the members to remove after it.

    `local_member` is the member at this machine's address, and `is_voter` says whether it stays as
    a voter. `replaced` is the member that `--replace` names."""
    remove_first = []
    remove_last = []
    if local_member and not is_voter:
        # A learner at this address is left over from an interrupted join.
        if not (local_member is replaced or local_member.member.is_learner):
            raise CommandFailed(
                f"{described(local_member.member)} is a member, but this machine doesn't have its "
                f"data. If the data is lost, add `--replace {local_member.member.label}`"
            )
        remove_first.append(local_member)
    if replaced and replaced is not local_member:
        if replaced.can_acknowledge and not replaced.member.is_learner:
            remove_last.append(replaced)
        else:
            remove_first.append(replaced)
    return remove_first, remove_last


def _members(rows: list[MemberHealth]) -> tuple[Member, ...]:
    return tuple(row.member for row in rows)


def _has_data_of_voter(candidate: Candidate, row: MemberHealth) -> bool:
    return row.member.id == candidate.member_id and not row.member.is_learner


def _find_replaced(
    health: Health, candidate: Candidate, local_member: MemberHealth | None
) -> MemberHealth | None:
    if not candidate.replaces:
        return None
    matches = [
        row
        for row in health.rows
        if candidate.replaces in (row.member.name, address_of(row.member), row.member.hex_id)
    ]
    # The new member may have the same name as the member that it replaces.
    if len(matches) > 1 and local_member in matches:
        matches.remove(local_member)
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
    if down and plan.after.survives < 0:  # the larger cluster would have no quorum
        raise NotYet(
            f"{described(down[0])} is down: start it, or replace it first with `keydeck join "
            f"--replace {down[0].label}`"
        )
    _require_checks(plan, "has-leader", "all-started")


def _require_checks(plan: Plan, *names: str) -> None:
    for check in plan.unmet:
        if check.name in names:
            raise NotYet(f"the members can't be changed now. {check.text}")
