"""Measures a cluster's activity and draws it as the tables of `kvctl top`.

The numbers come from three sources:

- A *sample* has the members' statuses, metrics and clients at one time. Rates are computed from two
  consecutive samples, `before` and `after`.
- Keydeck members report which keys are requested most often.
- A watch of all keys counts the writes under each prefix.
"""

from __future__ import annotations

import os
import sys
import threading
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from rich.console import Console, Group
from rich.live import Live
from rich.table import Table
from rich.text import Text

from kvserver.admin.clients_service import busy_keys, list_clients, traffic_bytes
from kvserver.admin.endpoint_guard import EndpointGuard
from kvserver.admin.health.facts import Member
from kvserver.admin.health.metrics import CPU, MEMORY, REQUESTS, Metrics, read_member_metrics
from kvserver.admin.health.observer import Observer
from kvserver.client import CallFailed
from kvserver.client.resumable_watch import Events, ResumableWatch
from kvserver.client.waiting import monotonic
from kvserver.platform.private_files import unwinding_on_signals
from kvserver.proto import clients_pb2, rpc_pb2
from kvserver.tools.cli.printing import human_size
from kvserver.tools.cli.terminal import one_line
from kvserver.tools.kvctl.cluster.clients import client_cells, range_text
from kvserver.tools.kvctl.connection import Connection, CtlSettings, connect_to_all_members

STREAM_MESSAGES = "grpc_server_msg_received_total"
ROWS_MAX = 10
TABLE_COUNT = 5
"""The number of tables in the dashboard. Each needs two lines for its title and header. The member
table is always shown in full, and the other tables share the remaining lines of the screen."""
INTERVAL_SECONDS_MAX = 60


