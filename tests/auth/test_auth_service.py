"""What the Auth service proposes, and when (spec/auth.md §1, §7.1). The fake member applies
proposals in the next loop iteration."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from kvserver import errors
from kvserver.apply.auth import AuthApplier
from kvserver.apply.command import Kind
from kvserver.auth.identity import Identity
from kvserver.auth.passwords import hash_password, password_matches
from kvserver.limits import HASH_THREADS
from kvserver.member.entry_forms import EntryForms
from kvserver.member.password_hasher import LoginQueue, PasswordHasher
from kvserver.membership import Membership
from kvserver.proto import rpc_pb2 as rpc
from kvserver.rpc.access import Access
from kvserver.rpc.interceptor import Interceptor
from kvserver.rpc.services.auth import AuthService
from tests.auth.fakes import AuthSetup, FakeClock, call_of
from tests.support.storage.memory_backend import MemoryBackend

COST = 4


class FakeMember:
    def __init__(self, applier: AuthApplier) -> None:
        self.loop = asyncio.get_running_loop()
        self.applier = applier
        self.forms = EntryForms(Membership(MemoryBackend()))
        self.forms.servers = {}
        self.applied_index = 10
        self.is_learner = False
        self.has_leader = True
        self.proposed: list[tuple[Kind, Any, Identity]] = []
        self.before_apply: Callable[[], None] = lambda: None

    async def readable(self) -> None:
        await asyncio.sleep(0)

    def propose(self, kind: Kind, request: Any, waiter: Any, identity: Identity) -> None:
        kind, request = self.forms.fit(kind, request)
        self.proposed.append((kind, request, identity))
        self.loop.call_soon(self._apply, kind, request, waiter, identity)

    def _apply(self, kind: Kind, request: Any, waiter: Any, identity: Identity) -> None:
        self.before_apply()
        self.applied_index += 1
        try:
            if self.applier.store.is_enabled:
                self.applier.authorize(kind, request, identity)
            now = FakeClock()()
            waiter.reply(self.applier.apply(kind, request, self.applied_index, now))
        except errors.RequestError as error:
            waiter.fail(error.code, error.message)


class Served:
    def __init__(self) -> None:
        self.setup = AuthSetup()
        self.store = self.setup.store
        for name in ("root", "u"):
            self.store.change_password(name, hash_password(name + " password", COST))
        self.applier = AuthApplier(self.store, self.setup.checker)
        self.member: Any = FakeMember(self.applier)
        self.access = Access(self.setup.checker, self.member, self.member, False, None)
        interceptor = Interceptor(self.member, self.access)
        self.hashing = PasswordHasher(self.member.loop)
        self.service = AuthService(
            store=None,
            proposals=self.member,
            reads=self.member,
            header=None,
            applier=self.applier,
            access=self.access,
            interceptor=interceptor,
            hasher=self.hashing,
            bcrypt_cost=COST,
        )
        self.methods = {m.path.rpartition("/")[2]: m for m in self.service.methods(1 << 20)}

    def begin(self, name: str, request: Any, token: str = "") -> Any:
        method = self.methods[name]
        call = call_of(None, method.path, **({"token": token} if token else {}))
        try:
            reply = method.handler(call, request.SerializeToString())
        except errors.RequestError as error:
            call.fail(error.code, error.message)
        else:
            if reply is not None:
                call.reply(reply)
        return call

    async def ask(self, name: str, request: Any, token: str = "") -> Any:
        call = self.begin(name, request, token)
        async with asyncio.timeout(60):
            while not call.answers:  # noqa: ASYNC110 - there is no event to wait for
                await asyncio.sleep(0)
        (answer,) = call.answers
        return answer

    async def token(self, name: str) -> str:
        reply = await self.ask("Authenticate", login(name))
        return rpc.AuthenticateResponse.FromString(reply).token


@pytest.fixture
async def served() -> Any:
    instance = Served()
    yield instance
    instance.hashing.stop()


def login(name: str) -> rpc.AuthenticateRequest:
    return rpc.AuthenticateRequest(name=name, password=name + " password")


async def test_password_is_hashed_before_it_is_proposed(served: Served) -> None:
    token = await served.token("root")
    add = rpc.AuthUserAddRequest(name="new", password="secret one")
    assert await served.ask("UserAdd", add, token) == b""
    change = rpc.AuthUserChangePasswordRequest(name="new", password="secret two")
    assert await served.ask("UserChangePassword", change, token) == b""
    for kind, request, identity in served.member.proposed:
        assert b"secret" not in request.SerializeToString(), kind
        assert identity.username == ("" if kind is Kind.AUTHENTICATE else "root")
    user = served.store.user("new")
    assert user is not None and password_matches("secret two", user.password)


async def test_authenticate_entry_contains_no_password(served: Served) -> None:
    await served.token("u")
    ((kind, request, identity),) = served.member.proposed
    assert (kind, request.name, request.password) == (Kind.AUTHENTICATE, "u", "")
    assert len(request.simple_token) == 16 and request.simple_token.isalpha()
    assert identity.username == ""


async def test_login_is_checked_again_if_users_change_while_it_runs(served: Served) -> None:
    """The first password check used an outdated state (§7.1)."""
    changes = [lambda: served.store.add_role("one"), lambda: served.store.add_role("two")]

    def change() -> None:
        if changes:
            changes.pop()()

    served.member.before_apply = change
    token = await served.token("u")
    assert len(served.member.proposed) == 3
    assert token.endswith(f".{served.member.applied_index - 1}")


async def test_login_fails_if_the_password_is_changed_while_it_runs(served: Served) -> None:
    def change() -> None:
        served.member.before_apply = lambda: None
        served.store.change_password("u", hash_password("another", COST))

    served.member.before_apply = change
    assert await served.ask("Authenticate", login("u")) == errors.AuthFailed.message


async def test_login_fails_if_auth_is_disabled_while_it_runs(served: Served) -> None:
    served.member.before_apply = served.store.disable
    assert await served.ask("Authenticate", login("u")) == errors.AuthNotEnabled.message
    assert await served.ask("Authenticate", login("u")) == errors.AuthNotEnabled.message


async def test_login_of_an_unknown_user_runs_bcrypt_like_a_login_with_a_wrong_password(
    served: Served,
) -> None:
    """Both cases compare one hash, so the duration doesn't show whether the user exists."""
    compared: list[bytes] = []
    run = served.hashing.run

    async def counted(work: Any, *arguments: Any) -> Any:
        if work is password_matches:
            compared.append(arguments[1])
        return await run(work, *arguments)

    served.hashing.run = counted  # type: ignore[method-assign]
    for name in ("u", "ghost", "ghost"):
        request = rpc.AuthenticateRequest(name=name, password="wrong")
        assert await served.ask("Authenticate", request) == errors.AuthFailed.message
    assert len(compared) == 3
    assert all(hashed.startswith(b"$2a$04$") for hashed in compared)


