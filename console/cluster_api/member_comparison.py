"""Reads one key from each member separately."""

from __future__ import annotations

from collections.abc import Sequence

from console.cluster_api import conversion
from console.cluster_api.reader import Reader
from console.domain.maintenance.member_comparison import MemberAnswer, Reading
from kvserver.client import Endpoint
from kvserver.client.fan_out import EndpointResult
from kvserver.client.observation import Member
from kvserver.proto import rpc_pb2

COMPARISON_SECONDS_MAX = 2.0
"""The timeout of a read. Without a quorum, a read would take seven seconds (spec/kv.md E1)."""


def read_on_members(
    reader: Reader, members: Sequence[Member], key: bytes
) -> tuple[list[Reading], int]:
    """Read a key from each member. Returns the readings in the order of `members`, and the revision
    at which they are compared."""
    endpoints = [Endpoint.parse(member.reached_at) for member in members if member.reached_at]
    linearizable = _ask(reader, endpoints, rpc_pb2.RangeRequest(key=key))
    serializable = _ask(reader, endpoints, rpc_pb2.RangeRequest(key=key, serializable=True))
    at = min((answer.revision for answer in serializable if answer.is_answer), default=0)
    pinned = _ask(reader, endpoints, rpc_pb2.RangeRequest(key=key, serializable=True, revision=at))
    answers = zip(linearizable, serializable, pinned, strict=True)
    readings = []
    for member in members:
        if member.reached_at:
            readings.append(Reading(member.label, *next(answers)))
        else:
            no_response = MemberAnswer(failure=member.failure or "no answer")
            readings.append(Reading(member.label, no_response, no_response, no_response))
    return readings, at


def _ask(
    reader: Reader, endpoints: list[Endpoint], request: rpc_pb2.RangeRequest
) -> list[MemberAnswer]:
    answers = reader._client.fan_out(
        endpoints, lambda stubs: stubs.kv.Range, request, COMPARISON_SECONDS_MAX
    )
    return [_member_answer(answer) for answer in answers]


def _member_answer(answer: EndpointResult) -> MemberAnswer:
    if answer.response is None:
        assert answer.failure is not None
        return MemberAnswer(failure=f"{answer.failure.code.name}: {answer.failure.message}")
    kvs = answer.response.kvs
    key = conversion.key(kvs[0], has_value=True) if kvs else None
    return MemberAnswer(answer.response.header.revision, key)
