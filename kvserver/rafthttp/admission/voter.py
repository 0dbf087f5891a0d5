"""Answers a member that asks to be let in (spec/admission.md §3). Used only on the event loop."""

from __future__ import annotations

from kvserver.membership.ids import parse_id
from kvserver.raft.codec import decode_conf_change
from kvserver.raft.rawnode import RawNode
from kvserver.raft.types import ConfChangeType, EntryType
from kvserver.rafthttp.admission import entry, rule
from kvserver.rafthttp.admission.facts import Facts, InvalidFacts, Stage, VoterState, facts_of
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
ENTRY_OVERHEAD_BYTES = 64
"""The approximate number of bytes that the WAL or the database adds to an entry's data."""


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
        listed = [m for m in gate.membership.known_members() if m.id == newcomer.member_id]
        if not listed:
            return text_response(503, "it doesn't know this member yet")
        if rule.has_run(listed[0]):
            own = gate.own()
            try:  # the newcomer has checked this too, but another may have asked since
                entry.check_repetition(newcomer.member_id, own.voters, own.facts.record.refills)
            except entry.NotYet as cause:
                return text_response(409, str(cause))
            gate.note_refill(newcomer.member_id)
        gate.learn(DirectoryRecord({}, generations={newcomer.member_id: generation}))
        try:
            await gate.store_or_fail()
        except OSError as error:
            return text_response(500, f"it can't write to its disk: {error.strerror}")
    node = gate.node
    refills = gate.facts().record.refills
    state = VoterState(node.term, node.last_index, _is_settled(node), refills, replay_bytes(node))
    headers = {**JSON_HEADERS, **network.identity.response_headers()}
    return HttpResponse(200, headers, state.encode())


def replay_bytes(node: RawNode) -> int:
    """Return the size of the log that this member would send to a member without data. Return 0 if
    this member would send its database instead."""
    log = node.storage
    if log.offset:
        return 0
    return sum(len(entry.data) + ENTRY_OVERHEAD_BYTES for entry in log.entries)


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
    for unapplied in node.storage.slice(node.applied_index + 1, node.last_index):
        if unapplied.type == EntryType.NORMAL:
            continue
        for change in decode_conf_change(unapplied).as_v2().changes:
            removes_voter = change.type is ConfChangeType.REMOVE_NODE and change.node_id in voters
            if removes_voter or change.type is ConfChangeType.ADD_NODE:
                return False
    return True
