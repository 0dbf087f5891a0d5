"""`kvctl user last-used` with real members."""

from __future__ import annotations

import json
import re
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvserver.client import CallFailed, Client
from tests.support.access.clusters import FAST_HASHES, AuthAdmin
from tests.support.members.clusters import restore_in_place, running_cluster
from tests.support.members.servers import ETCD, KEYDECK, ServerProcess, wait_until
from tests.tools.cli.calling import Result, call

pytestmark = pytest.mark.integration

TIME = r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d"


def add_users(member: ServerProcess) -> None:
    with member.client() as client:
        admin = AuthAdmin(client)
        admin.role("reader", (0, b"/pub/", b"/pub0"))
        for name in ("ann", "bob", "idle"):
            admin.user(name, "reader")
        admin.enable(password="pw")


@pytest.fixture
def member(tmp_path: Path) -> Iterator[ServerProcess]:
    with running_cluster(KEYDECK, tmp_path, flags=[FAST_HASHES]) as [one]:
        add_users(one)
        yield one


def client_of(member: ServerProcess, user: str, password: str = "pw") -> Client:
    return Client(member.client_url, user=user, password=password, timeout_seconds=60)


def kvctl(member: ServerProcess, *arguments: str, user: str = "root") -> Result:
    options = (f"--endpoints={member.client_url}", f"--user={user}:pw", "--command-timeout=10s")
    return call(*options, *arguments)


def shown(member: ServerProcess) -> dict[str, str]:
    """Return the text for each user, with the word TIME in place of each time."""
    result = kvctl(member, "user", "last-used")
    assert result.code == 0, result
    return dict(re.sub(TIME, "TIME", line).split(None, 1) for line in result.out.splitlines()[1:])


def fields(member: ServerProcess, user: str) -> dict[str, str]:
    [found] = json.loads(kvctl(member, "user", "last-used", user, "-w", "json").out)
    return found


def test_grpc_and_gateway_count_but_a_wrong_password_does_not(member: ServerProcess) -> None:
    with client_of(member, "ann") as ann:
        ann.get("/pub/a")
    body = json.dumps({"name": "bob", "password": "pw"}).encode()
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    opener.open(f"{member.client_url}/v3/auth/authenticate", body, timeout=60).close()
    with client_of(member, "idle", "wrong") as idle, pytest.raises(CallFailed):
        idle.get("/pub/a")
    expected = {"ann": "TIME", "bob": "TIME", "idle": "not seen since TIME", "root": "TIME"}
    assert shown(member) == expected


def test_record_survives_a_restart_but_not_a_restore(member: ServerProcess, tmp_path: Path) -> None:
    with client_of(member, "ann") as ann:
        ann.get("/pub/a")
    before = fields(member, "ann")
    member.terminate()
    member.spawn()
    wait_until(lambda: kvctl(member, "user", "list").code == 0, 60, "the member serves clients")
    assert fields(member, "ann") == before and before["last_seen"]
    assert kvctl(member, "snapshot", "save", str(tmp_path / "snapshot")).code == 0
    restore_in_place(member, tmp_path / "snapshot")
    assert shown(member)["ann"] == "not seen since TIME"


def test_unknown_name_and_limited_caller_are_refused(member: ServerProcess) -> None:
    assert "user name not found" in kvctl(member, "user", "last-used", "anne").err
    result = kvctl(member, "user", "last-used", "ann", user="ann")
    assert (result.out, "needs the role root" in result.err) == ("", True)


def test_use_at_a_stopped_or_removed_member_is_not_denied(tmp_path: Path) -> None:
    with running_cluster(KEYDECK, tmp_path, 3, [FAST_HASHES]) as [first, _, last]:
        add_users(first)
        with client_of(last, "ann") as ann:
            ann.get("/pub/a")
            last_id = ann.list_members().header.member_id
        assert shown(first)["ann"] == "TIME"
        used_at = fields(first, "ann")["last_seen"]
        last.terminate()
        assert shown(first)["ann"] == "unknown"
        wait_until(lambda: fields(first, "root")["last_seen"] > used_at, 60, "a second passes")
        remove = ("member", "remove", f"{last_id:x}")
        wait_until(lambda: kvctl(first, *remove).code == 0, 60, "the member is removed")
        wait_until(lambda: shown(first)["ann"] != "unknown", 60, "both members apply that")
        assert fields(first, "ann")["complete_since"] > used_at


def test_every_use_is_unknown_on_etcd(tmp_path: Path) -> None:
    with running_cluster(ETCD, tmp_path, flags=[FAST_HASHES]) as [etcd]:
        add_users(etcd)
        assert set(shown(etcd).values()) == {"unknown"}
        assert "needs Keydeck" in kvctl(etcd, "user", "last-used").err
