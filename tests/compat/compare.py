"""Comparison of the responses of two members to the same operations.

Ignored are cluster ID, member ID and term (they only have to be set, spec/kv.md H1), the remaining
seconds of leases, and the order of lists without an order. Any other difference must be explained
by exactly one rule of `differences`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from google.protobuf.message import Message

from kvserver.proto import rpc_pb2 as rpc
from tests.compat import differences
from tests.compat.driver import BARRIER, KEEP_ALIVE, KV, LEASE, MAINTENANCE, OWN_WATCH_IDS
from tests.compat.operations import Operation, World

REQUESTS: dict[str, type[Message]] = {
    KV + "Put": rpc.PutRequest,
    KV + "Range": rpc.RangeRequest,
    KV + "DeleteRange": rpc.DeleteRangeRequest,
    KV + "Txn": rpc.TxnRequest,
    KV + "Compact": rpc.CompactionRequest,
    LEASE + "LeaseGrant": rpc.LeaseGrantRequest,
    LEASE + "LeaseRevoke": rpc.LeaseRevokeRequest,
    LEASE + "LeaseTimeToLive": rpc.LeaseTimeToLiveRequest,
    LEASE + "LeaseLeases": rpc.LeaseLeasesRequest,
    MAINTENANCE + "HashKV": rpc.HashKVRequest,
    MAINTENANCE + "Alarm": rpc.AlarmRequest,
    MAINTENANCE + "Defragment": rpc.DefragmentRequest,
    MAINTENANCE + "Status": rpc.StatusRequest,
    KEEP_ALIVE: rpc.LeaseKeepAliveRequest,
}
RESPONSES: dict[str, type[Message]] = {
    KV + "Put": rpc.PutResponse,
    KV + "Range": rpc.RangeResponse,
    KV + "DeleteRange": rpc.DeleteRangeResponse,
    KV + "Txn": rpc.TxnResponse,
    KV + "Compact": rpc.CompactionResponse,
    LEASE + "LeaseGrant": rpc.LeaseGrantResponse,
    LEASE + "LeaseRevoke": rpc.LeaseRevokeResponse,
    LEASE + "LeaseTimeToLive": rpc.LeaseTimeToLiveResponse,
    LEASE + "LeaseLeases": rpc.LeaseLeasesResponse,
    MAINTENANCE + "HashKV": rpc.HashKVResponse,
    MAINTENANCE + "Alarm": rpc.AlarmResponse,
    MAINTENANCE + "Defragment": rpc.DefragmentResponse,
    MAINTENANCE + "Status": rpc.StatusResponse,
    KEEP_ALIVE: rpc.LeaseKeepAliveResponse,
}
REMAINING_SECONDS_MAX = 9_000
"""The part of a lease's TTL that may have elapsed and is ignored. No run takes this long, and its
leases are granted for much longer."""
_TIMELESS = {LEASE + "LeaseTimeToLive", LEASE + "LeaseLeases"}


@dataclass(slots=True)
class Outcome:
    """A response with status and message, in comparable form."""

    code: int
    details: str
    reply: Any

    def __str__(self) -> str:
        if self.code:
            return f"error {self.code} {self.details!r}"
        return str(self.reply).replace("\n", " ")


def outcome_of(path: str, recorded: tuple[int, str, bytes]) -> Outcome:
    code, details, body = recorded
    reply = RESPONSES[path].FromString(body)
    if not code:
        _normalize(path, reply)
    return Outcome(code, details, reply)


def normalize_header(header: rpc.ResponseHeader) -> None:
    """Normalize the IDs in a header, which differ by member. A missing ID remains visible."""
    header.cluster_id = int(bool(header.cluster_id))
    header.member_id = int(bool(header.member_id))
    header.raft_term = int(bool(header.raft_term))


def _normalize(path: str, reply: Any) -> None:
    if reply.HasField("header"):
        normalize_header(reply.header)
    if path not in _TIMELESS:
        return
    if path == LEASE + "LeaseTimeToLive":
        if 0 <= reply.grantedTTL - reply.TTL <= REMAINING_SECONDS_MAX:
            reply.TTL = reply.grantedTTL
        keys = sorted(reply.keys)
        del reply.keys[:]
        reply.keys.extend(keys)
    else:
        leases = sorted(lease.ID for lease in reply.leases)
        del reply.leases[:]
        reply.leases.extend(rpc.LeaseStatus(ID=lease) for lease in leases)


@dataclass(slots=True)
class Difference:
    """A request to which the two members gave different responses."""

    number: int
    request_text: str
    reference: str
    subject: str
    reread: bytes = b""
    """A Range request that reads the same data at the revision of the call. Empty for other
    calls."""
    afterwards: str = ""
    """Both members' responses to `reread`. The member whose response changed was wrong."""

    def __str__(self) -> str:
        return (
            f"operation {self.number}: {self.request_text}\n"
            f"  reference: {self.reference}\n  subject:   {self.subject}{self.afterwards}"
        )


