"""Plain HTTP on the peer port of a member: raft, /version and /members (spec/peer.md §5)."""

from __future__ import annotations

from kvserver.http.canonical_path import redirect_to_canonical_path
from kvserver.http.endpoints import TEXT, HttpApp
from kvserver.http.peer_api import PeerApi, encode_members
from kvserver.member.loop import MemberLoop
from kvserver.rafthttp.server import RaftHttp
from kvserver.transport import HttpRequest, HttpResponse

JSON = {"Content-Type": "application/json"}


class PeerHttpApp:
    """Routes requests of the peer port."""

    def __init__(
        self,
        member: MemberLoop,
        cluster_id: int,
        client_app: HttpApp,
        raft: RaftHttp,
        side: PeerApi,
    ) -> None:
        self._member = member
        self._cluster_id = cluster_id
        self._client_app = client_app
        self._raft = raft
        self._side = side

    async def __call__(self, request: HttpRequest) -> HttpResponse:
        redirect = redirect_to_canonical_path(request)
        if redirect is not None:
            return redirect
        path = request.path
        if path.startswith("/raft"):
            answer = await self._raft(request)
            if answer is not None:
                return answer
        if path == "/version":
            return await self._client_app(request)
        if path == "/members":
            return self._list(request)
        if path.startswith("/members/promote/"):
            return await self._side.promote(request)
        handler = self._side.routes.get(path)
        if handler is not None:
            return await handler(request)
        return HttpResponse(404, TEXT, b"404 page not found\n")

    def _list(self, request: HttpRequest) -> HttpResponse:
        if request.method not in ("GET", "HEAD"):
            return HttpResponse(405, {**TEXT, "Allow": "GET"}, b"Method Not Allowed\n")
        headers = {**JSON, "X-Etcd-Cluster-ID": f"{self._cluster_id:x}"}
        member = self._member
        known = member.membership.known_members(member.member_id)
        return HttpResponse(200, headers, encode_members(known))
