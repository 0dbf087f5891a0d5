"""Rules for a prefix are checked after authorization, and only root changes them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from typing import Any, NamedTuple

import pytest

from kvserver.proto import auth_pb2
from tests.support.auth_session import AuthSession, Caller
from tests.support.servers import keydeck_server, running

pytestmark = pytest.mark.processes

RULE = b"keydeck/rules/r"
RULES = {"key": b"keydeck/rules/", "range_end": b"keydeck/rules0"}
ALL_OF_K = {"key": b"k", "range_end": b"l"}


class Callers(NamedTuple):
    root: Caller
    user: Caller
    """A user who may read and write the prefixes a and k."""
    anonymous: Caller


@pytest.fixture(scope="module")
def enabled(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callers]:
    with (
        running(keydeck_server(tmp_path_factory.mktemp("member") / "data")) as server,
        closing(AuthSession(server.endpoint)) as session,
    ):
        session.set_up()
        session.grant("r", auth_pb2.Permission.READWRITE, b"k", b"l")
        yield Callers(*session.enable(), session.anonymous)


@pytest.fixture
def callers(enabled: Callers) -> Callers:
    enabled.root("KV/DeleteRange", **RULES)
    return enabled


@pytest.mark.parametrize(
    "limit",
    [
        "max_deletes: 0, max_keys: 1",
        "max_value_bytes: 0",
        "schema: {enum: [secret]}",
        "max_writes_per_second: 0, max_reads_per_second: 0",
    ],
)
def test_unauthorized_callers_get_the_same_errors_with_and_without_prefix_rules(
    callers: Callers, limit: str
) -> None:
    put = {"key": b"pay/new", "value": b"1"}
    requests: list[tuple[str, dict[str, Any]]] = [
        ("KV/Put", put),
        ("KV/Put", {"key": b"pay/new", "value": bytes(1_600_000)}),
        ("KV/DeleteRange", {"key": b"pay/", "range_end": b"pay0"}),
        ("KV/Txn", {"success": [{"request_put": put}]}),
        ("KV/Txn", {"compare": [{"key": b"pay/old"}]}),
        ("KV/Range", {"key": b"pay/old"}),
        ("KV/RangeStream", {"key": b"pay/old"}),
        ("Lock/Unlock", {"key": b"pay/old"}),
        ("Lease/LeaseRevoke", {"ID": callers.root("Lease/LeaseGrant", TTL=600).ID}),
    ]
    callers.root("KV/Put", key=b"pay/old", lease=requests[-1][1]["ID"])

    def outcomes() -> list[str]:
        return [
            caller.outcome(name, **fields) for caller in callers[1:] for name, fields in requests
        ]

    without_rules = outcomes()
    assert set(without_rules) == {"permission denied", "user name is empty", "request is too large"}
    callers.root("KV/Put", key=RULE, value=b"{prefix: pay/, %b}" % limit.encode())
    assert outcomes() == without_rules
    assert callers.root.outcome("KV/Put", **put).startswith("keydeck: rule r: ")


def test_unauthorized_requests_do_not_count_towards_a_rate_limit(callers: Callers) -> None:
    rule = b"{prefix: pay/, max_writes_per_second: 1, max_reads_per_second: 1}"
    callers.root("KV/Put", key=RULE, value=rule)
    for name in ("KV/Put", "KV/Range"):
        assert callers.anonymous.outcome(name, key=b"pay/x") == "user name is empty"
        assert callers.user.outcome(name, key=b"pay/x") == "permission denied"
        assert callers.root.outcome(name, key=b"pay/x") == "ok"


def test_only_root_can_change_prefix_rules(callers: Callers) -> None:
    root, user, anonymous = callers
    put = {"key": RULE, "value": b"{prefix: a/}"}
    assert anonymous.outcome("KV/Put", key=RULE, value=b"[") == "user name is empty"
    assert user.outcome("KV/Put", **put) == "permission denied"
    assert user.outcome("KV/DeleteRange", **ALL_OF_K) == "ok"  # as in etcd: there is no rule
    lease = user("Lease/LeaseGrant", TTL=600).ID
    leader = {"key": RULE, "rev": root("KV/Put", **put, lease=lease).header.revision}
    unchanged = {"target": "MOD", "key": RULE, "mod_revision": leader["rev"]}
    nested = {"request_txn": {"failure": [{"request_delete_range": ALL_OF_K}]}}
    requests: list[tuple[str, dict[str, Any]]] = [
        ("KV/Put", {"key": RULE, "ignore_value": True}),
        ("KV/DeleteRange", {"key": RULE}),
        ("KV/DeleteRange", ALL_OF_K),
        ("KV/Txn", {"compare": [unchanged], "success": [{"request_put": put}]}),
        ("KV/Txn", {"compare": [unchanged], "success": [{"request_delete_range": {"key": RULE}}]}),
        ("KV/Txn", {"success": [nested]}),
        ("Lease/LeaseRevoke", {"ID": lease}),
        ("Lock/Lock", {"name": RULE}),
        ("Lock/Unlock", {"key": RULE}),
        ("Election/Proclaim", {"leader": leader, "value": put["value"]}),
        ("Election/Resign", {"leader": leader}),
    ]
    for name, fields in requests:
        assert user.outcome(name, **fields) == "permission denied", (name, fields)
    assert user("KV/Range", key=RULE).kvs[0].version == 1
    assert root.outcome("Lease/LeaseRevoke", ID=lease) == "ok"


def test_prefix_rule_for_a_user_applies_to_that_user_only(callers: Callers) -> None:
    callers.root("KV/Put", key=RULE, value=b"{user: u, max_value_bytes: 0}")
    assert "more than 0" in callers.user.outcome("KV/Put", key=b"a", value=b"v")
    assert callers.root.outcome("KV/Put", key=b"a", value=b"v") == "ok"
