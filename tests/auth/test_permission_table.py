"""Every method with every identity: anonymous, a user, root (spec/auth.md §3). A method that is
missing in the table fails the test."""

from __future__ import annotations

import pytest

from kvserver.auth.method_access import METHOD_ACCESS
from kvserver.errors import FatalError
from kvserver.proto.election_pb2 import LeaderRequest
from kvserver.rpc.access import Access
from kvserver.transport import Method
from tests.auth.fakes import AuthSetup
from tests.auth.permission_table import (
    DENIED,
    EMPTY,
    FOREIGN,
    LEASE_OF_FOREIGN,
    LEASE_OF_MINE,
    MINE,
    OK,
    ROWS,
    TABLE,
    Row,
)
from tests.support.access.session import METHODS, SHORT, AuthSession, Caller
from tests.support.members.servers import ServerProcess

pytestmark = pytest.mark.integration

AUTH_TEXTS = {EMPTY, DENIED, "invalid auth token", "revision of auth store is old"}
SLOW_FOR_ROOT = {"Election/Observe"}
"""Methods that only respond to root when there is something to observe."""


def test_permission_table_contains_every_rpc_method() -> None:
    assert set(TABLE) == set(SHORT)


def test_every_rpc_method_has_one_access_rule() -> None:
    assert set(METHODS) <= set(METHOD_ACCESS)


def test_rpc_method_without_an_access_rule_cannot_be_registered() -> None:
    access = Access(AuthSetup().checker, None, None, False, None)  # type: ignore[arg-type]
    methods = [Method(path, "unary", lambda call, body: b"", 1) for path in METHODS]
    access.require_rules(methods)
    methods.append(Method("/etcdserverpb.KV/Peek", "unary", lambda call, body: b"", 1))
    with pytest.raises(FatalError, match=r"without an auth rule: /etcdserverpb\.KV/Peek"):
        access.require_rules(methods)


@pytest.fixture
def callers(session: AuthSession) -> tuple[Caller, Caller, Caller]:
    for lease, key in ((LEASE_OF_MINE, MINE), (LEASE_OF_FOREIGN, FOREIGN)):
        session.anonymous("Lease/LeaseGrant", ID=lease, TTL=600)
        session.anonymous("KV/Put", key=key, lease=lease)
    root, user = session.enable()
    return session.anonymous, user, root


@pytest.mark.parametrize(
    ("name", "row"), ROWS, ids=[f"{name}-{number}" for number, (name, _) in enumerate(ROWS)]
)
def test_each_rpc_method_allows_or_denies_each_kind_of_caller_as_the_permission_table_says(
    callers: tuple[Caller, Caller, Caller], member: ServerProcess, name: str, row: Row
) -> None:
    anonymous, user, root = callers
    assert anonymous.outcome(name, **row.request) == row.anonymous
    assert user.outcome(name, **row.request) == row.user
    if name not in SLOW_FOR_ROOT:
        assert root.outcome(name, **row.request) not in AUTH_TEXTS


@pytest.mark.parametrize(
    ("name", "row"), ROWS, ids=[f"{name}-{number}" for number, (name, _) in enumerate(ROWS)]
)
def test_caller_with_an_invalid_token_can_call_only_public_rpc_methods(
    callers: tuple[Caller, Caller, Caller], session: AuthSession, name: str, row: Row
) -> None:
    caller = session.with_token("QwErTyUiOpAsDfGh.1")
    outcome = caller.outcome(name, **row.request)
    is_public = row.anonymous == OK and name != "KV/Txn"  # an empty one needs no user
    assert outcome == (OK if is_public else "invalid auth token")


def test_observer_that_has_fallen_behind_continues_after_its_token_has_ended(
    session: AuthSession,
) -> None:
    root, user = session.enable()
    root("KV/Put", key=b"a/1")
    observe = user.channel.unary_stream("/v3electionpb.Election/Observe")
    request = LeaderRequest(name=b"a").SerializeToString()
    responses = observe(request, metadata=list(user.metadata.items()), timeout=120)
    next(responses)
    root("Auth/AuthDisable")  # ends all tokens
    session.anonymous("Auth/AuthEnable")
    root = session.log_in("root", "rp")
    for _ in range(5):
        root("KV/Put", key=b"a/1", value=bytes(1_000_000))
    assert all(len(next(responses)) > 1_000_000 for _ in range(5))
    responses.cancel()
