"""The commands of the user and role pages have the page's effect when bash runs them with the real
etcdctl, for all shapes of ranges and for unusual names and keys."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from console.domain.users.directory import Permission
from console.equivalents import users as commands
from console.equivalents.etcdctl import NO_EQUIVALENT, Etcdctl
from kvserver.proto import auth_pb2, rpc_pb2
from tests.console.support.shell import run
from tests.support.access.clusters import AuthAdmin
from tests.support.members.servers import ServerProcess

pytestmark = [pytest.mark.integration, pytest.mark.also_on_etcd]

NUMBERS = {"read": 0, "write": 1, "readwrite": 2}


@pytest.fixture
def admin(server: ServerProcess) -> Iterator[AuthAdmin]:
    client = server.client()
    auth_admin = AuthAdmin(client)
    auth_admin.clear()
    yield auth_admin
    auth_admin.clear()
    client.close()


@pytest.fixture
def tool(server: ServerProcess) -> Etcdctl:
    return Etcdctl((server.client_url,))


def granted(admin: AuthAdmin, role: str) -> list[auth_pb2.Permission]:
    request = rpc_pb2.AuthRoleGetRequest(role=role)
    return list(admin.client.read(lambda s: s.auth.RoleGet, request, 5).perm)


@pytest.mark.parametrize(
    "permission",
    [
        Permission("read", b"/a", b""),
        Permission("write", b"/a/", b"/a0"),
        Permission("readwrite", b"/a", b"\x00"),
        Permission("read", b"/a", b"/c"),
        Permission("read", b"\x00", b"\x00"),
        Permission("read", b"-dash", b""),
        Permission("read", b"a 'b' \"c\" $d `e` \\", b""),
        Permission("write", b"\xff\xfe", b"\xff\xff\x01"),
        Permission("write", b"\xff", b"\x00"),
    ],
)
def test_permission_commands_grant_and_revoke_the_exact_range(
    tool, admin, permission: Permission
) -> None:
    name = "it's a $role -x"
    admin.role(name)
    run(commands.grant_permission(tool, name, permission))
    [found] = granted(admin, name)
    wire = (found.permType, found.key, found.range_end)
    assert wire == (NUMBERS[permission.kind], permission.key, permission.range_end)
    run(commands.revoke_permission(tool, name, permission))
    assert granted(admin, name) == []


def test_permission_command_with_a_nul_byte_is_replaced_by_a_comment(tool) -> None:
    for permission in (Permission("read", b"a\x00b", b""), Permission("read", b"a", b"b\x00")):
        assert commands.grant_permission(tool, "r", permission) == NO_EQUIVALENT


@pytest.mark.parametrize("name", ["amy", "-dash", "it's $me", "größe"])
def test_user_and_role_commands_work_with_unusual_names(tool, admin, name: str) -> None:
    def users() -> list[str]:
        request = rpc_pb2.AuthUserListRequest()
        return list(admin.client.read(lambda s: s.auth.UserList, request, 5).users)

    def roles_of() -> list[str]:
        request = rpc_pb2.AuthUserGetRequest(name=name)
        return list(admin.client.read(lambda s: s.auth.UserGet, request, 5).roles)

    run(commands.add_user(tool, name, has_password=False))
    run(tool.line("role add", name))
    assert users() == [name]
    run(tool.line("user grant-role", name, name))
    assert roles_of() == [name]
    assert name in run(tool.line("user get", name, detail=True))
    run(tool.line("user revoke-role", name, name))
    assert roles_of() == []
    run(tool.line("role delete", name))
    run(tool.line("user delete", name))
    assert users() == []


def test_shown_command_contains_no_password(tool, admin, monkeypatch) -> None:
    # etcdctl treats a colon in the name as the beginning of a password.
    monkeypatch.setenv("PASSWORD", "pw")
    command = commands.add_user(tool, "a:b", has_password=True)
    assert "${PASSWORD:?}" in command
    run(command)
    request = rpc_pb2.AuthUserListRequest()
    assert admin.client.read(lambda s: s.auth.UserList, request, 5).users == ["a:b"]
