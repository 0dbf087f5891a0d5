"""Sends maintenance requests to a cluster: defragment, compact, disarm an alarm, compare members.

A member's address may lead to a different member, for example behind a load balancer. So requests
for one particular member check the ID of the member that responds."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import wait
from contextlib import suppress

from console.cluster_api import conversion
from console.cluster_api.errors import ClusterError, Compacted, domain_error
from console.cluster_api.reader import STATUS_SECONDS, Reader
from console.cluster_api.writer import Writer
from console.domain.maintenance.member_comparison import MemberAnswer, Reading
from console.domain.maintenance.plan import Sizes
from kvserver.admin.fan_out import EndpointResult
from kvserver.admin.health.facts import Member
from kvserver.admin.health.hashes import MemberHash, current_hashes
from kvserver.admin.health.member_calls import send_to
from kvserver.admin.health.metrics import DEFRAGMENTED, read_metrics
from kvserver.admin.health.model import Health
from kvserver.admin.health.observer import status_of
from kvserver.client import Endpoint
from kvserver.client.waiting import in_thread
from kvserver.proto import rpc_pb2

DEFRAGMENT_SECONDS_MAX = 3600.0
"""The timeout of a defragmentation, which rewrites the member's whole database."""
PROGRESS_SECONDS = 1.0

COMPACT_SECONDS_MAX = 300.0
"""The timeout of a physical compaction, which returns after the last record is deleted."""

COMPARISON_SECONDS_MAX = 2.0
"""The timeout for reading a key from one member. It is short, because a member without a quorum
takes seven seconds to fail a read (spec/kv.md E1)."""


def defragment(
    writer: Writer, member: Member, compacted: int, report: Callable[[float], None]
) -> Sizes | None:
    """Defragment one member's database and return its new sizes; None if they can't be read.

    If `compacted` isn't 0, first wait until the member has finished compacting at that revision.
    `report` receives the progress, from 0 to 1; only Keydeck members provide it. Raises
    `ClusterError` if a call fails or a different member responds."""
    endpoint = Endpoint.parse(member.reached_at)
    verified_response(writer, member)
    if compacted:
        # A member rejects a repeated compaction only after it has finished the first
        # (spec/kv.md Z4), so this call waits for that.
        compact(writer, compacted, endpoint)
    with writer.sending(DEFRAGMENT_SECONDS_MAX, endpoint) as client:
        call = in_thread(client.defragment)
        while not wait([call], PROGRESS_SECONDS).done:
            with suppress(OSError):
                metrics = read_metrics(client.config, endpoint, STATUS_SECONDS, DEFRAGMENTED)
                if copied_fraction := metrics.total(DEFRAGMENTED):
                    report(copied_fraction)
        call.result()
    try:
        return Sizes.of(status_of(verified_response(writer, member)))
    except ClusterError:
        return None


def verified_response(reader: Reader, member: Member) -> rpc_pb2.StatusResponse:
    """Return the Status response of `member`. Raises `ClusterError` if the call fails or the
    response is from another member."""
    [answer] = send_to(
        reader._client,
        [member],
        lambda stubs: stubs.maintenance.Status,
        rpc_pb2.StatusRequest(),
        STATUS_SECONDS * 2,
    )
    if answer.response is None:
        assert answer.failure is not None
        raise domain_error(answer.failure)
    return answer.response


def compact(writer: Writer, revision: int, endpoint: Endpoint | None = None) -> None:
    """Compact at `revision` unless that has been done, and wait until one member has finished."""
    with suppress(Compacted), writer.sending(COMPACT_SECONDS_MAX, endpoint) as client:
        client.compact(revision, physical=True)


def disarm(writer: Writer, kind: str, member_id: int) -> bool:
    """Disarm one alarm. Returns False if it was not active (spec/maintenance.md A4)."""
    with writer.sending() as client:
        return bool(client.disarm_alarm(member_id, kind).alarms)


def hashes_now(reader: Reader, health: Health) -> tuple[list[MemberHash], int]:
    """Return every member's hash at the newest revision, and that revision."""
    members = [row.member for row in health.rows]
    return current_hashes(reader._client, members, health.revision), health.revision


def read_on_members(
    reader: Reader, members: Sequence[Member], key: bytes
) -> tuple[list[Reading], int]:
    """Read a key from each member, to compare the members' data. Each member gets three reads:
    linearizable, serializable, and at the newest revision that all responding members have.

    Returns the results in the order of `members`, and that common revision."""
    reached = [member for member in members if member.reached_at]
    serializable = _read_from_each(
        reader, reached, rpc_pb2.RangeRequest(key=key, serializable=True)
    )
    linearizable = _read_from_each(reader, reached, rpc_pb2.RangeRequest(key=key))
    at = min((answer.revision for answer in serializable if answer.is_answer), default=0)
    pinned = _read_from_each(
        reader, reached, rpc_pb2.RangeRequest(key=key, serializable=True, revision=at)
    )
    answers = zip(linearizable, serializable, pinned, strict=True)
    readings = []
    for member in members:
        if member.reached_at:
            readings.append(Reading(member.label, *next(answers)))
        else:
            no_response = MemberAnswer(failure=member.failure or "no answer")
            readings.append(Reading(member.label, no_response, no_response, no_response))
    return readings, at


def _read_from_each(
    reader: Reader, members: Sequence[Member], request: rpc_pb2.RangeRequest
) -> list[MemberAnswer]:
    answers = send_to(
        reader._client, members, lambda stubs: stubs.kv.Range, request, COMPARISON_SECONDS_MAX
    )
    return [_member_answer(answer) for answer in answers]


def _member_answer(answer: EndpointResult) -> MemberAnswer:
    if answer.response is None:
        assert answer.failure is not None
        return MemberAnswer(failure=answer.failure.reason)
    kvs = answer.response.kvs
    key = conversion.key(kvs[0], has_value=True) if kvs else None
    return MemberAnswer(answer.response.header.revision, key)
