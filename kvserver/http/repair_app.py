"""Health checks and metrics of a member that is damaged, repairs itself or waits to be let in, and
so serves no clients (docs/guides/damage.md). Liveness checks pass, so that no supervisor restarts
the member. Readiness checks fail."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from kvserver.membership.ids import format_id
from kvserver.observability.metrics import CONTENT_TYPE, Registry
from kvserver.transport import HttpRequest, HttpResponse
from kvserver.transport.http_message import TEXT_HEADERS, text_response


class RepairProgress(NamedTuple):
    """The state of a repair. The defaults describe a member that needs no repair."""

    is_repairing: bool = False
    is_waiting: bool = False
    """Whether the member still has its damaged files, and takes no part in raft."""
    received_bytes: int = 0
    pending_entries: int = 0
    waiting_reason: str = ""
    """Why the member may not work with the others, and what ends that (rafthttp/admission)."""


def register_repair(registry: Registry, read: Callable[[], RepairProgress]) -> None:
    registry.gauge(
        "keydeck_repairing",
        "1 from the time that this member finds damage until it serves clients again.",
        lambda: read().is_repairing,
    )
    registry.gauge(
        "keydeck_repair_waiting",
        "1 while this member is damaged and waits for other members before it repairs itself.",
        lambda: read().is_waiting,
    )
    registry.gauge(
        "keydeck_repair_received_bytes",
        "Bytes received during the current repair.",
        lambda: read().received_bytes,
    )
    registry.gauge(
        "keydeck_repair_pending_entries",
        "Known Raft entries that the current repair still has to apply.",
        lambda: read().pending_entries,
    )
    registry.labelled(
        "keydeck_admission_waiting",
        "gauge",
        "1 while this member waits or pauses because of its data directory. Missing otherwise.",
        lambda: [({"reason": reason}, 1) for reason in [read().waiting_reason] if reason],
    )


class RepairApp:
    """Answers all HTTP requests on the client and metrics ports during a repair."""

    def __init__(self, member_id: int, read: Callable[[], RepairProgress]) -> None:
        self._read = read
        self._registry = Registry()
        labels = {"server_id": format_id(member_id)}
        self._registry.labelled("etcd_server_id", "gauge", "Member ID.", lambda: [(labels, 1)])
        register_repair(self._registry, read)

    async def __call__(self, request: HttpRequest) -> HttpResponse:
        if request.path == "/metrics":
            return HttpResponse(200, {"Content-Type": CONTENT_TYPE}, self._registry.render())
        if request.path.split("/")[1:2] == ["livez"]:
            return text_response(200, "ok")
        if request.path != "/health":
            progress = self._read()
            state = "is repairing itself" if progress.is_repairing else "waits for a quorum"
            return text_response(503, progress.waiting_reason or f"this member {state}")
        # Liveness probes from before /livez existed use /health?serializable=true.
        if request.parameters().get("serializable") == ["true"]:
            return HttpResponse(200, TEXT_HEADERS, b'{"health":"true","reason":""}')
        return text_response(503, '{"health":"false","reason":"REPAIRING"}')
