"""Plain HTTP on the client port: /version, /health, /livez, /readyz, /metrics and /debug/vars
(spec/wire-api.md §6, spec/observability.md §3-§5).

These endpoints need no token and accept only GET; /metrics also accepts HEAD.
"""

from __future__ import annotations

import asyncio
import functools
import gzip
import json
import os
import resource
import sys
from collections import Counter
from collections.abc import Awaitable, Callable

from kvserver import errors
from kvserver.apply.alarms import CORRUPT, NOSPACE, Alarms, alarm_name
from kvserver.config.sources import redacted_arguments
from kvserver.http.canonical_path import redirect_to_canonical_path
from kvserver.member.consensus.leadership import Leadership
from kvserver.member.disk.storage import MemberStorage
from kvserver.member.reads import ReadIndexQueue
from kvserver.member.runtime import Runtime
from kvserver.membership import Membership
from kvserver.observability.logs import Logger
from kvserver.observability.metrics import CONTENT_TYPE, Registry
from kvserver.platform.compiled import is_compiled
from kvserver.proto import rpc_pb2
from kvserver.raft.rawnode import RawNode
from kvserver.storage.mvcc.range_cursor import read_range
from kvserver.storage.mvcc.store import Store
from kvserver.transport import HttpRequest, HttpResponse
from kvserver.transport.http_message import JSON_HEADERS, NOT_FOUND, TEXT_HEADERS, text_response
from kvserver.version import KEYDECK_VERSION, SERVER_VERSION

GZIP_LEVEL = 1
"""The gzip level for /metrics: the fastest, because compression blocks the event loop."""
ACCEPT_ENCODING_LENGTH_MAX = 1024
LIVEZ_CHECKS = ("serializable_read",)
READYZ_CHECKS = ("data_corruption", "serializable_read", "linearizable_read", "non_learner")

Check = Callable[[], Awaitable[None]]
Handler = Callable[[HttpRequest], Awaitable[HttpResponse]]


class HealthCounters:
    """Counts the successes and failures of HTTP health checks, for the metrics."""

    def __init__(self) -> None:
        self.success = 0
        self.failures = 0
        self.last: dict[tuple[str, str], int] = {}
        """The latest result of each (endpoint, check name): 1 if it passed, 0 if it failed."""
        self.checks: Counter[tuple[str, str, str]] = Counter()
        """The number of results for each (endpoint, check name, "success" or "error")."""


class ScrapeCounters:
    """Counts the requests for /metrics; the counts are themselves metrics."""

    def __init__(self) -> None:
        self.in_flight = 0
        self.by_code = {200: 0, 500: 0, 503: 0}


