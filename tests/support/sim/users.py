"""Clients of runs with authentication. An operator keeps changing permissions, passwords and users,
while other clients log in and send allowed and forbidden requests (spec/auth.md).

All other clients use root's certificate. No role ever gets access to the key `Z`.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from typing import Any

from kvserver import errors
from kvserver.proto import auth_pb2
from kvserver.proto import rpc_pb2 as rpc
from tests.support.sim.auth_invariants import AuthInvariants
from tests.support.sim.clients import Caller, ClientContext
from tests.support.sim.world import Violation

USERS = ("alice", "bob")
ROLES = {"ra": (b"a/", b"a0"), "rb": (b"b/", b"b0")}
Z = b"z/"
KEYS = (b"a/0", b"a/1", b"b/0", b"b/1")
TOKENS_KEPT = 3
READWRITE = auth_pb2.Permission.READWRITE


@dataclass
class Accounts:
    """The state of all accounts, as far as the operator knows it."""

    passwords: dict[str, list[str]] = field(default_factory=lambda: {name: [] for name in USERS})
    """For each user, all passwords that it may have had."""
    replaced: dict[str, float] = field(default_factory=dict)
    """For each replaced password, the time since which it is certainly invalid."""
    dropped: dict[str, list[tuple[float, float]]] = field(
        default_factory=lambda: {name: [] for name in USERS}
    )
    """For each user, the send and acknowledgement times of changes that invalidate all its
    tokens."""
    logins: int = 0
    allowed: int = 0
    denied: int = 0
    _certain: dict[str, list[str]] = field(default_factory=lambda: {name: [] for name in USERS})

    def note(self, user: str, password: str, sent_at: float, now: float, *, is_first: bool) -> None:
        """Record an acknowledged password change, or a deletion if there is no password. A request
        that was sent more than once may still be applied again."""
        for old in self._certain[user]:
            self.replaced.setdefault(old, now)
        self._certain[user] = [password] if password and is_first else []
        self.dropped[user].append((sent_at, now))

    def must_be_invalid(self, user: str, token_since: float, sent_at: float) -> bool:
        """Whether a token issued at `token_since` must be invalid at the time `sent_at`."""
        return any(token_since < begin and end < sent_at for begin, end in self.dropped[user])


class Operator(Caller):
    """Enables authentication, then makes one change after another."""

    def __init__(self, context: ClientContext, name: str, accounts: Accounts) -> None:
        super().__init__(context, name)
        self._accounts = accounts
        self._passwords = 0
        self.changes = 0

    async def run(self) -> None:
        for role in ROLES:
            await self._make_role(role)
        await self._settle(rpc.AuthUserAddRequest(name="root", password="root"))
        await self._settle(rpc.AuthUserGrantRoleRequest(user="root", role="root"))
        for user, role in zip(USERS, ROLES, strict=True):
            await self._make_user(user, role)
        await self._settle(rpc.AuthEnableRequest())
        while not self.is_stopped:
            await asyncio.sleep(self.rng.expovariate(1 / 1.5))
            await self._change()
            self.changes += 1

    async def _settle(self, request: Any) -> int:
        """Repeat a request until it succeeds; returns the number of attempts, 0 if it never did."""
        count = 0
        while not self.is_stopped:
            count += 1
            answer = await self.ask(self.rng.choice(self._targets()), request)
            if not isinstance(answer, Exception):
                return count
            code = getattr(answer, "code", None)
            if code in (errors.Code.FAILED_PRECONDITION, errors.Code.INVALID_ARGUMENT):
                return 0  # it exists already, or has been deleted already
            await asyncio.sleep(self.rng.uniform(0.05, 0.4))
        return 0

    async def _make_role(self, role: str) -> None:
        await self._settle(rpc.AuthRoleAddRequest(name=role))
        await self._settle(_grant(role, *ROLES[role]))

    async def _make_user(self, user: str, role: str) -> None:
        password = self._password(user)
        sent_at = self.world.now
        times = await self._settle(rpc.AuthUserAddRequest(name=user, password=password))
        if times:
            self._accounts.note(user, password, sent_at, self.world.now, is_first=times == 1)
        await self._settle(rpc.AuthUserGrantRoleRequest(user=user, role=role))

    def _password(self, user: str) -> str:
        self._passwords += 1
        password = f"{user}-{self._passwords}"
        self._accounts.passwords[user].append(password)
        return password

    async def _change(self) -> None:
        rng = self.rng
        user, role = rng.choice(USERS), rng.choice(list(ROLES))
        pick = rng.random()
        if pick < 0.2:
            password = self._password(user)
            sent_at = self.world.now
            change = rpc.AuthUserChangePasswordRequest(name=user, password=password)
            times = await self._settle(change)
            if times:
                self._accounts.note(user, password, sent_at, self.world.now, is_first=times == 1)
        elif pick < 0.35:
            sent_at = self.world.now
            if await self._settle(rpc.AuthUserDeleteRequest(name=user)):
                self._accounts.note(user, "", sent_at, self.world.now, is_first=False)
            await asyncio.sleep(rng.uniform(0, 1))
            await self._make_user(user, role)
        elif pick < 0.5:
            await self._settle(rpc.AuthUserGrantRoleRequest(user=user, role=role))
        elif pick < 0.65:
            await self._settle(rpc.AuthUserRevokeRoleRequest(name=user, role=role))
        elif pick < 0.75:
            await self._settle(_grant(role, rng.choice(KEYS)))
        elif pick < 0.85:
            await self._settle(rpc.AuthRoleRevokePermissionRequest(role=role, key=rng.choice(KEYS)))
        elif pick < 0.92:
            await self._settle(_grant(role, *ROLES[role]))
        else:
            await self._settle(rpc.AuthRoleDeleteRequest(role=role))
            await self._make_role(role)
            await self._settle(rpc.AuthUserGrantRoleRequest(user=user, role=role))


def _grant(role: str, key: bytes, range_end: bytes = b"") -> rpc.AuthRoleGrantPermissionRequest:
    permission = auth_pb2.Permission(permType=READWRITE, key=key, range_end=range_end)
    return rpc.AuthRoleGrantPermissionRequest(name=role, perm=permission)


class User(Caller):
    """Logs in and uses the latest token, or an older one, with any member."""

    def __init__(
        self,
        context: ClientContext,
        name: str,
        user: str,
        accounts: Accounts,
        invariants: AuthInvariants,
    ) -> None:
        super().__init__(context, name)
        self._user = user
        self._accounts = accounts
        self._invariants = invariants
        self._tokens: list[tuple[str, float, int]] = []
        """The user's tokens, oldest first, each with the time and revision of its login
        response."""
        self._is_logged_in = False
        self._count = 0

    async def run(self) -> None:
        while not self.is_stopped:
            await asyncio.sleep(self.rng.expovariate(1 / 0.3))
            if not self._is_logged_in:
                await self._log_in()
            if self._tokens:
                await self._work()

    async def sign_in(self) -> bool:
        self._is_logged_in = False
        await self._log_in()
        self.token = self._tokens[-1][0]
        return self._is_logged_in

    async def _log_in(self) -> None:
        passwords = self._accounts.passwords[self._user]
        if not passwords:
            return
        pick = self.rng.random()
        password = passwords[-1] if pick < 0.7 else self.rng.choice(passwords)
        if pick > 0.95:
            password = "never given"
        self.token = ""
        sent_at = self.world.now
        request = rpc.AuthenticateRequest(name=self._user, password=password)
        answer = await self.ask(self.rng.choice(self._targets()), request)
        if not isinstance(answer, rpc.AuthenticateResponse):
            return
        if password not in passwords or self._accounts.replaced.get(password, sent_at) < sent_at:
            raise Violation(f"{self.name} logs in as {self._user} with password {password!r}")
        self._accounts.logins += 1
        self._invariants.tokens[answer.token] = self._user, sent_at
        issued = answer.token, self.world.now, answer.header.revision
        self._tokens = [*self._tokens, issued][-TOKENS_KEPT:]
        self._is_logged_in = True

    async def _work(self) -> None:
        is_newest = self.rng.random() < 0.75
        used = self._tokens[-1] if is_newest else self.rng.choice(self._tokens)
        self.token, since, revision = used
        sent_at = self.world.now
        request, is_forbidden = self._request()
        answer = await self.ask(self.rng.choice(self._targets()), request)
        if self.token != used[0]:  # the call was repeated with a new one
            _, since, revision = self._tokens[-1]
        if isinstance(answer, errors.RequestError):
            self._accounts.denied += answer.message == errors.PermissionDenied.message
        if isinstance(answer, Exception):
            return
        self._accounts.allowed += 1
        is_local = isinstance(request, rpc.RangeRequest) and request.serializable
        # A lagging member may not know yet that authentication is enabled, and checks a
        # serializable read against its own state, as in etcd. At the login's revision it must know.
        if is_forbidden and not (is_local and answer.header.revision <= revision):
            raise Violation(f"{self.name} as {self._user} is allowed {request}")
        if not is_local and self._accounts.must_be_invalid(self._user, since, sent_at):
            raise Violation(f"{self.name}: invalid token {self.token} is accepted for {request}")

    def _request(self) -> tuple[Any, bool]:
        """Return a random request, and whether it must always be rejected."""
        rng = self.rng
        key = Z + b"0" if rng.random() < 0.15 else rng.choice(KEYS)
        pick = rng.random()
        if pick < 0.45:
            return self._put(key), key.startswith(Z)
        if pick < 0.7:
            request = rpc.RangeRequest(key=key, serializable=rng.random() < 0.4)
            return request, key.startswith(Z)
        if pick < 0.8:
            return rpc.RangeRequest(key=b"a/", range_end=rng.choice((b"a0", b"b0", Z))), False
        other = Z + b"1" if rng.random() < 0.15 else rng.choice(KEYS)
        ops = [rpc.RequestOp(request_put=self._put(key))]
        if other != key:
            ops.append(rpc.RequestOp(request_range=rpc.RangeRequest(key=other)))
        compare = rpc.Compare(key=key, target=rpc.Compare.VERSION, result=rpc.Compare.GREATER)
        request = rpc.TxnRequest(compare=[compare], success=ops, failure=ops[:1])
        return request, any(name.startswith(Z) for name in (key, other))

    def _put(self, key: bytes) -> rpc.PutRequest:
        self._count += 1
        value = f"{self._user}.{self.name}.{self._count}".encode()
        return rpc.PutRequest(key=key, value=value)
