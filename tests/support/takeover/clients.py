"""Clients that log in on demand, and writer threads that record acknowledged writes."""

from __future__ import annotations

import itertools
import threading
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import grpc

from kvserver.proto import rpc_pb2 as rpc
from tests.support import grpc_stubs as services
from tests.support.members.clusters import PASSING, ClusterMember

LOGIN_ERRORS = (
    "invalid auth token",
    "user name is empty",
    "revision of auth store is old",
    "revision in header is old",
)
WRITE_SECONDS_MAX = 2.0
WRITE_PAUSE_SECONDS = 0.03


class Login(grpc.UnaryUnaryClientInterceptor):  # type: ignore[misc]
    """Adds a user's token to each call, and logs in again when the token is invalid, for example
    after a restart. The password equals the user name."""

    def __init__(self, user: str, channel: grpc.Channel) -> None:
        self._request = rpc.AuthenticateRequest(name=user, password=user)
        self._auth = services.AuthStub(channel)
        self._metadata: list[tuple[str, str]] = []

    def intercept_unary_unary(self, continuation: Any, details: Any, request: Any) -> Any:
        while True:
            fields = details._asdict() | {"metadata": self._metadata}
            outcome = continuation(SimpleNamespace(**fields), request)
            if not any(text in (outcome.details() or "") for text in LOGIN_ERRORS):
                return outcome
            token = self._auth.Authenticate(self._request, timeout=details.timeout).token
            self._metadata = [("token", token)]


def log_in(member: ClusterMember, user: str) -> ClusterMember:
    """Send all further requests through `member` as this user."""
    channel = member.stubs()
    member.channel = grpc.intercept_channel(channel, Login(user, channel))
    return member


class Writers:
    """One thread per member that writes new keys as the user `writer`. No write is repeated."""

    def __init__(self, members: Sequence[ClusterMember]) -> None:
        self.acknowledged: list[list[bytes]] = [[] for _ in members]
        """The keys that were written successfully, by member."""
        self.errors: list[str] = []
        """Unexpected errors, which exclude those of a member that is down or has no leader."""
        self._stops = threading.Event()
        self._threads = [
            threading.Thread(target=self._write, args=(ClusterMember(member.process), keys))
            for member, keys in zip(members, self.acknowledged, strict=True)
        ]

    def __enter__(self) -> Writers:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._stops.set()
        for thread in self._threads:
            thread.join()

    def _write(self, member: ClusterMember, acknowledged: list[bytes]) -> None:
        name = member.process.name
        kv = log_in(member, "writer").kv
        for number in itertools.count():
            if self._stops.wait(WRITE_PAUSE_SECONDS):
                break
            key = f"w/{name}/{number}".encode()
            try:
                kv.Put(rpc.PutRequest(key=key, value=key), timeout=WRITE_SECONDS_MAX)
                acknowledged.append(key)
            except grpc.RpcError as error:
                if not is_transient(error):
                    self.errors.append(f"{name}: {error.code().name} {error.details()}")
        member.close()


def is_transient(error: Any) -> bool:
    """Whether a stopped member or an election explains the error. Old releases report some of these
    errors with the code UNKNOWN."""
    texts = ("context deadline exceeded", "context canceled", "proposal dropped", "raft: stopped")
    return error.code() in (*PASSING, grpc.StatusCode.CANCELLED) or any(
        text in (error.details() or "") for text in texts
    )
