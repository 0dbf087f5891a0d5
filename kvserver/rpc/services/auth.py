"""The Auth gRPC service: users, roles and logins (spec/auth.md §3, §4, §7).

Changes go through the Raft log. The member that receives a password hashes or checks it before
proposing the request. So the log normally contains no plain passwords. The exception is a cluster
that may have an etcd 3.4 member, which needs the plain password (member/entry_forms.py)."""

from __future__ import annotations

import base64
import secrets
import string
from collections.abc import Callable, Iterator
from typing import Any

from google.protobuf.message import Message

from kvserver import errors
from kvserver.apply.auth import AuthApplier
from kvserver.apply.command import Kind
from kvserver.auth.identity import NOBODY, Identity
from kvserver.auth.passwords import hash_password, password_matches
from kvserver.auth.store import NoPasswordUser, check_name, checked_permission
from kvserver.member.password_hasher import LoginQueue, PasswordHasher
from kvserver.member.proposals import ProposalQueue
from kvserver.member.reads import ReadIndexQueue
from kvserver.proto import auth_pb2, internal_pb2, rpc_pb2
from kvserver.rpc.access import Access
from kvserver.rpc.call_tasks import CallTasks
from kvserver.rpc.interceptor import Interceptor, UnaryHandler, parse
from kvserver.rpc.local_call import AnyCall, FutureWaiter
from kvserver.storage.mvcc.store import Store
from kvserver.transport import Method
from kvserver.wire.response_header import ResponseHeaderEncoder

PREFIX = "/etcdserverpb.Auth/"
TOKEN_LETTERS = 16

WRITES: dict[str, tuple[Kind, type[Message]]] = {
    "AuthEnable": (Kind.AUTH_ENABLE, rpc_pb2.AuthEnableRequest),
    "AuthDisable": (Kind.AUTH_DISABLE, rpc_pb2.AuthDisableRequest),
    "UserDelete": (Kind.AUTH_USER_DELETE, rpc_pb2.AuthUserDeleteRequest),
    "UserGrantRole": (Kind.AUTH_USER_GRANT_ROLE, rpc_pb2.AuthUserGrantRoleRequest),
    "UserRevokeRole": (Kind.AUTH_USER_REVOKE_ROLE, rpc_pb2.AuthUserRevokeRoleRequest),
    "RoleAdd": (Kind.AUTH_ROLE_ADD, rpc_pb2.AuthRoleAddRequest),
    "RoleDelete": (Kind.AUTH_ROLE_DELETE, rpc_pb2.AuthRoleDeleteRequest),
    "RoleGrantPermission": (
        Kind.AUTH_ROLE_GRANT_PERMISSION,
        rpc_pb2.AuthRoleGrantPermissionRequest,
    ),
    "RoleRevokePermission": (
        Kind.AUTH_ROLE_REVOKE_PERMISSION,
        rpc_pb2.AuthRoleRevokePermissionRequest,
    ),
}
READS: dict[str, tuple[Kind, type[Message]]] = {
    "AuthStatus": (Kind.AUTH_STATUS, rpc_pb2.AuthStatusRequest),
    "UserGet": (Kind.AUTH_USER_GET, rpc_pb2.AuthUserGetRequest),
    "UserList": (Kind.AUTH_USER_LIST, rpc_pb2.AuthUserListRequest),
    "RoleGet": (Kind.AUTH_ROLE_GET, rpc_pb2.AuthRoleGetRequest),
    "RoleList": (Kind.AUTH_ROLE_LIST, rpc_pb2.AuthRoleListRequest),
}