class Comparator:
    """Compares the responses recorded for two members of given versions."""

    def __init__(self, reference: str, subject: str, world: World) -> None:
        self.rules = differences.between(reference, subject)
        self.world = world
        self.explained: dict[str, int] = {}
        self.differences: list[Difference] = []
        self.operations = 0

    def calls(
        self, operations: Sequence[Operation], reference: list[Any], subject: list[Any]
    ) -> None:
        for operation, expected, actual in zip(operations, reference, subject, strict=True):
            self.operations += 1
            if operation[0] == "call":
                self._call(operation[1], operation[2], expected, actual)
            elif operation[0] == "stream":
                self._call(KV + "Range", operation[1], expected, actual)
            elif operation[0] == "keepalive":
                request = rpc.LeaseKeepAliveRequest(ID=operation[1])
                self._call(KEEP_ALIVE, request.SerializeToString(), expected, actual)
            elif operation[0] == "progress":
                self._progress(expected, actual)
            elif expected != actual:
                self._differ(str(operation), str(expected), str(actual))

    def _call(self, path: str, request: bytes, expected: Any, actual: Any) -> None:
        reference, subject = outcome_of(path, expected), outcome_of(path, actual)
        case = differences.Case(
            path, REQUESTS[path].FromString(request), reference, subject, self.world
        )
        for rule in self.rules:
            if rule.translate is not None and rule.translate(case):
                self._explain(rule.name)
        if reference == subject:
            return
        for rule in self.rules:
            if rule.explains is not None and rule.explains(case):
                self._explain(rule.name)
                return
        request_text = f"{path} {str(case.request).strip()}".replace("\n", " ")
        self._differ(request_text, str(reference), str(subject))
        if path == KV + "Range" and not subject.code:
            again = rpc.RangeRequest.FromString(request)
            again.revision = again.revision or subject.reply.header.revision
            self.differences[-1].reread = again.SerializeToString()

    def _progress(self, expected: bytes, actual: bytes) -> None:
        responses = [rpc.WatchResponse.FromString(reply) for reply in (expected, actual)]
        for response in responses:
            normalize_header(response.header)
        if responses[0] != responses[1]:
            self._differ("progress request", str(responses[0]), str(responses[1]))

    def _explain(self, rule: str) -> None:
        self.explained[rule] = self.explained.get(rule, 0) + 1

    def _differ(self, request_text: str, reference: str, subject: str) -> None:
        self.differences.append(Difference(self.operations, request_text, reference, subject))

    # Watches

    def watches(self, reference: dict[int, Any], subject: dict[int, Any]) -> list[str]:
        """Differences between watch streams; empty if both show the same events."""
        found = []
        for stream in sorted(reference.keys() | subject.keys()):
            sides = []
            for logs in (reference, subject):
                replies, ended = logs.get(stream, ([], None))
                sides.append(summarize_stream(replies, f"stream {stream}"))
                if ended is not None:
                    found.append(f"stream {stream} ended: {ended}")
            found += self._compare_streams(stream, sides[0], sides[1])
        return found

    def _compare_streams(
        self, stream: int, expected: StreamSummary, actual: StreamSummary
    ) -> list[str]:
        found = expected.complaints + actual.complaints
        if expected.controls != actual.controls:
            unequal = _first_unequal(expected.controls, actual.controls)
            found.append(f"stream {stream} controls: {unequal}")
        for watch_id in sorted(expected.watchers.keys() | actual.watchers.keys()):
            expected_events = expected.watchers.get(watch_id, [])
            theirs = actual.watchers.get(watch_id, [])
            if expected_events != theirs:
                start = self.world.starts.get((stream, watch_id), (0, -1))
                rule = differences.explain_watch(
                    self.rules, start, expected_events, theirs, self.world
                )
                if rule is not None:
                    self._explain(rule)
                    continue
                found.append(
                    f"stream {stream} watcher {watch_id} (start, compacted at {start}): "
                    f"{_first_unequal(expected_events, theirs)}"
                )
        return found


