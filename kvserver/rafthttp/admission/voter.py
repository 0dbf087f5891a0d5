"""Answers a member that asks to be let in (spec/admission.md §3). Used only on the event loop."""

from __future__ import annotations

import json
from typing import NamedTuple

from kvserver.membership.ids import parse_id
from kvserver.platform.json_object import JsonObject
from kvserver.raft.codec import decode_conf_change
from kvserver.raft.rawnode import RawNode
from kvserver.raft.types import ConfChangeType, EntryType
from kvserver.rafthttp.admission import rule
from kvserver.rafthttp.admission.facts import Facts, InvalidFacts, Stage, facts_of
from kvserver.rafthttp.admission.gate import Gate
from kvserver.rafthttp.admission.identity import Network
from kvserver.rafthttp.admission.rule import Verdict
from kvserver.storage.bbolt.restore import FIRST_TERM
from kvserver.storage.directory_file import DirectoryRecord
from kvserver.transport import HttpRequest, HttpResponse
from kvserver.transport.http_message import JSON_HEADERS, text_response

ADMISSION_PATH = "/raft/admission"
GENERATION_HEADER = "x-keydeck-generation"
"""Asks the voter to store this generation for the sender. Without it, nothing changes."""


class Testimony(NamedTuple):
    """The state of a member that lets another one in. The defaults stand for etcd, which doesn't
    tell."""

    term: int = 0
    last_index: int = 0
    is_settled: bool = True
    """Whether the member has its cluster's data, and no unfinished change of voters."""

    @classmethod
    def parse(cls, body: bytes) -> Testimony:
        """Raises `ValueError`."""
        fields = JsonObject.parse(body)
        return cls(fields.number("term"), fields.number("last_index"), fields.flag("is_settled"))


async def answer_newcomer(request: HttpRequest, gate: Gate, network: Network) -> HttpResponse:
    """Serve `ADMISSION_PATH`."""
    if request.method != "POST":
        return text_response(405, "Method Not Allowed", Allow="POST")
    try:
        newcomer = facts_of(request.headers)
        generation = parse_id(request.headers.get(GENERATION_HEADER, "0"))
    except (InvalidFacts, ValueError):
        return text_response(400, "invalid header")
    decision = rule.decide(gate.own(), newcomer)
    if decision.verdict is Verdict.REFUSE:
        return text_response(412, decision.reason)
    if gate.stage is not Stage.MEMBER or decision.verdict is Verdict.REFILL:
        return text_response(503, "it has no current data itself")
    is_connected = network.active_since(newcomer.member_id) is not None
    if is_connected and not _is_known_directory(newcomer, gate.facts()):
        # Two running copies of a member would otherwise replace each other again and again.
        return text_response(409, "it is connected to another process with this member's ID")
    if generation:
        if all(member.id != newcomer.member_id for member in gate.membership.known_members()):
            return text_response(503, "it doesn't know this member yet")
        gate.learn(DirectoryRecord({}, generations={newcomer.member_id: generation}))
        try:
            await gate.store_or_fail()
        except OSError as error:
            return text_response(500, f"it can't write to its disk: {error.strerror}")
    node = gate.node
    testimony = Testimony(node.term, node.last_index, _is_settled(node))
    headers = {**JSON_HEADERS, **network.identity.response_headers()}
    return HttpResponse(200, headers, json.dumps(testimony._asdict()).encode())


def _is_known_directory(newcomer: Facts, own: Facts) -> bool:
    """Whether open streams belong to the newcomer itself. A founder has such streams if it was just
    too late for the first commit."""
    member = newcomer.member_id
    known = own.record.ids.get(member), own.record.generations.get(member, 0)
    return known == (newcomer.directory_id, newcomer.record.generation)


def _is_settled(node: RawNode) -> bool:
    """Whether the member has its cluster's data, and no unapplied entry may change the voters."""
    # There is no term for the applied index while a received snapshot waits to be installed.
    if node.is_repairing or (node.term_at(node.applied_index) or 0) <= FIRST_TERM:
        return False
    voters = node.conf_state.voters
    for entry in node.storage.slice(node.applied_index + 1, node.last_index):
        if entry.type == EntryType.NORMAL:
            continue
        for change in decode_conf_change(entry).as_v2().changes:
            removes_voter = change.type is ConfChangeType.REMOVE_NODE and change.node_id in voters
            if removes_voter or change.type is ConfChangeType.ADD_NODE:
                return False
    return True
