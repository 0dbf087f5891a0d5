"""Measures what a request costs each member of a cluster: memory, and the longest processor time
without an iteration of the event loop (docs/guides/sizing.md, "Bounds of a request").

The cluster has authentication, `SMALL_KEYS` keys under `SMALL` and `LARGE_KEYS` values of 1 MB
under `LARGE`. The user "reader" may read `PREFIX`, and "writer" may also write it."""

from __future__ import annotations

import contextlib
import copy
import os
import re
import shutil
import struct
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import islice
from pathlib import Path
from typing import NamedTuple

import grpc
from google.protobuf.message import Message

from kvserver.proto import auth_pb2
from kvserver.proto import rpc_pb2 as rpc
from tests.support.access.clusters import FAST_HASHES, AuthAdmin
from tests.support.members.clusters import CALM, SECONDS_MAX, Cluster, ClusterMember, cluster_of
from tests.support.members.servers import KEYDECK_COMMAND, ServerProcess, wait_until

BUSY_SECONDS_MAX = 0.5
"""Half of the default election timeout. It holds for uncompiled members on a slow machine."""
SLOW_SUM_SECONDS = 0.2
"""On a machine that needs longer to add up ten million numbers, the bound on processor time grows
in proportion. The threshold is an estimate."""
GROWTH_BYTES_MAX = 150_000_000
MEMORY_BYTES = 512 * 1024 * 1024
"""The memory that a measured member sees."""
BUDGET_BYTES = MEMORY_BYTES // 4
CEILING_BYTES = 2 * BUDGET_BYTES

USERS = ("anonymous", "reader", "writer", "root")
"""In ascending order of their permissions."""
PREFIX, SMALL, LARGE = b"/d/", b"/d/small/", b"/d/large/"
SMALL_KEYS, LARGE_KEYS = 10_000, 16
PROBE = Path(__file__).with_name("probe")
FLAGS = (
    *CALM,
    FAST_HASHES,
    "--auth-token-ttl=3600",
    "--snapshot-count=1000000",
    "--auto-defrag=false",
)


@dataclass(frozen=True)
class Case:
    """An expensive input. It is sent as each of `USERS`; as root only if the others are refused."""

    entrance: str
    """The path of an RPC method, or an HTTP path."""
    name: str
    send: Callable[[Caller], object]
    """Sends the input and waits for its effect. May raise `grpc.RpcError`."""
    accepted_from: str | None = "reader"
    """The first of `USERS` for whom `send` must end as `error` says, which proves that the input
    reaches the expensive code. None if nothing is checked."""
    error: str = ""
    """A part of the error's text, or "" for success."""
    prepare: Callable[[Caller], object] | None = None
    """Runs as root before each `send` that is accepted, and isn't measured."""
    only_user: str | None = None
    """Saves time if the cost can't depend on the user."""
    held_bytes: int = 0
    """The memory limit of the connections that the input fills, which isn't counted as growth."""

    @property
    def users(self) -> tuple[str, ...]:
        if self.only_user is not None:
            return (self.only_user,)
        return USERS if self.accepted_from == "root" else USERS[:-1]

    def accepts(self, user: str) -> bool:
        first = self.accepted_from
        return first is not None and USERS.index(user) >= USERS.index(first)


@dataclass
class Caller:
    """A user at the member that receives the input. Responses are returned undecoded."""

    process: ServerProcess
    channel: grpc.Channel
    token: str
    """Empty for the anonymous user."""
    cleanup: contextlib.ExitStack
    """Closed after the measurement. Connections that must stay open until then belong here."""

    def call(self, path: str, request: Message) -> bytes:
        send = self.channel.unary_unary(path)
        return bytes(send(request.SerializeToString(), SECONDS_MAX, self._metadata()))

    def stream(self, path: str, requests: Iterable[Message], count: int | None) -> list[bytes]:
        """Send `requests` on a stream, and return the first `count` responses, or all."""
        return list(islice(self.open(path, requests), count))

    def open(self, path: str, requests: Iterable[Message]) -> Iterator[bytes]:
        """Send `requests` on a stream that stays open until the measurement has ended."""
        bodies = iter([request.SerializeToString() for request in requests])
        call = self.channel.stream_stream(path)(bodies, SECONDS_MAX, self._metadata())
        self.cleanup.callback(call.cancel)
        return call  # type: ignore[no-any-return]

    def _metadata(self) -> list[tuple[str, str]]:
        return [("token", self.token)] if self.token else []