@dataclass(slots=True)
class StreamSummary:
    """The events of one watch stream, regardless of how they were divided into responses."""

    controls: list[str]
    watchers: dict[int, list[str]]
    complaints: list[str]


def summarize_stream(replies: Sequence[bytes], label: str) -> StreamSummary:
    """Collect a stream's control responses, each watcher's events, and the violations in them."""
    summary = StreamSummary([], {}, [])
    newest: dict[int, int] = {}
    for body in replies:
        response = rpc.WatchResponse.FromString(body)
        watch_id = response.watch_id
        if watch_id in OWN_WATCH_IDS or (watch_id == -1 and not response.created):
            continue
        watcher_events = summary.watchers.setdefault(watch_id, [])
        if response.compact_revision:
            normalize_header(response.header)
            watcher_events.append("compacted " + str(response).replace("\n", " "))
        elif response.created or response.canceled:
            normalize_header(response.header)
            summary.controls.append(str(response).replace("\n", " "))
            # A reused ID is a new watcher.
            newest.pop(watch_id, None)
        else:
            _events(summary, newest, response, watcher_events, label)
    return summary


def _events(
    summary: StreamSummary,
    newest: dict[int, int],
    response: rpc.WatchResponse,
    watcher_events: list[str],
    label: str,
) -> None:
    watch_id = response.watch_id
    if not response.events:
        summary.complaints.append(f"{label}: an empty response for watcher {watch_id}")
        return
    for event in response.events:
        # The cancellation that follows a barrier may overtake its event for other watchers.
        if event.kv.key != BARRIER or event.type == event.DELETE:
            watcher_events.append(f"{event.kv.mod_revision} " + str(event).replace("\n", " "))
    revisions = [event.kv.mod_revision for event in response.events]
    # The events of a revision come together, and revisions never decrease (spec/watch.md V4, V8).
    if revisions != sorted(revisions) or revisions[0] <= newest.get(watch_id, -1):
        summary.complaints.append(f"{label}: watcher {watch_id} went back to {revisions[:5]}")
    if response.header.revision < revisions[-1]:
        summary.complaints.append(f"{label}: header {response.header.revision} below its events")
    if not response.fragment:
        newest[watch_id] = revisions[-1]


def _first_unequal(expected: list[str], actual: list[str]) -> str:
    for number, (a, b) in enumerate(zip(expected, actual, strict=False)):
        if a != b:
            return f"at {number}: {a}\n  against: {b}"
    longer = expected if len(expected) > len(actual) else actual
    side = "reference" if longer is expected else "subject"
    at = min(len(expected), len(actual))
    return f"only the {side} has, at {at}: {longer[at]} (and {len(longer) - at - 1} more)"
