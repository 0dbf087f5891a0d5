"""The Cluster service: the member list and its changes (spec/cluster.md §3)."""

from __future__ import annotations

from collections.abc import Iterator

from google.protobuf.message import Message

from kvserver.member.reads import ReadIndexQueue
from kvserver.membership import Membership
from kvserver.membership.member import Member
from kvserver.proto import rpc_pb2
from kvserver.rpc.access import BEARER
from kvserver.rpc.call_tasks import CallTasks, Work
from kvserver.rpc.interceptor import Interceptor, UnaryHandler, parse
from kvserver.rpc.local_call import AnyCall
from kvserver.rpc.peers.member_changes import MemberChanges
from kvserver.transport import Method
from kvserver.wire.response_header import ResponseHeaderEncoder

PREFIX = "/etcdserverpb.Cluster/"


class ClusterService:
    def __init__(
        self,
        membership: Membership,
        reads: ReadIndexQueue,
        header: ResponseHeaderEncoder,
        interceptor: Interceptor,
        changes: MemberChanges,
    ) -> None:
        self._membership = membership
        self._reads = reads
        self._header = header
        self._interceptor = interceptor
        self._changes = changes
        self._tasks = CallTasks()

    def methods(self, request_bytes_max: int) -> Iterator[Method]:
        unary: dict[str, UnaryHandler] = {
            "MemberList": self.member_list,
            "MemberAdd": self._change_handler(rpc_pb2.MemberAddRequest, self._add),
            "MemberRemove": self._change_handler(rpc_pb2.MemberRemoveRequest, self._remove),
            "MemberUpdate": self._change_handler(rpc_pb2.MemberUpdateRequest, self._update),
            "MemberPromote": self._change_handler(rpc_pb2.MemberPromoteRequest, self._promote),
        }
        return self._interceptor.methods(PREFIX, unary, request_bytes_max)

    # -- the list

    def member_list(self, call: AnyCall, body: bytes) -> bytes | None:
        """Return the encoded member list. If a linearizable request must wait, return None; the
        response is then sent to `call` later."""
        request = parse(rpc_pb2.MemberListRequest, body)
        if request.linearizable:
            return self._reads.read(call, self._list)
        return self._list()

    def _list(self) -> bytes:
        return self._reply(rpc_pb2.MemberListResponse(members=self._members()))

    def _members(self) -> list[rpc_pb2.Member]:
        return [_member_message(member) for member in self._membership.members()]

    # -- changes: answered when this member has applied them

    def _change_handler(self, message: type[Message], change: Work) -> UnaryHandler:
        """Build the RPC handler of a membership change. The change continues even if the client
        cancels its call."""

        def handler(call: AnyCall, body: bytes) -> None:
            request = parse(message, body)
            self._tasks.start(call, change, call, request, outlives_call=True)

        return handler

    async def _add(self, call: AnyCall, request: rpc_pb2.MemberAddRequest) -> bytes:
        added = _member_message(await self._changes.add(request.peerURLs, request.isLearner))
        return self._reply(rpc_pb2.MemberAddResponse(member=added, members=self._members()))

    async def _remove(self, call: AnyCall, request: rpc_pb2.MemberRemoveRequest) -> bytes:
        await self._changes.remove(request.ID)
        return self._reply(rpc_pb2.MemberRemoveResponse(members=self._members()))

    async def _update(self, call: AnyCall, request: rpc_pb2.MemberUpdateRequest) -> bytes:
        await self._changes.update(request.ID, request.peerURLs)
        return self._reply(rpc_pb2.MemberUpdateResponse(members=self._members()))

    async def _promote(self, call: AnyCall, request: rpc_pb2.MemberPromoteRequest) -> bytes:
        token = call.metadata.get("token") or call.metadata.get("authorization", "")
        await self._changes.promote(request.ID, str(token).removeprefix(BEARER))
        return self._reply(rpc_pb2.MemberPromoteResponse(members=self._members()))

    def _reply(self, response: Message) -> bytes:
        """Encode `response` with a header that has no revision."""
        return self._header(0) + response.SerializeToString()


def _member_message(member: Member) -> rpc_pb2.Member:
    return rpc_pb2.Member(
        ID=member.id,
        name=member.name,
        peerURLs=member.peer_urls,
        clientURLs=member.client_urls,
        isLearner=member.is_learner,
    )
