"""etcd and Keydeck members of one cluster apply the same entries with the same result.

The cluster has TLS and authentication (tests/support/differential).
"""

from __future__ import annotations

import json
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvserver.apply.command import Kind
from kvserver.limits import TXN_DEPTH_MAX
from kvserver.proto import rpc_pb2 as rpc
from kvserver.raft.codec import encode_message
from kvserver.raft.types import Entry, EntryType, Message, MessageType
from kvserver.wire.internal_request import RequestHeaderEncoder
from tests.support.access.session import Refusal
from tests.support.clients.wire import OVERFLOWING, delimited, groups, nested_put
from tests.support.differential.cluster import Member, mixed_cluster
from tests.support.differential.run import run
from tests.support.members.clusters import SECONDS_MAX, cluster_of
from tests.support.members.servers import KEYDECK_COMMAND, wait_until
from tests.support.programs.etcd_binaries import OLD_ETCD, etcd_release

PUT = b"\x0a\x01k\x12\x01v"
OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))


@pytest.mark.parametrize(
    ("line", "seed", "count"),
    [
        ("3.7", 1, 600),
        pytest.param("3.5", 2, 200, marks=OLD_ETCD),
        pytest.param("3.4", 3, 200, marks=OLD_ETCD),
    ],
)
def test_etcd_and_keydeck_members_keep_identical_data_after_unusual_requests(
    tmp_path: Path, line: str, seed: int, count: int
) -> None:
    outcomes = run(tmp_path, etcd_release(line), seed, count)
    assert outcomes["ok"] > count // 4 and outcomes["permission denied"] > count // 50


@pytest.fixture(scope="module")
def members(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Member]]:
    """The members of a mixed cluster in which user u has role r."""
    directory = tmp_path_factory.mktemp("mixed")
    with mixed_cluster(directory, etcd_release(), ["--max-txn-ops=2000"]) as members:
        members[0].ask("Auth/UserAdd", name="u", password="p")
        members[0].ask("Auth/RoleAdd", name="r")
        members[0].ask("Auth/UserGrantRole", user="u", role="r")
        yield members


def outcome(member: Member, name: str, body: bytes, user: str = "root") -> str:
    member.ask("KV/Range", key=b"k")  # it has applied all changes of permissions
    try:
        member.send(name, body, user)
    except Refusal as refusal:
        return refusal.text.removeprefix("etcdserver: ")
    return "ok"


def assert_equal(members: list[Member]) -> None:
    expected, *others = (member.state() for member in members)
    assert others == [expected, expected]


def grant(member: Member, kind: int, key: bytes, range_end: bytes = b"") -> None:
    permission = {"permType": kind, "key": key, "range_end": range_end}
    member.ask("Auth/RoleGrantPermission", name="r", perm=permission)


def test_deeply_nested_requests_do_not_crash_any_member(members: list[Member]) -> None:
    etcd, ours, other = members
    assert outcome(ours, "KV/DeleteRange", b"\x0a\x01k" + groups(100), "nobody") != "ok"
    assert outcome(ours, "KV/Txn", nested_put(30, value=b"v" * 20_000)) == "ok"
    assert "too many operations" in outcome(ours, "KV/Txn", nested_put(200))
    assert outcome(etcd, "KV/Txn", nested_put(1500, b"deep")) == "ok"
    assert outcome(etcd, "KV/Put", PUT + groups(5000)) == "ok"
    other.restart()
    assert other.ask("KV/Range", key=b"deep").count == 1
    assert_equal(members)


def test_request_that_etcd_cannot_parse_does_not_reach_it_unchanged(members: list[Member]) -> None:
    etcd, ours, _ = members
    for field in (b"\x78" + OVERFLOWING, b"\x18" + OVERFLOWING):
        assert "error unmarshalling" in outcome(etcd, "KV/Put", PUT + field)
        assert outcome(ours, "KV/Put", PUT + field) == "ok"
    assert_equal(members)