async def test_passwords_are_only_hashed_for_callers_with_permission(served: Served) -> None:
    hashed = 0
    run = served.hashing.run

    async def counted(work: Any, *arguments: Any) -> Any:
        nonlocal hashed
        hashed += work is hash_password
        return await run(work, *arguments)

    served.hashing.run = counted  # type: ignore[method-assign]
    user = await served.token("u")
    for token, text in (("", errors.UserEmpty), (user, errors.PermissionDenied)):
        add = rpc.AuthUserAddRequest(name="new", password="p")
        assert await served.ask("UserAdd", add, token) == text.message
        change = rpc.AuthUserChangePasswordRequest(name="u", password="p")
        assert await served.ask("UserChangePassword", change, token) == text.message
    assert hashed == 0


@pytest.mark.parametrize("is_hashing", [False, True])
async def test_cancelled_login_is_not_proposed(served: Served, is_hashing: bool) -> None:
    token = await served.token("root")
    before = len(served.member.proposed)
    run, begun = served.hashing.run, asyncio.Event()

    async def held(work: Any, *arguments: Any) -> Any:
        begun.set()
        await asyncio.Event().wait()

    served.hashing.run = held  # type: ignore[method-assign]
    call = served.begin("UserAdd", rpc.AuthUserAddRequest(name="new", password="p"), token)
    if is_hashing:
        async with asyncio.timeout(60):
            await begun.wait()
    call.on_cancel()
    served.hashing.run = run  # type: ignore[method-assign]
    await served.token("root")
    kinds = [kind for kind, _, _ in served.member.proposed[before:]]
    assert kinds == [Kind.AUTHENTICATE] and not served.store.has_user("new")


@pytest.mark.integration
async def test_many_logins_at_once_all_succeed(served: Served) -> None:
    tokens = await asyncio.gather(*(served.token("u") for _ in range(300)))
    assert len(set(tokens)) == 300


async def test_logins_take_turns_by_address_and_then_by_connection() -> None:
    queue, order = LoginQueue(), []

    async def log_in(host: str, connection: int) -> None:
        async with queue.turn(host, connection):
            order.append((host, connection))
            await asyncio.sleep(0)

    callers = [*[("a", 1)] * 50, ("a", 2), *(("b", number) for number in range(50)), ("c", 1)]
    tasks = [asyncio.create_task(log_in(*caller)) for caller in callers]
    await asyncio.sleep(0)
    for task in tasks[:20]:  # the first ones hold a thread, the others wait
        task.cancel()
    await asyncio.wait(tasks)
    assert order.index(("c", 1)) < 6 and order.index(("a", 2)) < 8
    assert len(order) == len(callers) - 20 + HASH_THREADS
    assert (queue._free_threads, queue._waiting) == (HASH_THREADS, {})


async def test_request_without_permission_is_not_proposed(served: Served) -> None:
    """Such an entry would crash etcd before 3.4.25, and again at every start (§4)."""
    token = await served.token("root")
    before = len(served.member.proposed)
    request = rpc.AuthRoleGrantPermissionRequest(name="r")
    answer = await served.ask("RoleGrantPermission", request, token)
    assert answer == errors.PermissionNotGiven.message
    assert len(served.member.proposed) == before
