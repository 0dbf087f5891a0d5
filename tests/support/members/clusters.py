"""Clusters of real processes on loopback: Keydeck, etcd, or both.

Members are `ServerProcess`es with fixed ports, so that they can be killed and started again. Tests
wait for a response of the members, never for a fixed time.

On a busy machine an election may happen at any time. Requests that may be repeated are then
repeated (`retry_during_elections`). Tests about the leader itself use a cluster with the long
timeouts `CALM`, in which no member campaigns only because it wasn't scheduled for a while.
"""

from __future__ import annotations

import contextlib
import shutil
import subprocess
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypeVar

import grpc

from kvserver.proto import rpc_pb2 as rpc
from kvserver.testing.process import form_cluster, start_together
from tests.support import grpc_stubs as services
from tests.support.members.servers import (
    KEYDECK_COMMAND,
    PROGRAMS,
    ServerProcess,
    program,
    wait_until,
)

SECONDS_MAX = 120.0
CALL_SECONDS_MAX = 30.0
"""Timeouts that only a hanging test reaches."""
CALM_ELECTION_SECONDS = 5
CALM = ("--heartbeat-interval=100", f"--election-timeout={CALM_ELECTION_SECONDS * 1000}")
T = TypeVar("T")
PASSING = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED)
UNHEALTHY = "etcdserver: unhealthy cluster"
"""The error that rejects membership changes during the first seconds after members connect."""


def retry_during_elections(call: Callable[[], T]) -> T:
    """Repeat an idempotent request until no election interferes; returns the response."""
    deadline = time.monotonic() + SECONDS_MAX
    pause = threading.Event()
    while True:
        try:
            return call()
        except grpc.RpcError as error:
            if error.code() not in PASSING or time.monotonic() > deadline:
                raise
        pause.wait(0.05)