def show_dashboard(settings: CtlSettings, interval: int, depth: int) -> None:
    """Redraw the `kvctl top` dashboard every `interval` seconds until interrupted. If the output
    isn't a terminal, print it once. Writes are grouped by the first `depth` path segments of their
    keys."""
    connection = connect_to_all_members(settings)
    writes = WriteCounter(connection, max(depth, 1))
    threading.Thread(target=writes.run, daemon=True).start()
    interval = min(max(interval, 1), INTERVAL_SECONDS_MAX)
    observer = Observer(connection.client, guard=EndpointGuard(connection.client))
    before = take_sample(connection, observer)
    if not os.isatty(1):
        keys = measure_busy_keys(connection, interval)
        after = take_sample(connection, observer)
        Console(width=100, markup=False).print(*tables(before, after, writes.take_rates(), keys))
        return
    # Markup is off, because keys may contain text that rich would interpret as markup.
    with (
        unwinding_on_signals(),
        Live(
            console=Console(file=sys.__stdout__, markup=False), screen=True, auto_refresh=False
        ) as live,
    ):
        while True:
            keys = measure_busy_keys(connection, interval)
            after = take_sample(connection, observer)
            free_lines = live.console.height - len(after.members) - 2 * TABLE_COUNT
            rows_max = min(max(free_lines // (TABLE_COUNT - 1), 1), ROWS_MAX)
            live.update(
                Group(*tables(before, after, writes.take_rates(), keys, rows_max)), refresh=True
            )
            before = after


def measure_busy_keys(connection: Connection, seconds: int) -> Sequence[clients_pb2.BusyKey]:
    """Wait for `seconds` and return the keys requested most often in that time (Keydeck only)."""
    began = monotonic()
    keys: Sequence[clients_pb2.BusyKey] = ()
    with suppress(CallFailed):
        keys = busy_keys(connection.client, seconds, connection.timeout_seconds).items
    threading.Event().wait(max(0.0, began + seconds - monotonic()))
    return keys


class WriteCounter:
    """Counts changes by key prefix, using a watch of all keys."""

    def __init__(self, connection: Connection, depth: int) -> None:
        self._connection = connection
        self._depth = depth
        self._lock = threading.Lock()
        self._counts: Counter[bytes] = Counter()
        self._bytes: Counter[bytes] = Counter()
        self._since = monotonic()

    def run(self) -> None:
        try:
            everything = rpc_pb2.WatchCreateRequest(key=b"\0", range_end=b"\0")
            start = self._connection.client.revision(b"\0") + 1
            for item in ResumableWatch(self._connection.client.transport, everything, start=start):
                if isinstance(item, Events):
                    self._count(item)
        except CallFailed:
            return  # stop counting: the user may lack permission to watch all keys

    def _count(self, item: Events) -> None:
        with self._lock:
            for event in item.events:
                parts = event.kv.key.split(b"/")
                # The empty part before a leading slash doesn't count as a level.
                depth = self._depth if parts[0] else self._depth + 1
                prefix = b"/".join(parts[:depth])
                self._counts[prefix] += 1
                self._bytes[prefix] += len(event.kv.value)

    def take_rates(self) -> list[tuple[str, float, float]]:
        """Return (prefix, changes per second, bytes per second) since the last call, busiest
        first."""
        with self._lock:
            seconds = max(monotonic() - self._since, 0.001)
            rows = [
                (
                    prefix.decode(errors="backslashreplace"),
                    count / seconds,
                    self._bytes[prefix] / seconds,
                )
                for prefix, count in self._counts.most_common(ROWS_MAX)
            ]
            self._counts.clear()
            self._bytes.clear()
            self._since = monotonic()
        return rows


@dataclass(slots=True)
class Sample:
    """The statistics of the members at one point in time, by member name."""

    at: float
    members: dict[str, Member]
    metrics: dict[str, Metrics] = field(default_factory=dict)
    clients: dict[str, clients_pb2.ConnectedClient] = field(default_factory=dict)
    """The connected clients by address. Only Keydeck reports them."""


def take_sample(connection: Connection, observer: Observer) -> Sample:
    config = connection.client.config
    seconds = connection.timeout_seconds
    members = observer.observe(seconds).members
    result = Sample(monotonic(), {member.label: member for member in members})
    names = (REQUESTS, STREAM_MESSAGES, CPU, MEMORY)
    for member in members:
        if member.reached_at.startswith("http"):
            with suppress(OSError):
                result.metrics[member.label] = read_member_metrics(config, member, seconds, *names)
    with suppress(CallFailed):  # the server isn't Keydeck, or the user lacks permission
        connected = list_clients(connection.client, connection.timeout_seconds).items
        result.clients = {client.address: client for client in connected}
    return result


def tables(
    before: Sample,
    after: Sample,
    writes: Sequence[tuple[str, float, float]],
    keys: Sequence[clients_pb2.BusyKey],
    rows_max: int = ROWS_MAX,
) -> Iterator[Table]:
    yield _member_table(before, after)
    yield _request_table(before, after, rows_max)
    if after.clients:
        yield _client_table(before, after, rows_max)
    if keys:
        yield _key_table(keys[:rows_max], after.at - before.at)
    table = _table("Most written prefixes", "prefix", "changes/s", "values/s")
    for prefix, changes, size in writes[:rows_max]:
        table.add_row(prefix, f"{changes:.1f}", human_size(int(size)))
    yield table


class EscapingTable(Table):
    """A table that escapes control characters in its cells. It must do so itself, because it isn't
    printed through the escaping `sys.stdout`."""

    def add_row(self, *cells: Any, **settings: Any) -> None:
        safe = (one_line(cell) if isinstance(cell, str) else cell for cell in cells)
        super().add_row(*safe, **settings)


def _table(title: str, *columns: str) -> Table:
    table = EscapingTable(
        title=title, title_justify="left", title_style="reverse", box=None, expand=True
    )
    for number, column in enumerate(columns):
        table.add_column(column, justify="right" if number else "left", no_wrap=True)
    return table


def _member_table(before: Sample, after: Sample) -> Table:
    table = _table("Members", "member", "role", "CPU", "memory", "database", "applied/s")
    seconds = after.at - before.at
    for name, member in after.members.items():
        status = member.status
        if status is None:
            table.add_row(name, Text(one_line(member.failure or ""), "red"), "", "", "", "")
            continue
        if status.leader_id == member.id:
            role = "leader"
        elif status.is_learner:
            role = "learner"
        else:
            role = "follower"
        now = after.metrics.get(name)
        then = before.metrics.get(name)
        cpu = memory = ""
        if now is not None and then is not None:
            used = now.total(CPU) - then.total(CPU)
            cpu = f"{used / seconds:.0%}"
            memory = human_size(int(now.total(MEMORY)))
        earlier = before.members.get(name, member).status or status
        applied = status.applied_index - earlier.applied_index
        size = human_size(status.db_size_bytes)
        table.add_row(name, role, cpu, memory, size, f"{applied / seconds:.1f}")
    return table


def _client_table(before: Sample, after: Sample, rows_max: int) -> Table:
    """Return a table of clients, sorted by their traffic since the previous sample."""
    table = _table("Busiest clients", "address", "user", "client", "requests/s", "traffic/s")
    seconds = after.at - before.at
    new_client = clients_pb2.ConnectedClient()
    rates = []
    for address, now in after.clients.items():
        then = before.clients.get(address, new_client)
        traffic = traffic_bytes(now) - traffic_bytes(then)
        rates.append((traffic / seconds, (now.requests - then.requests) / seconds, now))
    for size, requests, client in sorted(rates, key=lambda rate: rate[0], reverse=True)[:rows_max]:
        address, user, agent, *_ = client_cells(client)
        table.add_row(address, user, agent, f"{requests:.1f}", human_size(int(size)))
    return table


def _key_table(keys: Sequence[clients_pb2.BusyKey], seconds: float) -> Table:
    table = _table("Busiest keys", "key or range", "reads/s", "writes/s")
    for busy_key in keys:
        rates = (f"{count / seconds:.1f}" for count in (busy_key.reads, busy_key.writes))
        table.add_row(range_text(busy_key.key, busy_key.range_end), *rates)
    return table


def _requests_by_method(metrics: Metrics) -> Counter[str]:
    counts: Counter[str] = Counter()
    for metric, grpc_type in ((REQUESTS, "unary"), (STREAM_MESSAGES, "bidi_stream")):
        for labels, value in metrics.values(metric):
            if labels.get("grpc_type") == grpc_type:
                counts[labels["grpc_method"]] += int(value)
    return counts


def _request_table(before: Sample, after: Sample, rows_max: int) -> Table:
    """Return a table of requests per second by RPC method, summed over all members. On a stream,
    each message from the client counts as a request."""
    counts: Counter[str] = Counter()
    for name, now in after.metrics.items():
        then = before.metrics.get(name)
        if then is None:
            continue
        counts.update(_requests_by_method(now))
        counts.subtract(_requests_by_method(then))
    table = _table("Requests", "method", "per second")
    for method, count in counts.most_common(rows_max):
        if count:
            table.add_row(method, f"{count / (after.at - before.at):.1f}")
    return table
