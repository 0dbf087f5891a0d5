"""Serves the HTTP requests of other members: Raft messages, the member list, learner promotions,
lease requests and KV hashes (spec/peer.md §5)."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable

from google.protobuf.message import DecodeError
from google_crc32c import extend as extend_crc

from kvserver import errors
from kvserver.http.canonical_path import redirect_to_canonical_path
from kvserver.limits import PEER_APPLIED_WAIT_SECONDS
from kvserver.member.applying.apply_loop import ApplyLoop
from kvserver.member.reads import ReadIndexQueue
from kvserver.member.runtime import Runtime
from kvserver.member.sliced_reads import SlicedReads
from kvserver.member.state_machines import StateMachines
from kvserver.membership.codec import member_fields
from kvserver.membership.ids import format_id
from kvserver.membership.member import Member
from kvserver.platform import failpoints
from kvserver.platform.json_object import JsonObject
from kvserver.proto import lease_pb2, rpc_pb2
from kvserver.raft.rawnode import RawNode
from kvserver.rafthttp.admission.identity import Identity, PeerRequestRejected
from kvserver.rafthttp.admission.voter import replay_bytes
from kvserver.rafthttp.joining import UNCONFIRMED_HEADER
from kvserver.rafthttp.server import RaftHttp
from kvserver.rpc.peers.member_changes import MemberChanges
from kvserver.rpc.peers.peer_hashes import (
    APPLIED_HEADER,
    LOG_HEADER,
    RECORD_HEADER,
    SIZE_HEADER,
    local_store_hash,
)
from kvserver.rpc.services.lease import LeaseService
from kvserver.storage.mvcc.hash_job import frozen_hash
from kvserver.transport import HttpRequest, HttpResponse
from kvserver.transport.http_message import BROWSER_HEADERS, JSON_HEADERS, NOT_FOUND, text_response

PROTOBUF = {"Content-Type": "application/protobuf"}
ID_DIGITS_MAX = 20
REVISION_KEY_LENGTHS = (17, 18)
"""The lengths in bytes of a record's key in the database: for a put, and for a deletion."""
NOT_CAUGHT_UP = "waiting for node to catch up its applied index has timed out"
PRECONDITION_ERRORS = (
    errors.MemberNotLearner,
    errors.LearnerNotReady,
    errors.MemberNotEnoughStarted,
)
Handler = Callable[[HttpRequest], Awaitable[HttpResponse]]