class AuthService:
    def __init__(
        self,
        store: Store,
        proposals: ProposalQueue,
        reads: ReadIndexQueue,
        header: ResponseHeaderEncoder,
        applier: AuthApplier,
        access: Access,
        interceptor: Interceptor,
        hasher: PasswordHasher,
        bcrypt_cost: int,
        choose: Callable[[str], str] = secrets.choice,
    ) -> None:
        """Create the service. `choose` picks one letter from a string, to build auth tokens, so it
        must be cryptographically random."""
        self._store = store
        self._proposals = proposals
        self._reads = reads
        self._header = header
        self._applier = applier
        self._auth_store = applier.store
        self._access = access
        self._interceptor = interceptor
        self._hasher = hasher
        self._logins = LoginQueue()
        self._bcrypt_cost = bcrypt_cost
        self._choose = choose
        self._tasks = CallTasks()
        self._decoy_hash: bytes | None = None
        """The hash of a random password. Logins of unknown users are checked against it."""

    def methods(self, request_bytes_max: int) -> Iterator[Method]:
        unary: dict[str, UnaryHandler] = {
            "Authenticate": self.authenticate,
            "UserAdd": self.user_add,
            "UserChangePassword": self.user_change_password,
        }
        unary |= {name: self._write_handler(*spec) for name, spec in WRITES.items()}
        unary |= {name: self._read_handler(*spec) for name, spec in READS.items()}
        return self._interceptor.methods(PREFIX, unary, request_bytes_max)

    def _write_handler(self, kind: Kind, message: type[Message]) -> UnaryHandler:
        def handler(call: AnyCall, body: bytes) -> None:
            request = parse(message, body)
            self._propose(kind, request, call, self._access.identity(call))

        return handler

    def _read_handler(self, kind: Kind, message: type[Message]) -> UnaryHandler:
        """Build the handler of a read-only Auth RPC. The handler does a linearizable read instead
        of writing a Raft entry (spec/raft-wire.md W3)."""

        def handler(call: AnyCall, body: bytes) -> bytes | None:
            request = parse(message, body)

            def answer() -> bytes:
                open_to_all = kind is Kind.AUTH_STATUS
                identity = NOBODY if open_to_all else self._access.identity(call)
                try:
                    reply = self._applier.answer(kind, request, identity)
                except errors.RequestError as error:
                    if not self._auth_store.is_admin(identity.username):  # else a name is unknown
                        self._access.log_denial(call, error)
                    raise
                return self._header(self._store.revision) + reply

            return self._reads.read(call, answer)

        return handler

    # -- passwords

    def user_add(self, call: AnyCall, body: bytes) -> None:
        request = parse(rpc_pb2.AuthUserAddRequest, body)
        identity = self._access.identity(call)
        if request.options.no_password:
            request.password = ""
            request.hashedPassword = ""
            self._propose(Kind.AUTH_USER_ADD, request, call, identity)
        else:
            self._tasks.start(
                call, self._hash_and_propose, call, Kind.AUTH_USER_ADD, request, identity
            )

    def user_change_password(self, call: AnyCall, body: bytes) -> None:
        request = parse(rpc_pb2.AuthUserChangePasswordRequest, body)
        identity = self._access.identity(call)
        kind = Kind.AUTH_USER_CHANGE_PASSWORD
        if request.password:
            self._tasks.start(call, self._hash_and_propose, call, kind, request, identity)
        else:
            # Store the hash that the client sent. If it is empty too, the user can't log in.
            self._propose(kind, request, call, identity)

    async def _hash_and_propose(
        self, call: AnyCall, kind: Kind, request: Any, identity: Identity
    ) -> None:
        await self._reads.readable()
        # Check the permission before hashing, so that anonymous clients can't keep the hashing
        # threads busy. It is checked again when the entry is applied.
        self._access.permit_admin(call)
        hashed = await self._hasher.run(hash_password, request.password, self._bcrypt_cost)
        request.hashedPassword = base64.b64encode(hashed).decode()
        self._propose(kind, request, call, identity)

    def _propose(self, kind: Kind, request: Any, call: AnyCall, identity: Identity) -> None:
        """Validate an Auth request and propose it to Raft. Invalid requests must not reach the log:
        etcd members could crash on them or apply them (spec/auth.md §4)."""
        try:
            if kind is Kind.AUTH_ROLE_GRANT_PERMISSION:
                checked_permission(request.perm if request.HasField("perm") else None)
            elif kind in (Kind.AUTH_USER_ADD, Kind.AUTH_ROLE_ADD):
                check_name(request.name)
        except errors.RequestError:
            self._access.permit_admin(call)  # a permission error has priority
            raise
        self._proposals.propose(kind, request, call, identity)

    # -- logging in

    def authenticate(self, call: AnyCall, body: bytes) -> None:
        """Start a login. Raises `AuthNotEnabled` if authentication is disabled. The password is
        checked later, in a task that answers the call."""
        request = parse(rpc_pb2.AuthenticateRequest, body)
        if not self._auth_store.is_enabled:
            raise errors.AuthNotEnabled
        self._tasks.start(call, self._authenticate, call, request)

    async def _authenticate(self, call: AnyCall, request: rpc_pb2.AuthenticateRequest) -> bytes:
        """Check a password and issue an auth token. Retry if users or roles change meanwhile."""
        store = self._auth_store
        remote = call.remote
        while True:
            await self._reads.readable()
            async with self._logins.turn(remote.host, id(remote)):
                revision = store.revision
                try:
                    await self._check_password(store.user(request.name), request.password)
                except (errors.AuthFailed, NoPasswordUser) as error:
                    self._access.log_failed_login(call, request, error)
                    raise
            entry = internal_pb2.InternalAuthenticateRequest(
                name=request.name, simple_token=self._random_letters()
            )
            waiter = FutureWaiter()
            self._proposals.propose(Kind.AUTHENTICATE, entry, waiter, NOBODY)
            reply = await waiter.result()
            if store.revision == revision:
                break
        self._access.note_use(remote, request.name)
        signed = await self._hasher.run(store.tokens.sign, request.name, revision)
        if signed is not None:
            # The token is a JWT. Appending an encoded protobuf message merges it into `reply`.
            reply += rpc_pb2.AuthenticateResponse(token=signed).SerializeToString()
        return reply

    async def _check_password(self, user: auth_pb2.User | None, password: str) -> None:
        """Raise `AuthFailed` if the password is wrong. An unknown user (None) causes the same delay
        and the same error, so that a client can't find out which names exist."""
        if not self._auth_store.is_enabled:
            raise errors.AuthNotEnabled
        if user is None:
            if self._decoy_hash is None:
                decoy = self._random_letters()
                self._decoy_hash = await self._hasher.run(hash_password, decoy, self._bcrypt_cost)
            await self._hasher.run(password_matches, password, self._decoy_hash)
            raise errors.AuthFailed
        if user.options.no_password:
            raise NoPasswordUser
        if not await self._hasher.run(password_matches, password, user.password):
            raise errors.AuthFailed

    def _random_letters(self) -> str:
        return "".join(self._choose(string.ascii_letters) for _ in range(TOKEN_LETTERS))
