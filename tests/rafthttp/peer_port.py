"""A member's peer port, served in the test's event loop."""

from __future__ import annotations

import asyncio

from kvserver.rafthttp.admission.identity import Identity
from kvserver.rafthttp.http_client import HttpClient, PeerResponse
from tests.support.members.in_process import Member

UNKNOWN_ID = 0x1234


class Port:
    """A client for the peer port of a single member. It sends valid headers of an unknown
    member."""

    def __init__(self, member: Member) -> None:
        self.member = member
        self.url = "http://" + member.log.find("serving peer traffic")[0]["address"]
        self.client = HttpClient(asyncio.get_running_loop())
        (known,) = member.server._core.state.membership.members()
        self.member_id = known.id
        self.cluster_id = member.server._recovered.cluster_id
        self.headers = Identity(
            UNKNOWN_ID, self.cluster_id, ("http://127.0.0.1:1",)
        ).request_headers(self.member_id)

    async def status_and_text(
        self, method: str, path: str, body: bytes = b"", **changed: str | None
    ) -> tuple[int, str]:
        response = await self.request(method, path, body, **changed)
        return response.status, response.body.decode()

    async def request(
        self, method: str, path: str, body: bytes = b"", **changed: str | None
    ) -> PeerResponse:
        headers = dict(self.headers)
        for name, value in changed.items():
            headers[name.replace("_", "-")] = value  # type: ignore[assignment]
        kept = {name: value for name, value in headers.items() if value is not None}
        return await self.client.request(self.url, method, path, kept, body)