@dataclass
class ClusterMember:
    """A member process and a client that connects only to this member."""

    process: ServerProcess
    channel: grpc.Channel | None = field(default=None, repr=False)

    def stubs(self) -> grpc.Channel:
        if self.channel is None:
            self.channel = grpc.insecure_channel(
                self.process.endpoint,
                options=[
                    ("grpc.initial_reconnect_backoff_ms", 50),
                    ("grpc.min_reconnect_backoff_ms", 50),
                    ("grpc.max_reconnect_backoff_ms", 200),
                ],
            )
        return self.channel

    @property
    def kv(self) -> services.KVStub:
        return services.KVStub(self.stubs())

    @property
    def cluster(self) -> services.ClusterStub:
        return services.ClusterStub(self.stubs())

    @property
    def maintenance(self) -> services.MaintenanceStub:
        return services.MaintenanceStub(self.stubs())

    @property
    def auth(self) -> services.AuthStub:
        return services.AuthStub(self.stubs())

    @property
    def lease(self) -> services.LeaseStub:
        return services.LeaseStub(self.stubs())

    @property
    def peer_url(self) -> str:
        return self.process.peer_url

    def put(self, key: bytes, value: bytes) -> int:
        """Put a key and return the revision. Retries if an election left the outcome unknown."""
        return retry_during_elections(lambda: self.put_once(key, value))

    def put_once(self, key: bytes, value: bytes) -> int:
        request = rpc.PutRequest(key=key, value=value)
        answer = self.kv.Put(request, timeout=CALL_SECONDS_MAX, wait_for_ready=True)
        return int(answer.header.revision)

    def get(self, key: bytes, *, serializable: bool = False) -> bytes | None:
        return retry_during_elections(lambda: self.get_once(key, serializable=serializable))

    def get_once(self, key: bytes, *, serializable: bool = False) -> bytes | None:
        request = rpc.RangeRequest(key=key, serializable=serializable)
        found = self.kv.Range(request, timeout=CALL_SECONDS_MAX, wait_for_ready=True).kvs
        return bytes(found[0].value) if found else None

    def status(self) -> rpc.StatusResponse:
        request = rpc.StatusRequest()
        return self.maintenance.Status(request, timeout=CALL_SECONDS_MAX, wait_for_ready=True)

    def hash_kv(self, revision: int = 0) -> tuple[int, int]:
        request = rpc.HashKVRequest(revision=revision)
        answer = retry_during_elections(
            lambda: self.maintenance.HashKV(request, timeout=CALL_SECONDS_MAX)
        )
        return int(answer.hash), int(answer.header.revision)

    def members(self) -> list[rpc.Member]:
        request = rpc.MemberListRequest(linearizable=True)
        ask = self.cluster.MemberList
        return list(retry_during_elections(lambda: ask(request, timeout=CALL_SECONDS_MAX)).members)

    def add(self, peer_url: str, *, is_learner: bool = False) -> rpc.MemberAddResponse:
        """Add a member. If an election loses the response, rebuild it from the member list."""
        request = rpc.MemberAddRequest(peerURLs=[peer_url], isLearner=is_learner)
        answered = self._change(
            lambda: self.cluster.MemberAdd(request, timeout=CALL_SECONDS_MAX),
            done="etcdserver: Peer URLs already exists",
        )
        if answered is not None:
            return answered  # type: ignore[no-any-return]
        members = self.members()
        (added,) = (member for member in members if peer_url in member.peerURLs)
        return rpc.MemberAddResponse(member=added, members=members)

    def remove(self, number: int) -> None:
        request = rpc.MemberRemoveRequest(ID=number)
        self._change(
            lambda: self.cluster.MemberRemove(request, timeout=CALL_SECONDS_MAX),
            done="etcdserver: member not found",
        )

    def promote(self, number: int) -> list[rpc.Member]:
        """Promote a learner once it is in sync; returns the members."""
        request = rpc.MemberPromoteRequest(ID=number)
        answered = self._change(
            lambda: self.cluster.MemberPromote(request, timeout=CALL_SECONDS_MAX),
            done="etcdserver: can only promote a learner member",
        )
        return self.members() if answered is None else list(answered.members)

    def _change(self, call: Callable[[], T], done: str) -> T | None:
        """Retry a membership change until it is accepted. Returns None if the error contains
        `done`, which means that an earlier attempt succeeded but its response was lost."""
        answers: list[T | None] = []
        is_lost = False

        def is_applied() -> bool:
            nonlocal is_lost
            try:
                answers.append(call())
            except grpc.RpcError as error:
                text = error.details() or ""
                if is_lost and text == done:
                    answers.append(None)
                elif text != UNHEALTHY and "in sync with leader" not in text:
                    is_lost = True
                    if error.code() not in PASSING:
                        raise
            return bool(answers)

        wait_until(is_applied, SECONDS_MAX, "the membership change is accepted")
        return answers[0]

    def close(self) -> None:
        if self.channel is not None:
            self.channel.close()
            self.channel = None


class Cluster:
    """The initial members of a cluster and those that joined it."""

    def __init__(self, members: list[ClusterMember], directory: Path) -> None:
        self.members = members
        self.directory = directory

    def __getitem__(self, index: int) -> ClusterMember:
        return self.members[index]

    def running(self) -> list[ClusterMember]:
        return [member for member in self.members if member.process.running()]

    def start(self) -> None:
        start_together([member.process for member in self.members])

    def leader(self, among: Sequence[ClusterMember] = ()) -> ClusterMember:
        """Wait until all of `among` report the same leader, which is one of them."""
        found: list[ClusterMember] = []

        def agreed() -> bool:
            found.clear()
            try:
                answers = [(m, m.status()) for m in among or self.running()]
            except grpc.RpcError:
                return False
            leaders = {answer.leader for _, answer in answers}
            found.extend(m for m, answer in answers if {answer.header.member_id} == leaders)
            return len(found) == 1

        wait_until(agreed, SECONDS_MAX, "all members report the same leader")
        return found[0]

    def followers(self) -> list[ClusterMember]:
        return self.roles()[1]

    def roles(self) -> tuple[ClusterMember, list[ClusterMember]]:
        """Return the current leader and its followers."""
        leader = self.leader()
        return leader, [member for member in self.running() if member is not leader]

    def lead(self, member: ClusterMember) -> int:
        """Make this member the leader; returns its term."""
        member_id = member.status().header.member_id
        terms: list[int] = []

        def leads() -> bool:
            leader = self.leader()
            if leader is member:
                status = member.status()
                terms.extend([status.raftTerm] if status.leader == member_id else [])
                return bool(terms)
            # A member that isn't the leader any more rejects the request.
            with contextlib.suppress(grpc.RpcError):
                request = rpc.MoveLeaderRequest(targetID=member_id)
                leader.maintenance.MoveLeader(request, timeout=CALL_SECONDS_MAX)
            return False

        wait_until(leads, SECONDS_MAX, f"{member.process.name} leads")
        return terms[0]

    def wait_equal(self, revision: int) -> set[int]:
        """Wait until all running members have `revision`; returns their hashes."""

        def caught_up() -> bool:
            try:
                return all(m.status().header.revision >= revision for m in self.running())
            except grpc.RpcError:
                return False

        wait_until(caught_up, SECONDS_MAX, "every member has the revision")
        return {member.hash_kv(revision)[0] for member in self.running()}

    def joiner(
        self, name: str, command: Sequence[str] = KEYDECK_COMMAND, flags: Sequence[str] = ()
    ) -> ClusterMember:
        """Create a member with a fixed peer URL, without starting it or adding it to the
        cluster."""
        process = ServerProcess(command, self.directory / name / "data", name, flags)
        process.allocate_ports()
        known = [f"{m.process.name}={m.process.peer_url}" for m in self.members]
        process.initial_cluster = ",".join([*known, f"{name}={process.peer_url}"])
        process.flags = ("--initial-cluster-state=existing", *flags)
        member = ClusterMember(process)
        self.members.append(member)
        return member


