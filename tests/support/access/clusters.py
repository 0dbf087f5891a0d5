"""Clusters with authentication, for tests of clients that log in."""

from __future__ import annotations

from kvserver.client import Client
from kvserver.proto import auth_pb2

CALL_SECONDS_MAX = 60.0
"""Timeout that only a hanging test reaches."""


def enable_auth(client: Client) -> None:
    """Enable authentication after creating root and the user rita, who may only read /pub/."""
    admin = AuthAdmin(client)
    admin.role("reader", (auth_pb2.Permission.READ, b"/pub/", b"/pub0"))
    admin.user("rita", "reader")
    admin.enable(password="pw")


class AuthAdmin:
    """Creates and deletes users and roles through the API, bypassing the console."""

    def __init__(self, client: Client) -> None:
        self.client = client.with_options(timeout_seconds=CALL_SECONDS_MAX)

    def role(self, name: str, *grants: tuple[int, bytes, bytes]) -> None:
        self.client.add_role(name)
        for kind, key, end in grants:
            self.client.grant_permission(name, auth_pb2.Permission.Type.Name(kind), key, end)

    def user(self, name: str, *roles: str, password: str = "pw") -> None:
        self.client.add_user(name, password)
        for role in roles:
            self.client.grant_role(name, role)

    def clear(self) -> None:
        for name in self.client.list_users().users:
            self.client.delete_user(name)
        for name in self.client.list_roles().roles:
            self.client.delete_role(name)

    def enable(self, password: str = "root's") -> None:
        self.role("root")
        self.user("root", "root", password=password)
        self.client.enable_auth()


FAST_HASHES = "--bcrypt-cost=4"