def slowness() -> float:
    """Return the factor by which the bound on processor time grows on this machine. It is measured
    each time, because a busy host slows down a virtual machine."""
    start = time.thread_time()
    sum(range(10_000_000))
    return max(1.0, (time.thread_time() - start) / SLOW_SUM_SECONDS)


class Cost(NamedTuple):
    busy_seconds: float
    growth_bytes: int

    @property
    def is_within_bounds(self) -> bool:
        excess = self.busy_seconds / BUSY_SECONDS_MAX
        return (excess <= 1 or excess <= slowness()) and self.growth_bytes <= GROWTH_BYTES_MAX

    def __repr__(self) -> str:
        return f"{self.busy_seconds:.2f} s, {self.growth_bytes / 1e6:.0f} MB"


class Meter:
    """Measures one member. Create it before the member starts."""

    def __init__(self, process: ServerProcess) -> None:
        self._process = process
        self._file = process.data_dir.with_suffix(".probe")
        self._file.parent.mkdir(parents=True, exist_ok=True)
        self._file.write_bytes(bytes(8))
        self._own_bytes = self._mapped_bytes = 0
        search_path = os.pathsep.join(filter(None, [str(PROBE), os.environ.get("PYTHONPATH")]))
        probe = {
            "PYTHONPATH": search_path,
            "KEYDECK_PROBE": str(self._file),
            "KEYDECK_PROBE_MEMORY": str(MEMORY_BYTES),
        }
        process.environment = {**process.environment, **probe}

    def reset(self) -> None:
        Path(f"/proc/{self._process.pid}/clear_refs").write_text("5")  # resets VmHWM
        self._own_bytes, self._mapped_bytes = self._status("RssAnon"), self._status("RssFile")
        self._take_busy_seconds()

    def read(self, held_bytes: int = 0) -> Cost:
        """Return the cost since `reset`, or else since the start."""
        seconds = [self._take_busy_seconds()]

        def has_timer_run() -> bool:
            assert self._process.running(), f"the member has ended:\n{self._process.log()}"
            seconds.append(struct.unpack("d", self._file.read_bytes())[0])
            return seconds[-1] > 0

        wait_until(has_timer_run, SECONDS_MAX, "the member's event loop runs")
        mapped = max(self._mapped_bytes, self._status("RssFile"))  # the kernel can drop these pages
        return Cost(max(seconds), self._status("VmHWM") - mapped - self._own_bytes - held_bytes)

    def _take_busy_seconds(self) -> float:
        with self._file.open("r+b", buffering=0) as file:
            [seconds] = struct.unpack("d", file.read())
            os.pwrite(file.fileno(), bytes(8), 0)
        return float(seconds)

    def _status(self, name: str) -> int:
        status = Path(f"/proc/{self._process.pid}/status").read_text()
        return int(re.findall(rf"{name}:\s*(\d+) kB", status)[0]) * 1024