@contextlib.contextmanager
def cluster_of(
    directory: Path,
    *commands: Sequence[str],
    flags: Sequence[str] = (),
    starts: bool = True,
    scheme: str = "http",
) -> Iterator[Cluster]:
    """Create a cluster with one member per command. All members stop when the block ends."""
    processes = [
        ServerProcess(command, directory / f"m{i}" / "data", f"m{i}", flags, peer_scheme=scheme)
        for i, command in enumerate(commands)
    ]
    form_cluster(processes)
    cluster = Cluster([ClusterMember(process) for process in processes], directory)
    try:
        if starts:
            cluster.start()
        yield cluster
    finally:
        for member in cluster.members:
            member.close()
            member.process.kill()


@contextlib.contextmanager
def running_cluster(
    kind: str,
    directory: Path,
    size: int = 1,
    flags: Sequence[str] = (),
    tls: Mapping[str, Any] | None = None,
) -> Iterator[list[ServerProcess]]:
    """Run a cluster of one of `kinds` and yield its processes. Processes that a test appends to the
    list are stopped with the others."""
    with cluster_of(directory, *[program(kind)] * size, flags=flags, starts=False) as cluster:
        processes = [member.process for member in cluster.members]
        for process in processes:
            process.tls = tls or {}
        cluster.start()
        try:
            yield processes
        finally:
            for process in processes:
                process.kill()


def restore_in_place(member: ServerProcess, snapshot: Path, *flags: str) -> None:
    """Restart the only member of a cluster from a snapshot, at the same addresses."""
    member.kill()
    shutil.rmtree(member.data_dir)
    tool = PROGRAMS / "kvutl" if member.is_keydeck else Path(member.command[0]).with_name("etcdutl")
    command = [
        *(str(tool), "snapshot", "restore", str(snapshot)),
        *(f"--data-dir={member.data_dir}", f"--name={member.name}"),
        f"--initial-cluster={member.initial_cluster}",
        f"--initial-advertise-peer-urls={member.peer_url}",
    ]
    subprocess.run([*command, *flags], check=True, timeout=SECONDS_MAX)
    member.spawn()

    def has_leader() -> bool:  # `answers` would fail if authentication is enabled
        with contextlib.suppress(OSError):
            return member.http_answer("/health")[0] == 200
        return False

    wait_until(has_leader, SECONDS_MAX, "the restored member is healthy")


def join(kind: str, data_dir: Path, peer_url: str, initial_cluster: str) -> ServerProcess:
    """Start a member that was added to a cluster, without waiting until it is ready. The member is
    named after its data directory."""
    process = ServerProcess(
        program(kind),
        data_dir,
        data_dir.name,
        ("--initial-cluster-state=existing",),
        peer_port=int(peer_url.rpartition(":")[2]),
        initial_cluster=initial_cluster,
    )
    process.spawn()
    return process
