"""Serves the /raft endpoints, which other members call on the peer port (spec/peer.md §2, §4).

- `/raft/stream/...` opens a stream, on which this member sends raft messages to the caller.
- `/raft` receives a single raft message.
- `/raft/snapshot` and `/raft/snapshot/rows` receive the leader's database.
- `/raft/admission` lets a new data directory in (`admission/voter.py`).
- `/raft/probing` returns this member's time, for health checks."""

from __future__ import annotations

from contextlib import suppress

from kvserver.errors import KeydeckError
from kvserver.membership.ids import format_id
from kvserver.observability.logs import timestamp
from kvserver.platform.clock import Clock
from kvserver.raft.codec import decode_message
from kvserver.raft.errors import MalformedMessage
from kvserver.rafthttp.admission.facts import (
    ADMISSION_HEADER,
    DIRECTORIES_HEADER,
    InvalidFacts,
    facts_of,
)
from kvserver.rafthttp.admission.gate import NotAdmitted
from kvserver.rafthttp.admission.identity import PeerRequestRejected
from kvserver.rafthttp.admission.voter import ADMISSION_PATH, answer_newcomer
from kvserver.rafthttp.network import PeerNetwork
from kvserver.rafthttp.peer import KINDS
from kvserver.rafthttp.snapshot_receiver import SnapshotReceiver
from kvserver.rafthttp.transfer import IMAGE_PATH, PROBING_PATH, ROWS_HEADER, ROWS_PATH
from kvserver.transport import HttpRequest, HttpResponse
from kvserver.transport.http_message import TEXT_HEADERS

STREAM_ROOT = "/raft/stream/"


def wants_body_stream(method: str, path: str) -> bool:
    """Whether the body of this peer request must be streamed instead of buffered. That is the case
    for snapshots, which can be gigabytes long."""
    return method == "POST" and path in (IMAGE_PATH, ROWS_PATH)


class RaftHttp:
    """Handles the HTTP requests whose path starts with /raft. Used only on the event loop."""

    def __init__(self, network: PeerNetwork, snapshots: SnapshotReceiver, clock: Clock) -> None:
        self._network = network
        self._snapshots = snapshots
        self._clock = clock

    async def __call__(self, request: HttpRequest) -> HttpResponse | None:
        """Handle a request. Return None if its path is not a /raft endpoint."""
        path = request.path
        if path == PROBING_PATH:
            return await self._handle_probe(request)
        gate = self._network.identity.gate
        if path == ADMISSION_PATH and gate:
            return await answer_newcomer(request, gate, self._network)
        try:
            if path == "/raft":
                return await self._handle_message(request)
            if path in (IMAGE_PATH, ROWS_PATH):
                return await self._handle_snapshot(request)
            if path.startswith(STREAM_ROOT):
                return await self._handle_stream(request)
        except PeerRequestRejected as refusal:
            headers = {**TEXT_HEADERS, **self._network.identity.response_headers()}
            if refusal.status == 410:  # the sender would ignore a response with a new directory ID
                headers.pop(DIRECTORIES_HEADER, None)
                headers.pop(ADMISSION_HEADER, None)
            if refusal.status == 405:
                headers["Allow"] = "GET" if path.startswith(STREAM_ROOT) else "POST"
            return HttpResponse(refusal.status, headers, f"{refusal.text}\n".encode())
        return None

    async def _handle_probe(self, request: HttpRequest) -> HttpResponse:
        # A stream stays open for long, so probes spread the IDs of members that were added since.
        with suppress(PeerRequestRejected):
            await self._admit(request)
        now = timestamp(self._clock.wall())
        body = f'{{"OK":true,"Now":"{now}"}}\n'.encode()
        headers = {"Content-Type": "text/plain; charset=utf-8", ROWS_HEADER: "1"}
        return HttpResponse(200, headers, body)

    async def _handle_stream(self, request: HttpRequest) -> HttpResponse:
        network = self._network
        headers = request.headers
        is_for_this_member = headers.get("x-raft-to") == format_id(network.identity.member_id)
        if is_for_this_member and (gate := network.identity.gate):
            with suppress(InvalidFacts):
                gate.note_request_for_this_member(facts_of(headers), headers.get("x-peerurls", ""))
        self._check(request, "GET")
        kind, _, sender = request.path[len(STREAM_ROOT) :].rpartition("/")
        if kind not in KINDS:
            raise PeerRequestRejected(404, "invalid path")
        try:
            peer_id = int(sender, 16)
        except ValueError:
            raise PeerRequestRejected(404, "invalid from") from None
        # A member of another history must not be told that it was removed, so Keydeck's checks come
        # first. etcd gets the responses in its own order.
        if not is_for_this_member and DIRECTORIES_HEADER in headers:
            raise PeerRequestRejected(412, "to field mismatch")
        await self._admit(request)
        peer = network.peer_for_stream(peer_id, headers.get("x-peerurls", ""))
        if not is_for_this_member:
            raise PeerRequestRejected(412, "to field mismatch")
        stream = peer.attach_stream(kind)
        headers = network.identity.response_headers()
        return HttpResponse(200, headers, stream.body(), stream.write_with)

    async def _handle_message(self, request: HttpRequest) -> HttpResponse:
        network = self._network
        self._check(request, "POST")
        try:
            message = decode_message(request.body)
        except MalformedMessage:
            raise PeerRequestRejected(400, "error unmarshalling raft message") from None
        if message.to and message.to != network.identity.member_id:
            raise PeerRequestRejected(500, "error processing raft message")
        await self._admit(request)
        network.check_sender(message.from_)
        urls = request.headers.get("x-peerurls", "")
        await network.check_history(message.from_, urls)
        network.add_remote(message.from_, urls)
        network.receive(message, len(request.body))
        return HttpResponse(204, {"X-Etcd-Cluster-ID": format_id(network.identity.cluster_id)})

    def _check(self, request: HttpRequest, method: str) -> None:
        if request.method != method:
            raise PeerRequestRejected(405, "Method Not Allowed")
        self._network.identity.check(request.headers)

    async def _admit(self, request: HttpRequest) -> None:
        identity = self._network.identity
        try:
            # Check again after storing, because the sender may have been replaced meanwhile.
            while not identity.admit(request.headers):
                await identity.store()
        except InvalidFacts as error:
            raise PeerRequestRejected(412, str(error)) from None
        except NotAdmitted as error:
            await identity.store()
            if error.decision.is_peer_removed:
                raise PeerRequestRejected(410, "removed member") from None
            raise PeerRequestRejected(412, str(error)) from None

    async def _handle_snapshot(self, request: HttpRequest) -> HttpResponse:
        self._check(request, "POST")
        await self._admit(request)
        try:
            return await self._snapshots.receive(request)
        except KeydeckError as error:
            raise PeerRequestRejected(500, f"failed to save KV snapshot ({error})") from None