class MeasuredCluster:
    """Three members. The first one leads and receives the inputs; the last one is restarted."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._meters = {member.process.name: Meter(member.process) for member in cluster.members}
        self._tokens = {"anonymous": ""}
        self._old_database = cluster.directory / "db"
        self._database = cluster[2].process.data_dir / "member/snap/db"
        cluster.start()
        cluster.lead(cluster[0])
        self._fill()
        cluster[2].process.terminate()
        shutil.copyfile(self._database, self._old_database)
        cluster[2].process.spawn()
        self._wait_until_applied()
        self._first_meter = copy.copy(self._meters[cluster[2].process.name])
        self._first_meter.reset()

    @contextlib.contextmanager
    def caller(self, user: str) -> Iterator[Caller]:
        process = self._cluster[0].process
        options = [("grpc.max_receive_message_length", -1), ("grpc.use_local_subchannel_pool", 1)]
        with process.channel(options) as channel, contextlib.ExitStack() as cleanup:
            yield Caller(process, channel, self._tokens[user], cleanup)

    def measure(self, case: Case, user: str) -> dict[str, Cost]:
        """Send the input, and return its cost by the members' names."""
        if case.prepare is not None and case.accepts(user):
            with self.caller("root") as root:
                case.prepare(root)
            self._wait_until_applied()
        for meter in self._meters.values():
            meter.reset()
        with self.caller(user) as caller:
            error = ""
            try:
                case.send(caller)
            except grpc.RpcError as failure:
                error = failure.details() or "no text"
            self._wait_until_applied()
            costs = {name: meter.read(case.held_bytes) for name, meter in self._meters.items()}
        if case.accepts(user):
            assert case.error in error if case.error else not error, f"as {user}: {error!r}"
        return costs

    def measure_restart(self) -> Cost:
        """Crash a member, and let it apply all entries since the setup again from its WAL. The
        growth is that above its size after the setup."""
        process = self._cluster[2].process
        process.kill()
        shutil.copyfile(self._old_database, self._database)
        process.spawn()
        self._wait_until_applied()
        return self._first_meter.read()

    def _wait_until_applied(self) -> None:
        for member in self._cluster.members:
            wait_until(partial(_is_up_to_date, member), SECONDS_MAX, "the member catches up")

    def _fill(self) -> None:
        first = self._cluster[0]
        with self.caller("anonymous") as caller:
            put_keys(caller, SMALL, SMALL_KEYS, bytes(100))
            put_keys(caller, LARGE, LARGE_KEYS, os.urandom(1_000_000))
        with first.process.client() as client:
            admin = AuthAdmin(client)
            for name, kind in (("reader", "READ"), ("writer", "READWRITE")):
                admin.role(name, (auth_pb2.Permission.Type.Value(kind), PREFIX, end_of(PREFIX)))
                admin.user(name, name)
            admin.enable(password="pw")
        for name in USERS[1:]:
            request = rpc.AuthenticateRequest(name=name, password="pw")
            self._tokens[name] = first.auth.Authenticate(request, SECONDS_MAX).token


@contextlib.contextmanager
def measured_cluster(directory: Path) -> Iterator[MeasuredCluster]:
    with cluster_of(directory, *[KEYDECK_COMMAND] * 3, flags=FLAGS, starts=False) as cluster:
        yield MeasuredCluster(cluster)


def _is_up_to_date(member: ClusterMember) -> bool:
    """Send a linearizable read, which is refused only after the member has caught up."""
    assert member.process.running(), f"a member has ended:\n{member.process.log()}"
    try:
        member.kv.Range(rpc.RangeRequest(key=b"k"), 5, wait_for_ready=True)
    except grpc.RpcError as error:
        return bool(error.code() == grpc.StatusCode.INVALID_ARGUMENT)
    return True


def closed_connections(member: ServerProcess) -> int:
    """Return how many connections a Keydeck member has closed to free memory."""
    pattern = r"^keydeck_memory_budget_closed_connections_total\S+ (\d+)"
    stalled, floods = re.findall(pattern, member.http_get("/metrics"), re.MULTILINE)
    return int(stalled) + int(floods)


def end_of(prefix: bytes) -> bytes:
    return prefix[:-1] + bytes([prefix[-1] + 1])


def put_keys(caller: Caller, prefix: bytes, count: int, value: bytes, lease: int = 0) -> None:
    """Put the keys `prefix` + a number of six digits."""
    step = max(1, min(128, 1_000_000 // (len(value) + 1)))
    for first in range(0, count, step):
        request = rpc.TxnRequest()
        for number in range(first, min(first + step, count)):
            put = rpc.PutRequest(key=b"%b%06d" % (prefix, number), value=value, lease=lease)
            request.success.add(request_put=put)
        caller.call("/etcdserverpb.KV/Txn", request)
