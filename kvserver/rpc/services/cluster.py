"""The Cluster service: the member list and its changes (spec/cluster.md §3)."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator

from google.protobuf.message import Message

from kvserver.member.loop import MemberLoop
from kvserver.membership.member import Member
from kvserver.proto import rpc_pb2
from kvserver.rpc.call_tasks import CallTasks
from kvserver.rpc.interceptor import Interceptor, parse
from kvserver.rpc.local_call import AnyCall
from kvserver.rpc.peers.member_changes import MemberChanges
from kvserver.transport import Method

PREFIX = "/etcdserverpb.Cluster/"


class ClusterService:
    def __init__(
        self, member: MemberLoop, interceptor: Interceptor, changes: MemberChanges
    ) -> None:
        self._member = member
        self._interceptor = interceptor
        self._changes = changes
        self._tasks = CallTasks()

    def methods(self, request_bytes_max: int) -> Iterator[Method]:
        unary = {
            "MemberList": self.member_list,
            "MemberAdd": self.member_add,
            "MemberRemove": self.member_remove,
            "MemberUpdate": self.member_update,
            "MemberPromote": self.member_promote,
        }
        return self._interceptor.methods(PREFIX, unary, request_bytes_max)

    # -- the list

    def member_list(self, call: AnyCall, body: bytes) -> bytes | None:
        request = parse(rpc_pb2.MemberListRequest, body)
        if request.linearizable and not self._member.reads.is_immediate:
            return self._member.reads.read(call, self._list)
        return self._list()

    def _list(self) -> bytes:
        return self._reply(rpc_pb2.MemberListResponse(members=self._members()))

    def _members(self) -> list[rpc_pb2.Member]:
        return [_member_message(member) for member in self._member.membership.members()]

    # -- changes: answered once they are applied here

    def member_add(self, call: AnyCall, body: bytes) -> None:
        request = parse(rpc_pb2.MemberAddRequest, body)

        async def change() -> bytes:
            added = await self._changes.add(request.peerURLs, request.isLearner)
            return self._reply(
                rpc_pb2.MemberAddResponse(member=_member_message(added), members=self._members())
            )

        self._run(call, change)

    def member_remove(self, call: AnyCall, body: bytes) -> None:
        request = parse(rpc_pb2.MemberRemoveRequest, body)

        async def change() -> bytes:
            await self._changes.remove(request.ID)
            return self._reply(rpc_pb2.MemberRemoveResponse(members=self._members()))

        self._run(call, change)

    def member_update(self, call: AnyCall, body: bytes) -> None:
        request = parse(rpc_pb2.MemberUpdateRequest, body)

        async def change() -> bytes:
            await self._changes.update(request.ID, request.peerURLs)
            return self._reply(rpc_pb2.MemberUpdateResponse(members=self._members()))

        self._run(call, change)

    def member_promote(self, call: AnyCall, body: bytes) -> None:
        request = parse(rpc_pb2.MemberPromoteRequest, body)

        async def change() -> bytes:
            await self._changes.promote(request.ID)
            return self._reply(rpc_pb2.MemberPromoteResponse(members=self._members()))

        self._run(call, change)

    def _run(self, call: AnyCall, change: Callable[[], Awaitable[bytes]]) -> None:
        """Run a change in a task that outlives the call, because it may be partly done."""
        self._tasks.start(call, change, outlives_call=True)

    def _reply(self, response: Message) -> bytes:
        return self._member.header(0) + response.SerializeToString()


def _member_message(member: Member) -> rpc_pb2.Member:
    return rpc_pb2.Member(
        ID=member.id,
        name=member.name,
        peerURLs=member.peer_urls,
        clientURLs=member.client_urls,
        isLearner=member.is_learner,
    )
