"""Keeps a cluster that was founded without data from serving while an earlier cluster with the same
members is running (spec/admission.md §4). The pause isn't stored: it ends with its cause."""

from __future__ import annotations

import asyncio

from kvserver import guides
from kvserver.app.listeners import Listeners
from kvserver.errors import FatalError
from kvserver.http.repair_app import RepairApp, RepairProgress
from kvserver.limits import PEER_ASKING_SECONDS
from kvserver.membership.ids import format_id
from kvserver.observability.logs import Logger
from kvserver.rafthttp.admission.facts import InvalidFacts, facts_of
from kvserver.rafthttp.admission.rule import Own, decide
from kvserver.transport import HttpRequest, HttpResponse
from kvserver.transport import Server as Transport
from kvserver.transport.http_message import text_response


class Paused(FatalError):
    """A member of an earlier cluster asks for this member's ID."""

    def __init__(self, own: Own, peer_urls: str) -> None:
        super().__init__(
            "this member has founded a cluster without data, but the member at "
            f"{peer_urls or 'an unknown URL'} knows it from an earlier cluster. It serves again "
            "when that member stops. To return to the earlier cluster, check --data-dir, and that "
            "its volume is mounted. If this member's earlier data is lost, move its new directory "
            "away, and start it with --initial-cluster-state existing and all members in "
            "--initial-cluster"
        )
        self.own = own


async def wait_for_earlier_cluster(pause: Paused, listeners: Listeners, log: Logger) -> None:
    """Answer on the ports of the stopped member until the earlier cluster no longer asks for it."""
    member_id = pause.own.facts.member_id
    is_asked = asyncio.Event()

    async def reject(request: HttpRequest) -> HttpResponse:
        try:
            is_earlier = decide(pause.own, facts_of(request.headers)).is_peer_earlier
        except InvalidFacts as error:
            return text_response(412, str(error))
        if is_earlier and request.headers.get("x-raft-to") == format_id(member_id):
            is_asked.set()
        return text_response(412, str(pause))

    log.error(f"this member pauses: {pause}", guide=guides.command("recovery#a-member-waits"))
    progress = RepairProgress(is_repairing=True, waiting_reason=str(pause))
    peers = Transport((), reject)
    try:
        await listeners.listen_to_peers(peers)
        async with listeners.repairing(RepairApp(member_id, lambda: progress)):
            is_asked.set()
            while is_asked.is_set():
                is_asked.clear()
                await asyncio.sleep(PEER_ASKING_SECONDS)
    finally:
        await peers.drain(0)
    log.warn("the earlier cluster no longer asks for this member, so it starts again")
