"""A cluster of one etcd and two Keydeck members, with TLS and users that have certificates."""

from __future__ import annotations

import contextlib
import re
import urllib.request
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import grpc
from google.protobuf.message_factory import GetMessageClass

from kvserver.testing.ports import free_port
from kvserver.wire.decoding import decode_trusted
from tests.support.access.certificates import Authority
from tests.support.access.session import METHODS, SHORT, Refusal
from tests.support.members.clusters import CALL_SECONDS_MAX, SECONDS_MAX, cluster_of
from tests.support.members.servers import KEYDECK_COMMAND, ServerProcess, wait_until
from tests.support.programs.etcd_binaries import EtcdRelease

CERTIFICATES = {"root": ("root",), "u": ("u",), "v": ("root", "v"), "nobody": ()}
"""The common names in each user's certificate. The server takes the last one as the user name."""
FLAGS = (
    "--client-cert-auth", "--peer-client-cert-auth", "--bcrypt-cost=4", "--auth-token-ttl=9999",
    "--election-timeout=2000", "--strict-reconfig-check=false", "--logger=zap", "--log-level=warn",
)  # fmt: skip
CHANNEL_OPTIONS = [
    ("grpc.initial_reconnect_backoff_ms", 50),
    ("grpc.max_reconnect_backoff_ms", 200),
]
UNAVAILABLE = 14


class Member:
    """One member with a channel for each certificate."""

    def __init__(
        self, name: str, process: ServerProcess, credentials: dict[str, grpc.ChannelCredentials]
    ) -> None:
        self.name, self.process = name, process
        self.metrics_url = f"http://127.0.0.1:{free_port()}"
        self.channels = {
            user: grpc.secure_channel(process.endpoint, credential, CHANNEL_OPTIONS)
            for user, credential in credentials.items()
        }

    def send(self, name: str, body: bytes, user: str = "root", token: str = "") -> Any:
        """Send an encoded request and return the response without its header. Raises `Refusal`."""
        path = SHORT[name]
        call = self.channels[user].unary_unary(path)
        try:
            reply = call(body, CALL_SECONDS_MAX, [("token", token)] if token else [])
        except grpc.RpcError as error:
            raise Refusal(error.code().value[0], error.details() or "") from None
        response: Any = decode_trusted(GetMessageClass(METHODS[path].output_type), reply)[0]
        self.revision = response.header.revision
        response.ClearField("header")
        return response

    def ask(self, name: str, /, **fields: Any) -> Any:
        """Send a request as root, and retry while the member is unavailable."""
        body = GetMessageClass(METHODS[SHORT[name]].input_type)(**fields).SerializeToString()
        responses = []

        def answered() -> bool:
            self.check_running()
            try:
                responses.append(self.send(name, body))
            except Refusal as refusal:
                if refusal.code != UNAVAILABLE:
                    raise
            return bool(responses)

        wait_until(answered, SECONDS_MAX, f"{self.name} answers {name}", 0.1)
        return responses[0]

    def check_running(self) -> None:
        assert self.process.running(), f"{self.name} has stopped:\n{self.process.log(3000)}"

    def state(self) -> dict[str, Any]:
        """Return the member's replicated state, including all entries that were committed before
        the call."""
        ask = self.ask
        state = {"keys": ask("KV/Range", key=b"\0", range_end=b"\0"), "revision": self.revision}
        try:
            state["hash"] = ask("Maintenance/HashKV", revision=self.revision).hash
        except Refusal as refusal:  # etcd 3.4 doesn't hash the compact revision
            assert self.name == "etcd" and "compacted" in refusal.text, refusal
        state["leases"] = sorted(lease.ID for lease in ask("Lease/LeaseLeases").leases)
        state["alarms"] = sorted((a.memberID, a.alarm) for a in ask("Maintenance/Alarm").alarms)
        state["members"] = ask("Cluster/MemberList")
        users, roles = ask("Auth/UserList").users, ask("Auth/RoleList").roles
        state |= {
            "users": list(users),
            "roles": list(roles),
            "auth revision": self._auth_revision(),
        }
        for name in filter(_can_be_requested, users):
            state[f"user {name[:20]!r}"] = ask("Auth/UserGet", name=name)
        for name in filter(_can_be_requested, set(roles) - {"root"}):  # differs before 3.6
            state[f"role {name[:20]!r}"] = ask("Auth/RoleGet", role=name)
        return state

    def _auth_revision(self) -> list[str]:
        """Return the auth revision, unless the member is etcd 3.4, which has no AuthStatus."""
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"{self.metrics_url}/metrics", timeout=CALL_SECONDS_MAX) as response:
            (found,) = re.findall(rb"\netcd_debugging_auth_revision (\d+)", response.read())
        return found

    def restart(self) -> None:
        self.process.kill()
        self.process.spawn()


def _can_be_requested(name: str) -> bool:
    return "\ufffd" not in name


@contextlib.contextmanager
def mixed_cluster(
    directory: Path, release: EtcdRelease, flags: Sequence[str] = ()
) -> Iterator[list[Member]]:
    """Run a cluster with authentication and only the user root. The first member is etcd."""
    authority, ca = Authority(), directory / "ca.crt"
    ca.write_bytes(authority.certificate)
    certificate, key = authority.issue("member", "127.0.0.1").write(directory, "member")
    files = {"cert-file": certificate, "key-file": key, "trusted-ca-file": ca}
    tls = [f"--{side}{flag}={path}" for flag, path in files.items() for side in ("", "peer-")]
    credentials = {}
    for user, names in CERTIFICATES.items():
        issued = authority.issue_client(*names)
        credentials[user] = grpc.ssl_channel_credentials(
            authority.certificate, issued.key, issued.certificate
        )
    commands = {"etcd": [str(release.etcd)], "keydeck 1": KEYDECK_COMMAND}
    commands["keydeck 2"] = KEYDECK_COMMAND
    with (
        cluster_of(directory, *commands.values(), starts=False, scheme="https") as cluster,
        contextlib.ExitStack() as channels,
    ):
        members = []
        for name, cluster_member in zip(commands, cluster.members, strict=True):
            member = Member(name, cluster_member.process, credentials)
            members.append(member)
            for channel in member.channels.values():
                channels.enter_context(channel)
            metrics = f"--listen-metrics-urls={member.metrics_url}"
            cluster_member.process.flags = (*FLAGS, *tls, metrics, *flags)
            cluster_member.process.tls = {"tls_ca": authority.certificate}
            cluster_member.process.spawn()
        _wait_for_version(members, release)
        members[0].ask("Auth/UserAdd", name="root", password="p")
        members[0].ask("Auth/UserGrantRole", user="root", role="root")
        members[0].ask("Auth/AuthEnable")
        for member in members:
            member.ask("KV/Range", key=b"k")
        yield members


def _wait_for_version(members: list[Member], release: EtcdRelease) -> None:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def is_decided() -> bool:
        with opener.open(f"{members[0].metrics_url}/metrics", timeout=CALL_SECONDS_MAX) as response:
            return f'cluster_version="{release.line}"'.encode() in response.read()

    for member in members:
        member.ask("KV/Range", key=b"k")
    wait_until(is_decided, SECONDS_MAX, "the cluster's version is decided", 0.1)
