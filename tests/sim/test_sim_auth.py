"""Users, permissions and tokens in the simulated cluster (spec/auth.md)."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from kvserver import errors
from kvserver.proto import auth_pb2
from kvserver.proto import rpc_pb2 as rpc
from tests.support.sim.cluster import Cluster
from tests.support.sim.faults import focused, profile_of
from tests.support.sim.machine import Settings
from tests.support.sim.scripted import Scripted

pytestmark = pytest.mark.integration

SECONDS = 60.0
PUT = rpc.PutRequest(key=b"a/1", value=b"1")


@pytest.fixture
def scripted() -> Iterator[Scripted]:
    cluster = Scripted(snapshot_entries=10, catch_up_entries=1)
    permission = auth_pb2.Permission(
        permType=auth_pb2.Permission.READWRITE, key=b"a/", range_end=b"a0"
    )
    for request in (
        rpc.AuthUserAddRequest(name="root", password="root"),
        rpc.AuthUserGrantRoleRequest(user="root", role="root"),
        rpc.AuthRoleAddRequest(name="ra"),
        rpc.AuthRoleGrantPermissionRequest(name="ra", perm=permission),
        rpc.AuthUserAddRequest(name="alice", password="old"),
        rpc.AuthUserGrantRoleRequest(user="alice", role="ra"),
        rpc.AuthEnableRequest(),
    ):
        assert not isinstance(cluster.ask(cluster.leader.name, request), Exception)
    yield cluster
    cluster.close()


def message_of(answer: object) -> str:
    return answer.message if isinstance(answer, errors.RequestError) else "ok"


def test_token_issued_before_a_password_change_is_invalid_on_a_lagging_member(
    scripted: Scripted,
) -> None:
    """The member learns of the password change from a snapshot, not from its entry
    (spec/auth.md §7.1)."""
    leader, lagging = scripted.leader.name, scripted.followers[0]
    login = rpc.AuthenticateRequest(name="alice", password="old")
    scripted.client.token = scripted.ask(leader, login).token
    assert message_of(scripted.ask(lagging.name, PUT)) == "ok"
    token, scripted.client.token = scripted.client.token, None
    scripted.isolate(lagging.name)
    change = rpc.AuthUserChangePasswordRequest(name="alice", password="new")
    scripted.ask(leader, change)
    for _ in range(30):
        scripted.ask(leader, rpc.PutRequest(key=b"k"))
    scripted.heal()
    applied = scripted.leader.core.member.apply_loop.applied_index
    scripted.until(lambda: lagging.core.member.apply_loop.applied_index >= applied)
    assert lagging.applied_from > 20, "it received a snapshot"
    scripted.client.token = token
    for name in (leader, lagging.name):
        assert message_of(scripted.ask(name, PUT)) == errors.InvalidAuthToken.message


@pytest.mark.parametrize("absence", ["restart", "partition"])
def test_expired_token_stays_invalid_on_a_member_that_applies_its_entry_late(
    scripted: Scripted, absence: str
) -> None:
    leader, late = scripted.leader.name, scripted.followers[0].machine
    scripted.isolate(late.name)
    if absence == "restart":
        late.crash()
    login = rpc.AuthenticateRequest(name="alice", password="old")
    scripted.client.token = scripted.ask(leader, login).token
    for machine in scripted.machines:
        if machine.process:
            machine.process.core.state.auth.tokens._ttl_seconds = 3
    scripted.run(4.0)
    scripted.heal()
    scripted.cluster.restart(late)
    applied = scripted.leader.core.member.apply_loop.applied_index
    scripted.until(
        lambda: (
            late.process.is_serving and late.process.core.member.apply_loop.applied_index >= applied
        )
    )
    assert message_of(scripted.ask(late.name, PUT)) == errors.InvalidAuthToken.message
    scripted.client.token = scripted.ask(leader, login).token
    assert message_of(scripted.ask(late.name, PUT)) == "ok"


def test_linearizable_read_at_a_lagging_member_is_denied_after_a_permission_is_revoked(
    scripted: Scripted,
) -> None:
    """The permission check includes all changes acknowledged before the read (spec/auth.md §3)."""
    leader, lagging = scripted.leader.name, scripted.followers[0]
    login = rpc.AuthenticateRequest(name="alice", password="old")
    token = scripted.ask(leader, login).token
    scripted.client.token = token
    read = rpc.RangeRequest(key=b"a/1")
    assert message_of(scripted.ask(lagging.name, read)) == "ok"
    scripted.client.token = None
    scripted.fabric.slow[leader, lagging.name] = 0.4
    revocation = rpc.AuthUserRevokeRoleRequest(name="alice", role="ra")
    assert message_of(scripted.ask(leader, revocation)) == "ok"
    assert lagging.core.state.auth.has_role("alice", "ra"), "it has not applied the change"
    scripted.client.token = token
    local = rpc.RangeRequest(key=b"a/1", serializable=True)
    assert message_of(scripted.ask(lagging.name, local)) == "ok"  # checked by local state
    denials = {errors.PermissionDenied.message, errors.AuthOldRevision.message}
    assert message_of(scripted.ask(lagging.name, read)) in denials
    assert message_of(scripted.ask(lagging.name, PUT)) in denials


def test_simulation_with_auth_exercises_logins_denials_and_permission_changes() -> None:
    """These events happen while members restart and lag."""
    settings = Settings(snapshot_entries=10, catch_up_entries=1)
    profile = focused(4, "membership", settings=settings, has_auth=True)
    cluster = Cluster(4, seconds=SECONDS, profile=profile)
    cluster.run()
    assert len(cluster.machines) > len(cluster.founders)
    accounts = cluster.accounts
    assert accounts.logins >= 5
    assert accounts.allowed > 20
    assert accounts.denied > 20
    assert cluster.operators[0].changes > 5
    assert cluster.invariants.auth.writes > 20


def test_some_simulation_seeds_enable_auth() -> None:
    """This includes some of the fixed seeds in test_sim_seeds.py."""
    assert 2 <= sum(profile_of(seed).has_auth for seed in range(1, 25)) <= 12
