"""Clusters of etcd or Keydeck with equal settings, driven by etcd's `benchmark` program."""

from __future__ import annotations

import re
import resource
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from operator import sub
from pathlib import Path

from kvserver.client import Client
from kvserver.testing.process import form_cluster, start_together
from tests.support.access.certificates import Authority
from tests.support.members.servers import ServerProcess, cpu_seconds, program
from tests.support.programs.etcd_binaries import source_tool

SETTINGS = (
    "--quota-backend-bytes=8589934592",
    "--log-level=warn",
    "--bcrypt-cost=4",  # signing in isn't measured
)
"""The flags of both servers. All other settings have their defaults."""
USER, PASSWORD = "bench", "bench"
"""Credentials for servers that exist only during a run."""
RUN_SECONDS_MAX = 900.0
START_SECONDS_MAX = 120.0


class WrongResult(Exception):
    """Requests failed or didn't have their effect, so the measurement is meaningless."""


@dataclass(frozen=True)
class Report:
    """The result of one run of `benchmark`."""

    per_second: float
    p99_seconds: float
    client_cpu_seconds: float
    """The processor time of the whole run, including connecting."""
    member_cpu_seconds: list[float]
    """The same for each member."""
    main_thread_cpu_seconds: list[float]
    """The same for each member's main thread."""


@dataclass
class Cluster:
    """The members of one cluster. `kind` is `ETCD` or `KEYDECK`."""

    kind: str
    directory: Path
    has_tls: bool = True
    """Whether clients and peers use mutual TLS, with ECDSA certificates."""
    members: list[ServerProcess] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.directory.mkdir(parents=True)
        authority = Authority()
        self._ca = self.directory / "ca.crt"
        self._ca.write_bytes(authority.certificate)
        self._cert, self._key = authority.issue("root", "127.0.0.1").write(self.directory, "root")

    def new_member(self, *flags: str) -> ServerProcess:
        """Add a member to `members`, without starting it or telling the other members."""
        name = f"m{len(self.members)}"
        member = ServerProcess(program(self.kind), self.directory / name, name, [*SETTINGS, *flags])
        if self.has_tls:
            member.peer_scheme = "https"
            member.flags = [*member.flags, *self._tls_flags(""), *self._tls_flags("peer-")]
            files = {"tls_ca": self._ca, "tls_certificate": self._cert, "tls_key": self._key}
            member.tls = {option: path.read_bytes() for option, path in files.items()}
        member.allocate_ports()
        self.members.append(member)
        return member

    def _tls_flags(self, prefix: str) -> list[str]:
        return [
            f"--{prefix}cert-file={self._cert}",
            f"--{prefix}key-file={self._key}",
            f"--{prefix}trusted-ca-file={self._ca}",
            f"--{prefix}client-cert-auth",
        ]

    def client(self) -> Client:
        """Return a new client of the first member. With TLS, its certificate makes it root."""
        return self.members[0].client()

    def client_flags(self, members: Sequence[ServerProcess] = ()) -> list[str]:
        """The flags with which etcdctl, kvctl and `benchmark` reach `members` (by default, all)."""
        endpoints = ",".join(member.client_url for member in members or self.members)
        tls = [f"--cacert={self._ca}", f"--cert={self._cert}", f"--key={self._key}"]
        return [f"--endpoints={endpoints}", *(tls if self.has_tls else ())]

    def leader(self) -> ServerProcess:
        for member in self.members:
            with member.client() as client:
                status = client.status()
            if status.leader == status.header.member_id:
                return member
        raise WrongResult(f"The {self.kind} cluster has no leader.")

    def enable_auth(self) -> None:
        """Enable authentication, with `USER` allowed to read and write all keys."""
        with self.client() as client:
            for name in ("root", USER):
                client.add_user(name, PASSWORD)
                client.add_role(name)
                client.grant_role(name, name)
            client.grant_permission(USER, "readwrite", b"\0", b"\0")
            client.enable_auth()

    def benchmark(self, *arguments: str, members: Sequence[ServerProcess] = ()) -> Report:
        """Run etcd's `benchmark`, whose calls go to `members` (by default, all) in turn. Raises
        WrongResult if a call fails."""
        # Only with a user does it connect before it starts its clock. While authentication is
        # disabled, it continues without a token.
        flags = [*self.client_flags(members), f"--user={USER}:{PASSWORD}", "--precise"]
        client_before = _children_cpu_seconds()
        members_before = {member.name: member.cpu_seconds() for member in self.members}
        threads_before = list(map(_main_thread_cpu_seconds, self.members))
        result = subprocess.run(
            [source_tool("benchmark"), *flags, *arguments],
            capture_output=True,
            text=True,
            timeout=RUN_SECONDS_MAX,
            check=False,
        )
        rate = re.search(r"Requests/sec:\s+(\S+)", result.stdout)
        p99 = re.search(r" 99% in (\S+) secs", result.stdout)
        if result.returncode or "Error distribution" in result.stdout or not (rate and p99):
            output = result.stdout[-1000:] or result.stderr[-1000:]
            raise WrongResult(f"benchmark {' '.join(arguments)} failed with {self.kind}:\n{output}")
        used = [member.cpu_seconds() - members_before[member.name] for member in self.members]
        threads = list(map(sub, map(_main_thread_cpu_seconds, self.members), threads_before))
        client = _children_cpu_seconds() - client_before
        return Report(float(rate[1]), float(p99[1]), client, used, threads)


def _main_thread_cpu_seconds(member: ServerProcess) -> float:
    return cpu_seconds(Path(f"/proc/{member.pid}/task/{member.pid}/stat"))


def _children_cpu_seconds() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


@contextmanager
def running_cluster(
    kind: str, directory: Path, size: int = 3, *, has_tls: bool = True
) -> Iterator[Cluster]:
    """Run an empty cluster in the new `directory`. All members are killed when the block ends."""
    cluster = Cluster(kind, directory, has_tls)
    try:
        form_cluster([cluster.new_member() for _ in range(size)])
        start_together(cluster.members)
        yield cluster
    finally:
        for member in cluster.members:
            member.kill()