def test_repeated_permission_grants_give_equal_roles_on_all_members(members: list[Member]) -> None:
    grant(members[0], 0, b"/app/")
    grant(members[0], 2, b"/app/", b"/app0")
    grant(members[1], 0, b"/app/", b"/app0")
    assert outcome(members[1], "KV/Put", delimited(1, b"/app/x"), "u") == "ok"
    for number in range(52):
        grant(members[number % 3], 0, b"/n/%d" % (number * 7 % 3), b"/o%d" % number)
    assert_equal(members)


def test_password_change_with_an_invalid_hash_is_rejected_by_etcd_and_keydeck_members(
    members: list[Member],
) -> None:
    for member in members[:2]:
        for invalid in ("no base64", "é"):
            body = rpc.AuthUserChangePasswordRequest(name="u", hashedPassword=invalid)
            assert "auth: " in outcome(member, "Auth/UserChangePassword", body.SerializeToString())
    assert_equal(members)


def test_last_common_name_of_a_certificate_is_the_user_name(members: list[Member]) -> None:
    """The certificate of v has the names root and v."""
    assert {outcome(member, "KV/Put", PUT, "v") for member in members} == {"permission denied"}


@pytest.mark.system("old-etcd")
def test_txn_with_a_failing_range_is_not_applied_by_etcd_3_5_members(tmp_path: Path) -> None:
    """Keydeck rejects the transaction, and etcd must not apply its put (spec/raft-wire.md W4)."""
    with mixed_cluster(tmp_path, etcd_release("3.5")) as members:
        etcd, ours, _ = members
        etcd.ask("Auth/UserAdd", name="u", password="p")
        etcd.ask("Auth/RoleAdd", name="r")
        etcd.ask("Auth/UserGrantRole", user="u", role="r")
        grant(etcd, 2, b"k")
        put = rpc.RequestOp(request_put={"key": b"k", "value": b"v"})
        compare = rpc.Compare(key=b"k", target=rpc.Compare.MOD, mod_revision=0)
        foreign = rpc.RequestOp(request_range={"key": b"other"})
        future = rpc.RequestOp(request_range={"key": b"k", "revision": 99})
        for txn, error in (
            (rpc.TxnRequest(compare=[compare], success=[put], failure=[foreign]), "denied"),
            (rpc.TxnRequest(success=[put, foreign]), "denied"),
            (rpc.TxnRequest(success=[put, future]), "future revision"),
        ):
            assert error in outcome(ours, "KV/Txn", txn.SerializeToString(), "u")
        assert etcd.ask("KV/Range", key=b"k").count == 0


def test_leader_drops_forwarded_entries_that_it_cannot_decode(tmp_path: Path) -> None:
    with cluster_of(tmp_path, KEYDECK_COMMAND) as cluster:
        member = cluster[0]
        header = member.status().header
        entries = (
            Entry(0, 0, EntryType.NORMAL, b"\x22\x7f"),
            Entry(0, 0, EntryType.CONF_CHANGE, b"\x18\x05\x22\x01["),
            Entry(
                0,
                0,
                EntryType.NORMAL,
                delimited(Kind.PUT, PUT) + RequestHeaderEncoder().encode(2**60),
            ),
        )
        message = Message(MessageType.PROPOSE, header.member_id, 5, entries=entries)
        headers = {"X-Etcd-Cluster-ID": f"{header.cluster_id:x}", "X-Server-From": "5"}
        headers |= {"X-Server-Version": "3.7.0", "X-Min-Cluster-Version": "3.0.0"}
        url = f"{member.peer_url}/raft"
        OPENER.open(urllib.request.Request(url, encode_message(message), headers)).close()
        wait_until(lambda: member.get(b"k") == b"v", SECONDS_MAX, "the valid entry is applied")


def test_gateway_accepts_a_transaction_at_the_nesting_limit(tmp_path: Path) -> None:
    with cluster_of(tmp_path, KEYDECK_COMMAND) as cluster:
        txn: dict[str, object] = {"success": [{"request_put": {"key": "ag=="}}]}
        for _ in range(TXN_DEPTH_MAX - 1):
            txn = {"success": [{"request_txn": txn}]}
        url = f"http://{cluster[0].process.endpoint}/v3/kv/txn"
        with OPENER.open(url, json.dumps(txn).encode()) as response:
            assert response.read().count(b'"succeeded":true') == TXN_DEPTH_MAX
