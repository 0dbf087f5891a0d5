"""The members of a chaos run. They are connected through the peer proxy or through network
namespaces, so that the network can be made to fail."""

from __future__ import annotations

import contextlib
import http.client
import os
import signal
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import grpc

from kvserver.proto import rpc_pb2 as rpc
from kvserver.testing.ports import free_port, is_free
from kvserver.testing.process import form_cluster
from tests.support.chaos.disks import Disk
from tests.support.chaos.namespaces import Namespaces
from tests.support.members.clusters import ClusterMember
from tests.support.members.peer_proxy import PeerProxy
from tests.support.members.servers import KEYDECK_COMMAND, ServerProcess

HEARTBEAT_MS = 50
ELECTION_MS = 500
FLAGS = (
    f"--heartbeat-interval={HEARTBEAT_MS}",
    f"--election-timeout={ELECTION_MS}",
    "--snapshot-count=400",
)
KEYDECK_FLAGS = ("--snapshot-catchup-entries=100",)
ETCD_FLAGS = ("--logger=zap", "--log-outputs=stderr", "--log-level=warn")
STATUS_SECONDS_MAX = 1.0
READ_SECONDS_MAX = 5.0
START_SECONDS_MAX = 120.0


class Ports:
    """Allocates free ports from a given range, or from the range that all tests share."""

    def __init__(self, first: int = 0, last: int = 0) -> None:
        self._left = iter(range(first, last + 1)) if first else None

    def take(self) -> int:
        if self._left is None:
            return free_port()
        for port in self._left:
            if is_free(port):
                return port
        raise AssertionError("no ports left")


@dataclass(eq=False)
class ChaosMember(ClusterMember):
    """A member that can be killed and restarted. `label` identifies its current process in the
    history."""

    failpoint_port: int = 0
    start_count: int = 0
    is_etcd: bool = False
    damages: int = 0
    """How often one of its files was damaged."""
    disk: Disk | None = None
    """The member's separate small file system, if the run uses them."""
    _log_read: int = 0

    __eq__ = object.__eq__  # compare by identity: fields of two members may be equal
    __hash__ = object.__hash__

    @property
    def name(self) -> str:
        return self.process.name

    @property
    def label(self) -> str:
        return f"{self.name}#{self.start_count}"

    def spawn(self) -> None:
        if not self.process.running():
            self.start_count += 1
            if self.disk is not None:
                self.disk.restore_power()
            self.process.spawn()

    def kill(self) -> None:
        if self.process.running():
            self.process.kill()

    def signal(self, number: int) -> None:
        if self.process.running():
            os.kill(self.process.pid, number)

    def failpoint(self, name: str, term: str) -> bool:
        """Set a failpoint, or clear it with `off`; returns whether the member accepted it."""
        if self.is_etcd or not self.process.running():
            return False
        connection = http.client.HTTPConnection(self.process.host, self.failpoint_port, timeout=30)
        try:
            connection.request("PUT", f"/{name}", term)
            return connection.getresponse().status == 204
        except OSError:
            return False
        finally:
            connection.close()

    def new_log_lines(self) -> list[str]:
        """Lines logged since the previous call."""
        if not self.process.log_path.exists():
            return []
        with self.process.log_path.open("rb") as file:
            file.seek(self._log_read)
            data = file.read()
        self._log_read += len(data)
        return data.decode(errors="replace").splitlines()

    def status_or_none(self) -> rpc.StatusResponse | None:
        """The member's status, or None if it doesn't respond within a second."""
        if not self.process.running():
            return None
        try:
            return self.maintenance.Status(rpc.StatusRequest(), timeout=STATUS_SECONDS_MAX)
        except grpc.RpcError:
            return None

    def serves(self) -> bool:
        """Whether the member answers a linearizable read."""
        if not self.process.running():
            return False
        try:
            self.kv.Range(rpc.RangeRequest(key=b"health"), timeout=READ_SECONDS_MAX)
        except grpc.RpcError:
            return False
        return True