class MonitoringApp:
    def __init__(
        self,
        runtime: Runtime,
        node: RawNode,
        store: Store,
        alarms: Alarms,
        membership: Membership,
        storage: MemberStorage,
        leadership: Leadership,
        reads: ReadIndexQueue,
        log: Logger,
    ) -> None:
        self.are_client_ports_open = False
        self.registry = Registry()
        self.health = HealthCounters()
        self.scrapes = ScrapeCounters()
        self._runtime = runtime
        self._node = node
        self._store = store
        self._alarms = alarms
        self._membership = membership
        self._storage = storage
        self._leadership = leadership
        self._reads = reads
        self._log = log
        self._routes = {
            "/version": self._version,
            "/health": self._health,
            "/metrics": self._metrics,
            "/debug/vars": self._debug_vars,
        }
        self._rendering = asyncio.Lock()
        self._render_count = 0
        self._rendered = b""
        self._checks: dict[str, Check] = {
            "data_corruption": self._check_corruption,
            "serializable_read": self._check_serializable,
            "linearizable_read": self._check_linearizable,
            "non_learner": self._check_learner,
        }

    async def __call__(self, request: HttpRequest) -> HttpResponse:
        handler = self._handler(request.path)
        if handler is None:
            return NOT_FOUND
        is_metrics_head = request.method == "HEAD" and request.path == "/metrics"
        if request.method != "GET" and not is_metrics_head:
            if request.path == "/health":
                self._log.warn("/health error", status_code=405)
            return text_response(405, "Method Not Allowed", Allow="GET")
        return await handler(request)

    async def serve_metrics_port(self, request: HttpRequest) -> HttpResponse:
        """Answer a request on a `--listen-metrics-urls` listener, which serves only metrics and
        health checks (spec/observability.md §1)."""
        redirect = redirect_to_canonical_path(request)
        if redirect is not None:
            return redirect
        first_segment = request.path.split("/")[1]
        is_served = first_segment in ("metrics", "health", "livez", "readyz")
        return await self(request) if is_served else NOT_FOUND

    def _handler(self, path: str) -> Handler | None:
        for endpoint, names in (("/livez", LIVEZ_CHECKS), ("/readyz", READYZ_CHECKS)):
            if path == endpoint or path.startswith(endpoint + "/"):
                check_name = path[len(endpoint) + 1 :]
                if check_name and check_name not in names:
                    return None
                selected = (check_name,) if check_name else names
                return functools.partial(self._probe, endpoint=endpoint[1:], names=selected)
        return self._routes.get(path)

    async def _version(self, request: HttpRequest) -> HttpResponse:
        fields = {
            "etcdserver": SERVER_VERSION,
            "etcdcluster": self._membership.version or "not_decided",
            "storage": self._membership.version or "unknown",
            "keydeck": KEYDECK_VERSION,
            "build": "compiled" if is_compiled() else "python",
        }
        return HttpResponse(200, JSON_HEADERS, json.dumps(fields, separators=(",", ":")).encode())

    async def _metrics(self, request: HttpRequest) -> HttpResponse:
        scrapes = self.scrapes
        scrapes.in_flight += 1
        code = 500
        try:
            body = await self._render()
            code = 200
        finally:
            scrapes.in_flight -= 1
            scrapes.by_code[code] += 1
        headers = {"Content-Type": CONTENT_TYPE}
        if accepts_gzip(request.headers.get("accept-encoding", "")):
            headers["Content-Encoding"] = "gzip"
            body = gzip.compress(body, GZIP_LEVEL)
        return HttpResponse(200, headers, body)

    async def _render(self) -> bytes:
        """Render the metrics. Only one request proceeds in each turn of the event loop.

        Requests that wait at the same time share one result, because rendering takes tens of
        milliseconds if there are thousands of connections."""
        count_at_arrival = self._render_count
        async with self._rendering:
            await self._runtime.scheduler.requests.next_turn()
            if self._render_count == count_at_arrival:
                self._rendered = self.registry.render()
                self._render_count += 1
            return self._rendered

    async def _debug_vars(self, request: HttpRequest) -> HttpResponse:
        status = self._node.status()
        usage = resource.getrusage(resource.RUSAGE_SELF)
        fields = {
            "cmdline": redacted_arguments(sys.argv),
            "file_descriptor_limit": os.sysconf("SC_OPEN_MAX"),
            # The maximum resident size in bytes; Python has no equivalent of Go's other memory
            # statistics.
            "memstats": {"Sys": usage.ru_maxrss * 1024},
            "raft.status": {
                "id": f"{status.id:x}",
                "term": status.term,
                "vote": f"{status.vote:x}",
                "commit": status.committed,
                "lead": f"{status.leader:x}",
                "raftState": f"State{status.role.name.title().replace('_', '')}",
                "applied": status.applied,
                "leadtransferee": f"{status.transferee:x}",
            },
        }
        return HttpResponse(200, JSON_HEADERS, json.dumps(fields).encode())

    # -- /health

    async def _health(self, request: HttpRequest) -> HttpResponse:
        query = request.parameters()
        excluded = set(query.get("exclude", ()))
        is_serializable = query.get("serializable", [""])[0] == "true"
        reason = await self._unhealthy_reason(excluded, is_serializable)
        fields = {"health": "false" if reason else "true", "reason": reason}
        text = json.dumps(fields, separators=(",", ":"))
        if reason:
            self.health.failures += 1
            self._log.warn("/health error", output=text, status_code=503)
            return text_response(503, text)
        self.health.success += 1
        return HttpResponse(200, TEXT_HEADERS, text.encode())

    async def _unhealthy_reason(self, excluded: set[str], is_serializable: bool) -> str:
        """Log and return the reason why the member is unhealthy (spec/observability.md §6). Return
        "" if the member is healthy."""
        for _, kind in self._alarms.pairs():
            name = alarm_name(kind)
            if name not in excluded:
                self._log.warn("serving /health false due to an alarm", alarm=name)
                return f"ALARM {name if kind in (NOSPACE, CORRUPT) else 'UNKNOWN'}"
        if not is_serializable and not self._leadership.has_leader:
            self._log.warn("serving /health false; no leader")
            return "RAFT NO LEADER"
        try:
            if not is_serializable:
                async with asyncio.timeout(self._runtime.request_timeout_seconds):
                    await self._check_linearizable()
            await self._check_serializable()
        except (errors.RequestError, TimeoutError) as error:
            text = str(error) or "context deadline exceeded"
            self._log.warn("serving /health false; Range fails", error=text)
            return f"RANGE ERROR:{text}"
        return ""

    # -- /livez and /readyz

    async def _probe(
        self, request: HttpRequest, endpoint: str, names: tuple[str, ...]
    ) -> HttpResponse:
        """Answer /livez or /readyz by running the checks `names`, except those in `?exclude=`."""
        query = request.parameters()
        excluded = set(query.get("exclude", ()))
        unknown = excluded.difference(names)
        if unknown:
            # Limit the size of the log line, because any client can send this request.
            shown = [name[:100] for name in sorted(unknown)[:10]]
            self._log.warn("some health checks cannot be excluded", missing_checks=shown)
        lines = []
        failed = False
        for name in names:
            if name in excluded:
                continue
            reason = await self._run_check(endpoint, name)
            if reason:
                failed = True
                lines.append(f"[-]{name} failed: {reason}\n")
            else:
                lines.append(f"[+]{name} ok\n")
        if failed:
            return text_response(503, "".join(lines))
        verbose = "".join(lines) if "verbose" in query else ""
        return text_response(200, verbose + "ok")

    async def _run_check(self, endpoint: str, name: str) -> str:
        """Run and count one check. Return why it failed, or "" if it passed."""
        reason = ""
        try:
            await self._checks[name]()
        except errors.RequestError as error:
            reason = error.message
        self.health.last[endpoint, name] = 0 if reason else 1
        self.health.checks[endpoint, name, "error" if reason else "success"] += 1
        return reason

    async def _check_corruption(self) -> None:
        if self._alarms.has_corrupt:
            raise errors.RequestError("alarm activated: CORRUPT")

    async def _check_serializable(self) -> None:
        read_range(self._store, rpc_pb2.RangeRequest(key=b"\0", limit=1, keys_only=True))

    async def _check_linearizable(self) -> None:
        if not self.are_client_ports_open:
            raise errors.RequestError("the member is still starting: it is waiting for a quorum")
        await self._reads.readable()
        # Also wait for the current WAL write, so that a stalled disk fails the check, as in etcd.
        written = asyncio.Event()
        self._storage.appender.after_current_write(written.set)
        try:
            async with asyncio.timeout(self._runtime.request_timeout_seconds):
                await written.wait()
        except TimeoutError:
            raise errors.Timeout from None

    async def _check_learner(self) -> None:
        if self._leadership.is_learner:
            raise errors.RequestError("not supported for learner")


def accepts_gzip(accepted: str) -> bool:
    """Whether an Accept-Encoding header accepts gzip, that is, with a weight other than 0."""
    for choice in accepted[:ACCEPT_ENCODING_LENGTH_MAX].split(","):
        coding, _, weight = choice.replace(" ", "").partition(";q=")
        if coding == "gzip":
            return not weight or weight.strip("0.") != ""
    return False
