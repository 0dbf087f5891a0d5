"""Clusters with authentication, for tests of clients that log in."""

from __future__ import annotations

from kvserver.client import Client
from kvserver.proto import auth_pb2, rpc_pb2

CALL_SECONDS_MAX = 60.0
"""Timeout that only a hanging test reaches."""


def enable_auth(client: Client) -> None:
    """Enable authentication after creating root and the user rita, who may only read /pub/."""

    def do(pick, request) -> None:
        client.write(pick, request, CALL_SECONDS_MAX)

    do(lambda s: s.auth.RoleAdd, rpc_pb2.AuthRoleAddRequest(name="reader"))
    permission = auth_pb2.Permission(
        permType=auth_pb2.Permission.READ, key=b"/pub/", range_end=b"/pub0"
    )
    do(
        lambda s: s.auth.RoleGrantPermission,
        rpc_pb2.AuthRoleGrantPermissionRequest(name="reader", perm=permission),
    )
    for user, role in (("root", "root"), ("rita", "reader")):
        do(lambda s: s.auth.UserAdd, rpc_pb2.AuthUserAddRequest(name=user, password="pw"))
        if role == "root":
            do(lambda s: s.auth.RoleAdd, rpc_pb2.AuthRoleAddRequest(name="root"))
        do(lambda s: s.auth.UserGrantRole, rpc_pb2.AuthUserGrantRoleRequest(user=user, role=role))
    do(lambda s: s.auth.AuthEnable, rpc_pb2.AuthEnableRequest())


class AuthAdmin:
    """Creates and deletes users and roles through the API, bypassing the console."""

    def __init__(self, client: Client) -> None:
        self.client = client

    def __call__(self, method: str, **fields: object) -> None:
        request = getattr(rpc_pb2, f"Auth{method}Request")(**fields)
        self.client.write(lambda s: getattr(s.auth, method), request, CALL_SECONDS_MAX)

    def role(self, name: str, *grants: tuple[int, bytes, bytes]) -> None:
        self("RoleAdd", name=name)
        for kind, key, end in grants:
            perm = auth_pb2.Permission(permType=kind, key=key, range_end=end)
            self("RoleGrantPermission", name=name, perm=perm)

    def user(self, name: str, *roles: str, password: str = "pw") -> None:
        self("UserAdd", name=name, password=password)
        for role in roles:
            self("UserGrantRole", user=name, role=role)

    def clear(self) -> None:
        for name in self.client.read(
            lambda s: s.auth.UserList, rpc_pb2.AuthUserListRequest(), CALL_SECONDS_MAX
        ).users:
            self("UserDelete", name=name)
        for name in self.client.read(
            lambda s: s.auth.RoleList, rpc_pb2.AuthRoleListRequest(), CALL_SECONDS_MAX
        ).roles:
            self("RoleDelete", role=name)

    def enable(self) -> None:
        self.user("root", password="root's")
        self("RoleAdd", name="root")
        self("UserGrantRole", user="root", role="root")
        self.client.write(
            lambda s: s.auth.AuthEnable, rpc_pb2.AuthEnableRequest(), CALL_SECONDS_MAX
        )


FAST_HASHES = "--bcrypt-cost=4"
