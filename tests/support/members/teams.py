"""Teams that share a cluster with authentication, each with one prefix."""

from __future__ import annotations

import base64
import json
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from kvserver.client import CallFailed, Client
from kvserver.errors import NoSpace
from tests.support.members.clusters import running_cluster
from tests.support.members.servers import KEYDECK, ServerProcess

PASSWORD = "secret"
SECONDS_MAX = 60


class Teams:
    """Creates users and their clients. The team NAME may read and write /NAME/."""

    def __init__(self, members: Sequence[ServerProcess], stack: ExitStack) -> None:
        self.members = members
        self._stack = stack
        with members[0].client() as anonymous:
            anonymous.add_user("root", PASSWORD)
            anonymous.grant_role("root", "root")
            anonymous.enable_auth()
        self.root = self.client("root")

    def client(self, user: str, member: int = 0) -> Client:
        endpoint = self.members[member].client_url
        client = Client(endpoint, user=user, password=PASSWORD, timeout_seconds=SECONDS_MAX)
        return self._stack.enter_context(client)

    def add(self, name: str, kind: str = "readwrite") -> Client:
        self.root.add_role(name)
        self.root.grant_permission(name, kind, f"/{name}/", prefix=True)
        self.root.add_user(name, PASSWORD)
        self.root.grant_role(name, name)
        return self.client(name)

    def post(self, path: str, user: str = "", /, **request: object) -> dict[str, Any]:
        """Call the first member's JSON gateway, and return its response or error."""
        headers = {}
        if user:
            login = self.post("auth/authenticate", name=user, password=PASSWORD)
            headers["Authorization"] = login["token"]
        body = json.dumps(request, default=lambda data: base64.b64encode(data).decode())
        member = self.members[0]
        with closing(HTTPConnection(member.host, member.client_port, SECONDS_MAX)) as connection:
            connection.request("POST", f"/v3/{path}", body, headers)
            return json.load(connection.getresponse())

    def log(self, member: int = 0) -> list[dict[str, Any]]:
        lines = self.members[member].log_path.read_text().splitlines(keepends=True)
        return [json.loads(line) for line in lines if line.startswith("{") and line.endswith("\n")]


@contextmanager
def shared_cluster(directory: Path, *flags: str, size: int = 1) -> Iterator[Teams]:
    flags = ("--bcrypt-cost=4", *flags)
    with running_cluster(KEYDECK, directory, size, flags=flags) as members, ExitStack() as stack:
        yield Teams(members, stack)


def write_until_refused(client: Client, key: str, value_bytes: int) -> int:
    """Rewrite a key until the database is full for the client. Return the bytes written."""
    for count in range(10_000):
        try:
            client.put(key, bytes(value_bytes))
        except CallFailed as failure:
            assert failure.message == NoSpace.message
            return count * value_bytes
    raise AssertionError("the loop was never stopped")