class ChaosCluster:
    """A cluster and its network, for fault injection. `members` is always replaced, never modified
    in place. Owner: the thread that runs the rounds."""

    def __init__(
        self,
        directory: Path,
        size: int,
        ports: Ports,
        etcd: Sequence[str] = (),
        has_disks: bool = False,
        keydeck: Sequence[str] = (),
        flags: Sequence[str] = (),
        in_namespaces: bool = False,
    ) -> None:
        self.directory = directory
        self._flags = flags
        self._keydeck = keydeck or KEYDECK_COMMAND
        self.members: list[ChaosMember] = []
        self._ports = ports
        self._has_disks = has_disks
        self._created_count = 0
        self.network = Namespaces() if in_namespaces else PeerProxy(self._pids)
        for number in range(size):
            command = etcd if etcd and number == 0 else ()
            self._create_member(command)
        form_cluster([member.process for member in self.members])

    def _pids(self) -> dict[str, int]:
        return {m.name: m.process.pid for m in self.members if m.process.process is not None}

    def _create_member(self, etcd: Sequence[str]) -> ChaosMember:
        name = f"m{self._created_count}"
        self._created_count += 1
        failpoints = self._ports.take()
        process = ServerProcess(
            etcd or self._keydeck,
            self.directory / name / "data",
            name,
            (*FLAGS, *(ETCD_FLAGS if etcd else KEYDECK_FLAGS), *self._flags),
            client_port=self._ports.take(),
            peer_port=self._ports.take(),
        )
        self._connect(process)
        process.environment = {"GOFAIL_HTTP": f"{process.host}:{failpoints}"}
        member = ChaosMember(process, None, failpoints, is_etcd=bool(etcd))
        if self._has_disks:
            member.disk = Disk(process.data_dir)
        self.members = [*self.members, member]
        return member

    def _connect(self, process: ServerProcess) -> None:
        """Set the addresses under which the member and its peers reach each other."""
        if isinstance(self.network, Namespaces):
            process.host, prefix = self.network.add(process.name)
            process.command = (*prefix, *process.command)
        else:
            listen_port = self._ports.take()
            process.flags = (f"--listen-peer-urls=http://127.0.0.1:{listen_port}", *process.flags)
            self.network.open(process.name, process.peer_port, listen_port)

    def start(self) -> None:
        for member in self.members:
            member.spawn()
        for member in self.members:
            member.process.wait_ready(START_SECONDS_MAX)

    def new_member(self) -> ChaosMember:
        """Create a member that is neither started nor added to the cluster yet."""
        member = self._create_member(())
        known = ",".join(f"{m.name}={m.peer_url}" for m in self.members)
        member.process.initial_cluster = known
        member.process.flags = ("--initial-cluster-state=existing", *member.process.flags)
        return member

    def drop(self, member: ChaosMember) -> None:
        """Stop the process of a removed member and drop it from `members`."""
        self.members = [other for other in self.members if other is not member]
        self.network.forget(member.name)
        member.kill()
        member.close()
        if member.disk is not None:
            member.disk.close()

    def leader(self) -> ChaosMember | None:
        """The member that reports itself as leader in the highest term, if any responds."""
        answers = [(m, answer) for m in self.members if (answer := m.status_or_none()) is not None]
        claims = [
            (answer.raftTerm, m)
            for m, answer in answers
            if answer.leader and answer.leader == answer.header.member_id
        ]
        return max(claims, key=lambda claim: claim[0])[1] if claims else None

    def repair(self) -> None:
        """Undo all faults: heal the network, resume and start all processes."""
        self.network.heal()
        for member in self.members:
            member.signal(signal.SIGCONT)
            if member.disk is not None:
                member.disk.restore_power()
                member.disk.ballast.unlink(missing_ok=True)
            member.spawn()

    def close(self) -> None:
        for member in self.members:
            member.signal(signal.SIGCONT)
            member.kill()
            member.close()
        self.network.close()
        for member in self.members:
            if member.disk is not None:
                member.disk.close()


@contextlib.contextmanager
def chaos_cluster(
    directory: Path,
    size: int = 3,
    *,
    ports: Ports | None = None,
    etcd: Sequence[str] = (),
    has_disks: bool = False,
    keydeck: Sequence[str] = (),
    flags: Sequence[str] = (),
    in_namespaces: bool = False,
) -> Iterator[ChaosCluster]:
    """A running cluster. All its processes end with the `with` block.

    `etcd`: command of a real etcd for the first member. `keydeck`: command of all other members.
    `flags`: added to `FLAGS`. `has_disks`: gives each member its own file system (disks.py).
    `in_namespaces`: connects members by a real network; the caller must run in namespaces itself
    (`namespaces.enter`).
    """
    cluster = ChaosCluster(
        directory, size, ports or Ports(), etcd, has_disks, keydeck, flags, in_namespaces
    )
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.close()
