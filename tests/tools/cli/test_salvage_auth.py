"""`kvutl salvage` never opens a cluster that may have had authentication enabled."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

import grpc
import pytest

from kvserver.proto import rpc_pb2 as rpc
from kvserver.tools.kvutl.main import run as kvutl
from kvserver.tools.kvutl.salvage_auth import MAYBE_ENABLED
from tests.support.grpc_stubs import AuthStub
from tests.support.members.in_process import Member, running
from tests.support.storage.database_files import copy_directory

pytestmark = pytest.mark.integration

DATABASE = "member/snap/db"
OPTIONS = {"bcrypt_cost": 4, "backend_batch_interval": 3600.0}
ROOT_ROW = b"\n\x04root\x12"
"""The beginning of the user's row: its name and the tag of its password."""


async def add_user(member: Member, name: str) -> None:
    await AuthStub(member.channel).UserAdd(rpc.AuthUserAddRequest(name=name, password="pw"))
    await AuthStub(member.channel).UserGrantRole(
        rpc.AuthUserGrantRoleRequest(user=name, role="root")
    )


async def crashed_directory(base: Path, *users: str, is_enabled: bool) -> Path:
    """Return a restored member's directory, whose log can't replace its database. The log has an
    anonymous write that the database lacks."""
    async with running(base / "first", **OPTIONS) as member:
        await member.kv.Put(rpc.PutRequest(key=b"secret"))
        for user in users:
            await add_user(member, user)
        if is_enabled:
            await AuthStub(member.channel).AuthEnable(rpc.AuthEnableRequest())
    restore = ["snapshot", "restore", str(base / "first" / DATABASE), "--skip-hash-check"]
    assert kvutl([*restore, "--keep-revisions", f"--data-dir={base / 'second'}"]) == 0
    async with running(base / "second", **OPTIONS) as member:
        with suppress(grpc.RpcError):
            await member.kv.Put(rpc.PutRequest(key=b"anonymous"))
        return copy_directory(base / "second", base / "old")


def damage(path: Path, *texts: bytes) -> None:
    data = path.read_bytes()
    for text in texts:
        assert text in data
        data = data.replace(text, text[:-1] + b"?")
    path.write_bytes(data)


def salvage(source: Path, capsys) -> tuple[Path, str]:
    capsys.readouterr()
    assert kvutl(["salvage", str(source), f"--output={source.with_name('new')}"]) == 0
    return source.with_name("new"), capsys.readouterr().out


async def keys(member: Member, user: str = "") -> list[bytes]:
    metadata = []
    if user:
        login = await AuthStub(member.channel).Authenticate(
            rpc.AuthenticateRequest(name=user, password="pw")
        )
        metadata = [("token", login.token)]
    found = await member.kv.Range(rpc.RangeRequest(key=b"\0", range_end=b"\0"), metadata=metadata)
    return [kv.key for kv in found.kvs]


async def assert_closed(member: Member) -> None:
    with pytest.raises(grpc.RpcError, match="user name is empty"):
        await keys(member)


async def test_authentication_stays_enabled_if_its_setting_is_damaged(tmp_path, capsys) -> None:
    source = await crashed_directory(tmp_path, "root", is_enabled=True)
    damage(source / DATABASE, b"authEnabled")
    output, printed = salvage(source, capsys)
    async with running(output) as member:
        await assert_closed(member)
        assert await keys(member, "root") == [b"secret"]
    assert MAYBE_ENABLED in printed


@pytest.mark.parametrize("users", [(), ("ann",)])
async def test_cluster_without_the_user_root_stays_open(tmp_path, capsys, users) -> None:
    source = await crashed_directory(tmp_path, *users, is_enabled=False)
    damage(source / DATABASE, b"authRevision")
    output, printed = salvage(source, capsys)
    async with running(output) as member:
        assert await keys(member) == [b"anonymous", b"secret"]
    assert "table auth has lost" in printed and MAYBE_ENABLED not in printed


async def test_other_damage_does_not_enable_authentication(tmp_path, capsys) -> None:
    source = await crashed_directory(tmp_path, "root", is_enabled=False)
    damage(source / DATABASE, b"secret")
    async with running(salvage(source, capsys)[0]) as member:
        assert await keys(member) == [b"anonymous"]


@pytest.mark.parametrize("more", [(), (b"authEnabled",)], ids=["alone", "with the setting"])
async def test_lost_user_root_is_added_and_can_get_a_password(tmp_path, capsys, more) -> None:
    source = await crashed_directory(tmp_path, "root", "ann", is_enabled=True)
    damage(source / DATABASE, ROOT_ROW, *more)
    output, printed = salvage(source, capsys)
    async with running(output, **OPTIONS) as member:
        await assert_closed(member)
        with pytest.raises(grpc.RpcError, match="invalid user ID or password"):
            await keys(member, "root")
        login = await AuthStub(member.channel).Authenticate(
            rpc.AuthenticateRequest(name="ann", password="pw")
        )
        request = rpc.AuthUserChangePasswordRequest(name="root", password="pw")
        await AuthStub(member.channel).UserChangePassword(
            request, metadata=[("token", login.token)]
        )
        assert await keys(member, "root") == [b"secret"]
    assert "The user root was lost" in printed


async def test_log_that_ends_before_authentication_was_enabled_opens_nothing(
    tmp_path, capsys
) -> None:
    async with running(tmp_path / "first", **OPTIONS) as member:
        await member.kv.Put(rpc.PutRequest(key=b"secret"))
        await add_user(member, "root")
        await member.kv.Put(rpc.PutRequest(key=b"damaged entry"))
        await AuthStub(member.channel).AuthEnable(rpc.AuthEnableRequest())
        source = copy_directory(tmp_path / "first", tmp_path / "old")
    os.unlink(source / DATABASE)
    damage(next(source.glob("member/wal/*.wal")), b"damaged entry")
    output, printed = salvage(source, capsys)
    async with running(output) as member:
        await assert_closed(member)
        assert await keys(member, "root") == [b"secret"]
    assert MAYBE_ENABLED in printed
