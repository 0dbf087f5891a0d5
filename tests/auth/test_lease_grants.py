"""Only a user with a permission gets a new lease (spec/lease.md G1)."""

from __future__ import annotations

from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from kvserver.client import Denied
from kvserver.errors import PermissionDenied
from kvserver.proto import rpc_pb2
from kvserver.rpc.interceptor import Interceptor
from kvserver.rpc.services.lease import LeaseService
from tests.auth.fakes import AuthSetup, call_of, make_access
from tests.support.members.teams import PASSWORD, Teams, shared_cluster


class LaggingMember:
    """A Lease service whose member applies the newest changes of users only in `catch_up`."""

    def __init__(self) -> None:
        self.setup = AuthSetup()
        self.proposed: list[Any] = []
        self._answers: list[Any] = []
        access = make_access(setup=self.setup)
        unused = "runtime node leadership apply_loop header request_ids revoker guard"
        self._service = LeaseService(
            **dict.fromkeys(unused.split(), Mock()),
            state=Mock(auth=self.setup.store),
            quota=SimpleNamespace(check_call=lambda cost, call, identify: identify(call)),
            proposals=SimpleNamespace(propose=lambda *arguments: self.proposed.append(arguments)),
            reads=SimpleNamespace(read=lambda call, answer: self._answers.append(answer)),
            interceptor=Interceptor(Mock(), access),
            authorize=access.permit_lease_keys,
        )

    def grant(self, common_name: str) -> None:
        request = rpc_pb2.LeaseGrantRequest(ID=1, TTL=60)
        self._service.grant(call_of(common_name), request.SerializeToString())

    def catch_up(self) -> None:
        self._answers.pop()()


def test_certificate_of_a_deleted_user_gets_no_lease() -> None:
    member = LaggingMember()
    member.setup.store.delete_user("u")
    member.grant("u")
    with pytest.raises(PermissionDenied):
        member.catch_up()
    assert not member.proposed


def test_permission_that_the_member_has_not_applied_yet_is_enough() -> None:
    member = LaggingMember()
    member.grant("new")
    member.setup.store.add_user("new", b"", True)
    member.setup.store.grant_role("new", "r")
    member.catch_up()
    assert len(member.proposed) == 1


def test_anyone_gets_a_lease_while_authentication_is_disabled() -> None:
    member = LaggingMember()
    member.setup.store.disable()
    member.grant("unknown")
    assert len(member.proposed) == 1


@pytest.fixture(scope="module")
def teams(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Teams]:
    with shared_cluster(tmp_path_factory.mktemp("leases")) as teams:
        yield teams


@pytest.mark.integration
@pytest.mark.parametrize("kind", ["read", "write"])
def test_any_permission_is_enough_for_a_lease(teams: Teams, kind: str) -> None:
    assert teams.add(kind, kind).grant_lease(60).TTL == 60


@pytest.mark.integration
def test_role_root_is_enough_for_a_lease(teams: Teams) -> None:
    assert teams.root.grant_lease(60).TTL == 60


@pytest.mark.integration
def test_user_who_loses_its_role_keeps_its_lease_but_gets_no_new_one(teams: Teams) -> None:
    batch = teams.add("batch")
    lease = batch.grant_lease(600).ID
    teams.root.revoke_role("batch", "batch")
    with pytest.raises(Denied, match=PermissionDenied.message):
        batch.grant_lease(600)
    assert batch.renew_lease(lease).TTL == 600
    batch.revoke_lease(lease)


@pytest.mark.integration
def test_empty_role_gives_no_lease_through_the_gateway_or_a_lock(teams: Teams) -> None:
    teams.root.add_role("empty")
    teams.root.add_user("idle", PASSWORD)
    teams.root.grant_role("idle", "empty")
    before = teams.root.list_leases().leases
    assert teams.post("lease/grant", "idle", TTL=600)["message"] == PermissionDenied.message
    assert teams.post("lock/lock", "idle", name=b"lock")["message"] == PermissionDenied.message
    assert {one.ID for one in teams.root.list_leases().leases} <= {one.ID for one in before}
