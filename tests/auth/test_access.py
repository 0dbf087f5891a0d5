"""The identity of a call (spec/auth.md §6), without a server."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any

import pytest

from kvserver import errors
from kvserver.auth.identity import NOBODY, Identity
from kvserver.auth.jwt_tokens import JwtTokens
from kvserver.rpc.access import ANONYMOUS_REQUEST_BYTES_MAX, GATEWAY_REFUSAL
from tests.auth.fakes import AuthSetup, FakeMember, call_of, make_access, make_store

SECRET = b"0123456789abcdef" * 4


def test_client_certificate_identifies_a_user_only_with_client_cert_auth_and_direct_grpc() -> None:
    setup = AuthSetup()
    access = make_access(setup=setup)
    assert access.identity(call_of("alice")) == setup.identity("alice")
    assert access.identity(call_of("alice", grpcgateway_accept="*/*")) == NOBODY
    assert access.identity(call_of("")) == access.identity(call_of(None)) == NOBODY
    assert make_access(client_cert_auth=False).identity(call_of("root")) == NOBODY


def test_invalid_auth_token_is_rejected_even_with_a_valid_client_certificate() -> None:
    setup = AuthSetup()
    access = make_access(setup=setup)
    token = setup.store.authenticate("u", "x", 3)
    for metadata in (
        {"token": token},
        {"token": f"Bearer {token}"},
        {"authorization": token},
        {"authorization": f"Bearer {token}"},
        {"token": token, "authorization": "y.1"},
    ):
        assert access.identity(call_of("root", **metadata)) == setup.identity("u")
    for metadata in ({"token": "y.1"}, {"token": ""}, {"token": "y.1", "authorization": token}):
        with pytest.raises(errors.InvalidAuthToken):
            access.identity(call_of("root", **metadata))
    assert access.identity(call_of(None)) == NOBODY


def test_tokens_are_ignored_while_auth_is_disabled() -> None:
    setup = AuthSetup()
    access = make_access(setup=setup)
    setup.store.disable()
    assert access.identity(call_of("root", token="nonsense")) == NOBODY
    access.permit(call_of(), object())
    access.permit_admin(call_of())
    access.permit_lease_keys(call_of(), "write", [b"zz"])
    assert access.gateway_refusal("alice") is None


def test_gateway_rejects_client_certificates_with_a_user_name() -> None:
    # spec/auth.md §6.4
    access = make_access()
    assert access.gateway_refusal("alice") == GATEWAY_REFUSAL
    assert make_access(client_cert_auth=False).gateway_refusal("alice") is None
    assert access.gateway_refusal("") is None and access.gateway_refusal(None) is None


def test_access_rules_that_depend_only_on_the_caller_are_checked_before_the_rpc_handler() -> None:
    setup = AuthSetup()
    access = make_access(setup=setup)
    admin = "/etcdserverpb.Maintenance/Hash"
    access.admit(call_of("u"))
    access.admit(call_of("root", admin))
    access.admit(call_of(None, "/etcdserverpb.KV/Put"))  # checked at apply
    with pytest.raises(errors.UserEmpty):
        access.admit(call_of(None))
    with pytest.raises(errors.PermissionDenied):
        access.admit(call_of("u", admin))
    with pytest.raises(errors.PermissionDenied):
        access.admit(call_of("root", "/etcdserverpb.KV/Peek"))  # a method without a rule is denied


def test_large_request_from_an_unauthenticated_caller_does_not_reach_the_rpc_handler() -> None:
    access = make_access()
    call = call_of(path="/etcdserverpb.KV/Txn")
    body = bytes(ANONYMOUS_REQUEST_BYTES_MAX + 1)
    with pytest.raises(errors.UserEmpty):
        access.run(lambda call, body: body, call, body)
    assert access.run(lambda call, body: body, call, body[1:]) == body[1:]


async def answered(member: FakeMember, setup: AuthSetup, call: Any) -> list[Any]:
    member.loop = asyncio.get_running_loop()  # type: ignore[assignment]
    access = make_access(member=member, setup=setup)

    def handler(call: Any, body: bytes) -> bytes:
        return access.identity(call).username.encode()

    reply = access.run(handler, call, b"")
    if reply is not None:
        call.reply(reply)
    while not call.answers:  # noqa: ASYNC110 - there is no event to wait for
        await asyncio.sleep(0)
    return list(call.answers)


async def test_lagging_member_checks_a_token_only_after_applying_the_login_that_issued_it() -> None:
    """A new token works at once on every member (spec/auth.md §9, case 26)."""
    setup, member = AuthSetup(), FakeMember(applied=5, committed=7)
    token = setup.store.authenticate("u", "x", 7)
    setup.store.tokens.clear()
    call = call_of(None, token=token)

    async def readable() -> None:
        member.applied_index = 7
        setup.store.tokens.assign("u", "x", 6)

    member.readable = readable  # type: ignore[method-assign]
    assert await answered(member, setup, call) == [b"u"]


async def test_unknown_token_is_rejected_once_the_member_has_applied_the_tokens_raft_index() -> (
    None
):
    for token in ("x.7", "x.999999"):
        member = FakeMember(applied=5, committed=7)
        answers = await answered(member, AuthSetup(), call_of(None, token=token))
        assert answers == ["etcdserver: invalid auth token"]
        assert member.read_count == 1


async def test_member_without_leader_rejects_unknown_tokens() -> None:
    member = FakeMember(applied=5, committed=5)

    async def readable() -> None:
        raise errors.Timeout

    member.readable = readable  # type: ignore[method-assign]
    answers = await answered(member, AuthSetup(), call_of(None, token="x.9"))
    assert answers == ["etcdserver: invalid auth token"]


async def test_stream_waits_until_the_login_that_issued_its_auth_token_is_applied() -> None:
    setup, member = AuthSetup(), FakeMember(applied=5, committed=7)
    access = make_access(member=member, setup=setup)
    await access.wait_for_token(call_of(None))
    await access.wait_for_token(
        call_of(None, token="x.1")
    )  # an invalid token is only reported when it is used
    assert member.read_count == 0
    await access.wait_for_token(call_of(None, token="x.7"))
    assert member.read_count == 1 and member.applied_index == 7
    with pytest.raises(errors.InvalidAuthToken):
        access.permit_watch(call_of(None, token="x.7"), b"a", b"")


def test_access_to_a_lease_without_keys_still_requires_a_user() -> None:
    access = make_access()
    with pytest.raises(errors.UserEmpty):
        access.permit_lease_keys(call_of(None), "write", [])
    access.permit_lease_keys(call_of("u"), "write", [b"a1"])
    access.permit_lease_keys(call_of("u"), "read", [b"a1", b"c1"])
    with pytest.raises(errors.PermissionDenied):
        access.permit_lease_keys(call_of("u"), "write", [b"a1", b"c1"])
    access.permit_lease_keys(call_of("root"), "write", [b"zz"])


def test_identity_of_a_caller_has_the_current_auth_revision() -> None:
    setup = AuthSetup()
    access = make_access(setup=setup)
    token = setup.store.authenticate("u", "x", 3)
    setup.store.add_role("new")
    assert access.identity(call_of(None, token=token)) == Identity("u", setup.store.revision)


async def test_watch_stream_stays_open_if_waiting_for_its_auth_token_times_out() -> None:
    """The error is reported in the watch response instead (spec/watch.md A1)."""
    member = FakeMember(applied=5, committed=5)

    async def readable() -> None:
        raise errors.Timeout

    member.readable = readable  # type: ignore[method-assign]
    access = make_access(member=member)
    await access.wait_for_token(call_of(None, token="x.9"))
    with pytest.raises(errors.InvalidAuthToken):
        access.permit_watch(call_of(None, token="x.9"), b"a", b"")


async def test_call_with_a_jwt_of_a_future_auth_revision_waits_and_is_then_refused() -> None:
    """The revision may be one that this member has not applied yet, or one that a restored backup
    never had."""
    setup = AuthSetup()
    setup.store.tokens = JwtTokens("HS256", SECRET, SECRET, 60.0, lambda: 0.0)
    revision = setup.store.revision
    answers = {}
    for ahead in (1, 2):
        member = FakeMember(applied=5, committed=7)
        token = setup.store.tokens.sign("u", revision + ahead)

        async def readable() -> None:
            if setup.store.revision == revision:
                setup.store.add_role("new")

        member.readable = readable  # type: ignore[method-assign]
        answers[ahead] = await answered(member, setup, call_of(None, token=token or ""))
    assert answers == {1: [b"u"], 2: ["etcdserver: revision of auth store is old"]}


@pytest.mark.parametrize("change", ["password", "recreation", "restart"])
def test_jwt_ends_with_the_password_for_which_it_was_issued(change: str) -> None:
    setup = AuthSetup()
    setup.store.tokens = tokens = JwtTokens("HS256", SECRET, SECRET, 60.0, lambda: 0.0)
    old = call_of(None, token=tokens.sign("u", setup.store.revision) or "")
    setup.store.change_password("root", b"new")
    assert make_access(setup=setup).identity(old).username == "u"
    if change == "recreation":
        setup.store.delete_user("u")
        setup.store.add_user("u", b"new", False)
    else:
        setup.store.change_password("u", b"new")
    if change == "restart":
        setup.store = setup.checker.store = make_store(setup.store._tables, tokens)
    with pytest.raises(errors.InvalidAuthToken):
        make_access(setup=setup).identity(old)
    new = call_of(None, token=tokens.sign("u", setup.store.revision) or "")
    assert make_access(setup=setup).identity(new) == setup.identity("u")


def test_only_a_valid_token_or_certificate_marks_the_connection_as_a_users() -> None:
    setup = AuthSetup()
    token = setup.store.authenticate("u", "x", 3)
    calls = [call_of(token=token), call_of("alice"), call_of(), call_of(token="y.1")]
    for call in calls:
        with suppress(errors.InvalidAuthToken):
            make_access(setup=setup).identity(call)
    assert [call.remote.has_user for call in calls] == [True, True, False, False]