class PeerApp:
    """Routes the requests of the peer port. Used only on the event loop."""

    def __init__(
        self,
        runtime: Runtime,
        node: RawNode,
        state: StateMachines,
        reads: ReadIndexQueue,
        sliced_reads: SlicedReads,
        apply_loop: ApplyLoop,
        identity: Identity,
        changes: MemberChanges,
        leases: LeaseService,
        raft: RaftHttp,
        version: Handler,
    ) -> None:
        self._runtime = runtime
        self._node = node
        self._state = state
        self._store = state.store
        self._lessor = state.lessor
        self._membership = state.membership
        self._reads = reads
        self._sliced_reads = sliced_reads
        self._apply_loop = apply_loop
        self._identity = identity
        self._changes = changes
        self._leases = leases
        self._raft = raft
        self._routes: dict[str, Handler] = {
            "/version": version,
            "/members": self._members,
            "/leases": self._renew,
            "/leases/internal": self._time_to_live,
            "/members/hashkv": self._hash_kv,
            "/downgrade/enabled": self._downgrade_enabled,
        }

    async def __call__(self, request: HttpRequest) -> HttpResponse:
        if any(name in request.headers for name in BROWSER_HEADERS):
            return text_response(403, "the peer port doesn't serve web pages")
        redirect = redirect_to_canonical_path(request)
        if redirect is not None:
            return redirect
        if request.path.startswith("/raft"):
            return await self._raft(request) or NOT_FOUND
        if request.path.startswith("/members/promote/"):
            return await self._promote(request)
        handler = self._routes.get(request.path)
        return NOT_FOUND if handler is None else await handler(request)

    # -- members

    async def _members(self, request: HttpRequest) -> HttpResponse:
        if request.method not in ("GET", "HEAD"):
            return text_response(405, "Method Not Allowed", Allow="GET")
        if self._node.is_repairing:  # the caller then requests the list from another member
            return text_response(503, "this member is repairing itself")
        return self._member_list(self._membership.known_members())

    def _member_list(self, members: list[Member]) -> HttpResponse:
        headers = {**JSON_HEADERS, "X-Etcd-Cluster-ID": format_id(self._identity.cluster_id)}
        if self._membership.is_unconfirmed:
            headers[UNCONFIRMED_HEADER] = "true"
        body = json.dumps([member_fields(member) for member in members], separators=(",", ":"))
        return HttpResponse(200, headers, body.encode() + b"\n")

    async def _promote(self, request: HttpRequest) -> HttpResponse:
        if request.method != "POST":
            return text_response(405, "Method Not Allowed", Allow="POST")
        _, _, text = request.path.rpartition("/")
        if not (text.isascii() and text.isdecimal() and len(text) <= ID_DIGITS_MAX):
            return text_response(404, f"member {text} not found in cluster")
        try:
            await self._changes.promote_here(int(text))
        except errors.MemberNotFound:
            return text_response(404, "membership: ID not found")
        except errors.RequestError as error:
            if isinstance(error, PRECONDITION_ERRORS):
                return text_response(412, error.message)
            return HttpResponse(500, JSON_HEADERS, b'{"message":"Internal Server Error"}\n')
        return self._member_list(self._membership.members())

    # -- leases

    async def _renew(self, request: HttpRequest) -> HttpResponse:
        if request.method != "POST":
            return text_response(405, "Method Not Allowed", Allow="POST")
        try:
            lease_id = rpc_pb2.LeaseKeepAliveRequest.FromString(request.body).ID
        except DecodeError:
            return text_response(400, "error unmarshalling request")
        await failpoints.wait("beforeServeHTTPLeaseRenew")
        try:
            ttl = await self._leases.renew_here(lease_id)
        except errors.RequestError as error:
            return text_response(400, error.message)
        if ttl is None:
            return text_response(400, "not a primary lessor")
        if not ttl:
            return text_response(404, "lease not found")
        answer = rpc_pb2.LeaseKeepAliveResponse(ID=lease_id, TTL=ttl)
        return HttpResponse(200, PROTOBUF, answer.SerializeToString())

    async def _time_to_live(self, request: HttpRequest) -> HttpResponse:
        if request.method != "POST":
            return text_response(405, "Method Not Allowed", Allow="POST")
        wrapped = lease_pb2.LeaseInternalRequest()
        try:
            wrapped.ParseFromString(request.body)
        except DecodeError:
            return text_response(400, "error unmarshalling request")
        if not wrapped.HasField("LeaseTimeToLiveRequest"):
            return text_response(400, "error unmarshalling request")
        refusal = await self._wait_applied()
        if refusal is not None:
            return refusal
        await failpoints.wait("beforeLookupWhenForwardLeaseTimeToLive")
        ttl_request = wrapped.LeaseTimeToLiveRequest
        if not self._lessor.is_primary:
            return text_response(400, "not a primary lessor")
        if not self._lessor.exists(ttl_request.ID):
            return text_response(404, "lease not found")
        ttl, granted = self._lessor.time_to_live(ttl_request.ID, self._runtime.clock.monotonic())
        answer = lease_pb2.LeaseInternalResponse()
        ttl_response = answer.LeaseTimeToLiveResponse
        ttl_response.header.SetInParent()
        ttl_response.ID = ttl_request.ID
        ttl_response.TTL = ttl
        ttl_response.grantedTTL = granted
        if ttl_request.keys:
            ttl_response.keys.extend(self._state.lease_keys(ttl_request.ID))
        return HttpResponse(200, PROTOBUF, answer.SerializeToString())

    async def _wait_applied(self) -> HttpResponse | None:
        """Wait until this member has applied all committed entries, because one of them may grant
        the requested lease. On timeout, return HTTP 408."""
        observable_commit_index = self._node.observable_commit_index
        deadline = self._runtime.loop.time() + PEER_APPLIED_WAIT_SECONDS
        while self._apply_loop.applied_index < observable_commit_index:
            if self._runtime.loop.time() > deadline:
                return text_response(408, NOT_CAUGHT_UP)
            await asyncio.sleep(0.001)
        return None

    # -- hashes

    async def _hash_kv(self, request: HttpRequest) -> HttpResponse:
        """Return this member's HashKV, so that another member can compare it with its own hash.

        The body is the same as etcd's. Keydeck adds headers, which `rpc/peers/peer_hashes.py`
        defines. If the request names a record in `RECORD_HEADER`, the response has that record's
        checksum."""
        if request.method != "GET":
            return text_response(405, "Method Not Allowed", Allow="GET")
        if "x-etcd-cluster-id" in request.headers:
            try:
                self._identity.check_cluster(request.headers)
            except PeerRequestRejected as refusal:
                return text_response(refusal.status, refusal.text)
        try:
            revision = JsonObject.parse(request.body).number("revision")
            revision_key = bytes.fromhex(request.headers.get(RECORD_HEADER, ""))
        except ValueError:
            return text_response(400, "error unmarshalling request")
        try:
            kv_hash = frozen_hash(self._store, revision) or await local_store_hash(
                self._runtime, self._store, self._sliced_reads, revision
            )
        except errors.RequestError as error:
            return text_response(400, error.message.removeprefix("etcdserver: "))
        fields = {
            "header": {"revision": self._store.revision},
            "hash": kv_hash.hash,
            "compact_revision": kv_hash.compact_revision,
            "hash_revision": kv_hash.revision,
        }
        headers = {
            **JSON_HEADERS,
            APPLIED_HEADER: str(self._apply_loop.applied_index),
            SIZE_HEADER: str(self._store.backend.size_in_use_bytes),
        }
        # Before its repair, a damaged member requests revision -1, because it needs no hash.
        if revision < 0:
            headers[LOG_HEADER] = str(replay_bytes(self._node))
            headers |= self._identity.response_headers()
        if len(revision_key) in REVISION_KEY_LENGTHS:
            rows = self._store.backend.scan(revision_key, revision_key + b"\0", 1)
            record = b""
            if rows:
                _, record = rows[0]
            headers[RECORD_HEADER] = str(extend_crc(0, record))
        return HttpResponse(200, headers, json.dumps(fields, separators=(",", ":")).encode())

    # -- downgrades

    async def _downgrade_enabled(self, request: HttpRequest) -> HttpResponse:
        """Tell a joining member whether a downgrade is in progress."""
        try:
            await self._reads.readable()
        except errors.RequestError as error:
            return text_response(500, f"failed linearized read: {error.message}")
        answer = b"true" if self._membership.downgrade_target else b"false"
        return HttpResponse(200, {"Content-Type": "text/plain; charset=utf-8"}, answer)
