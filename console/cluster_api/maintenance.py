"""Sends maintenance requests to a cluster: defragment, compact, disarm an alarm, get hashes.

Before a request goes to one particular member, the member ID at its endpoint is verified."""

from __future__ import annotations

from collections.abc import Sequence

from console.cluster_api.errors import ClusterError, domain_error
from console.cluster_api.reader import STATUS_SECONDS, Reader
from console.cluster_api.writer import Writer
from console.domain.maintenance.plan import MemberHash, Sizes
from kvserver.client import Endpoint
from kvserver.client.diagnosis import Health
from kvserver.client.observation import Member, MemberStatus
from kvserver.client.observer import status_of
from kvserver.proto import rpc_pb2

DEFRAGMENT_SECONDS_MAX = 3600.0
"""The timeout of a defragmentation, which rewrites the member's whole database."""

COMPACT_SECONDS_MAX = 300.0
"""The timeout of a physical compaction, which returns after the last record is deleted."""

HASH_SECONDS_MAX = 60.0


def defragment(writer: Writer, member: Member) -> Sizes | None:
    """Defragment one member's database and return its new sizes; None if they can't be read."""
    endpoint = Endpoint.parse(member.reached_at)
    verify_member(writer, endpoint, member)
    with writer.sending(DEFRAGMENT_SECONDS_MAX, endpoint) as client:
        client.defragment()
    try:
        return Sizes.of(verify_member(writer, endpoint, member))
    except ClusterError:
        return None


def verify_member(reader: Reader, endpoint: Endpoint, member: Member) -> MemberStatus:
    """Check that `endpoint` still belongs to `member`, and return its status. Raises `ClusterError`
    if another member responds."""
    return status_of(verified_response(reader, endpoint, member))


def verified_response(reader: Reader, endpoint: Endpoint, member: Member) -> rpc_pb2.StatusResponse:
    """Like `verify_member`, but return the whole response."""
    [answer] = reader._client.fan_out(
        [endpoint],
        lambda stubs: stubs.maintenance.Status,
        rpc_pb2.StatusRequest(),
        STATUS_SECONDS * 2,
    )
    if answer.response is None:
        assert answer.failure is not None
        raise domain_error(answer.failure)
    if answer.response.header.member_id != member.id:
        found = f"member {answer.response.header.member_id:x} answers, not {member.hex_id}"
        raise ClusterError("FAILED_PRECONDITION", found, str(endpoint))
    return answer.response


def compact(writer: Writer, revision: int, *, is_physical: bool) -> None:
    with writer.sending(COMPACT_SECONDS_MAX if is_physical else None) as client:
        client.compact(revision, physical=is_physical)


def disarm(writer: Writer, kind: str, member_id: int) -> bool:
    """Disarm one alarm. Returns False if it was not active (spec/maintenance.md A4)."""
    with writer.sending() as client:
        return bool(client.disarm_alarm(member_id, kind).alarms)


def hashes(reader: Reader, members: Sequence[Member], revision: int) -> list[MemberHash]:
    """Request HashKV at one revision from all members in parallel."""
    reached = [member for member in members if member.reached_at]
    answers = reader._client.fan_out(
        [Endpoint.parse(member.reached_at) for member in reached],
        lambda stubs: stubs.maintenance.HashKV,
        rpc_pb2.HashKVRequest(revision=revision),
        HASH_SECONDS_MAX,
    )
    by_member = {}
    for member, answer in zip(reached, answers, strict=True):
        if answer.response is not None:
            response = answer.response
            by_member[member.id] = MemberHash(
                member.label, response.hash, response.compact_revision
            )
        else:
            reason = (
                f"{answer.failure.code.name}: {answer.failure.message}" if answer.failure else ""
            )
            by_member[member.id] = MemberHash(member.label, None, 0, reason)
    unreachable = [m for m in members if not m.reached_at]
    return [by_member[m.id] for m in reached] + [
        MemberHash(m.label, None, 0, m.failure or "no answer") for m in unreachable
    ]


def hashes_now(reader: Reader, health: Health) -> tuple[list[MemberHash], int]:
    """Request HashKV from every member at the newest revision that all members have reached. Return
    the hashes and that revision."""
    members = [row.member for row in health.rows]
    revision = min((m.status.revision for m in members if m.status), default=0)
    return hashes(reader, members, revision), revision
