"""Authenticates and authorizes calls on the member that receives them (spec/auth.md §3, §6).

The call's auth token identifies the user. If there is no token, the client certificate does.
Permissions are checked at three points:

- Before the handler, `admit` checks rules that depend only on the user, such as "needs role root".
- The handler calls a `permit` method for rules that depend on the request (spec/kv.md §4).
- When permissions or passwords change, open streams are checked again (`end_when_revoked`).
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

from kvserver import errors
from kvserver.auth.checker import Checker
from kvserver.auth.identity import NOBODY, PROBE_PASSWORD, Identity
from kvserver.auth.method_access import METHOD_ACCESS, MethodAccess
from kvserver.auth.store import AuthStore
from kvserver.auth.tokens import TokenAhead
from kvserver.member.applying.apply_loop import ApplyLoop
from kvserver.member.reads import ReadIndexQueue
from kvserver.member.security_log import DENIALS, log_denied_request, log_failed_login
from kvserver.observability.logs import NULL_LOGGER, Logger
from kvserver.proto import rpc_pb2
from kvserver.rpc.call_tasks import CallTasks
from kvserver.rpc.local_call import AnyCall, AnyStream
from kvserver.transport import Method
from kvserver.transport.remote import Remote

BEARER: Final = "Bearer "
ANONYMOUS_REQUEST_BYTES_MAX: Final = 64 * 1024
"""The maximum size of a request from an anonymous caller while authentication is enabled."""
CHECKED_BY_HANDLER: Final = frozenset(
    {MethodAccess.REQUEST, MethodAccess.APPLY, MethodAccess.INNER}
)
"""The permission requirements of RPC methods that `Access.admit` doesn't check. They are checked
later, when the request is handled or applied."""
GATEWAY_REFUSAL: Final = (
    "CommonName of client sending a request against gateway will be ignored and not used as "
    "expected"
)
"""The error message for a JSON gateway request whose client certificate contains a user name
(spec/auth.md §6)."""
WATCH_REVOKED: Final = "keydeck: permissions have changed; open the stream again"

Restrict = Callable[[Callable[[bytes, bytes], bool]], bool]
"""A function that limits a stream to the key ranges that its user may read. Its argument is
`may_read(key, range_end)`. It returns False if the stream must end."""


class _RestrictedStream(NamedTuple):
    """An open stream, with its user and that user's password hash when the stream was opened."""

    stream: AnyStream
    username: str
    password_hash: bytes
    restrict: Restrict


class Access:
    """Identifies callers and checks their permissions. Used only on the event loop."""

    def __init__(
        self,
        checker: Checker,
        reads: ReadIndexQueue,
        apply_loop: ApplyLoop,
        client_cert_auth: bool,
        log: Logger | None,
    ) -> None:
        self.store: AuthStore = checker.store
        self.checker = checker
        self._reads = reads
        self._apply_loop = apply_loop
        self._client_cert_auth = client_cert_auth
        self._log = log or NULL_LOGGER
        self._tasks = CallTasks()
        self._restricted_streams: dict[asyncio.Task[Any], _RestrictedStream] = {}
        self._active_users: set[str] = set()
        self.store.listeners.append(self._end_revoked_streams)

    # -- identity

    def identity(self, call: AnyCall | AnyStream) -> Identity:
        """Identify the user who makes `call`. An invalid auth token raises `InvalidAuthToken`, even
        if the client also has a valid certificate."""
        if not self.store.is_enabled:
            return NOBODY
        metadata = call.metadata
        token = metadata.get("token")
        if token is None:
            token = metadata.get("authorization")
        if token is not None:
            identity = self._resolve(str(token).removeprefix(BEARER), call.remote)
            self.note_use(call.remote, identity.username)
            return identity
        # `grpcgateway-accept` marks a JSON gateway call whose certificate must be ignored.
        if self._client_cert_auth and "grpcgateway-accept" not in metadata:
            name = call.remote.common_name
            if name:
                self.note_use(call.remote, name)
                return Identity(name, self.store.revision)
        return NOBODY

    def note_use(self, remote: Remote, username: str) -> None:
        """Remember that a client has proved to be this user."""
        remote.has_user = True
        remote.user = username
        self._active_users.add(username)

    def take_active_users(self) -> set[str]:
        """Return the users that have made a request since the last call, or have an open watch."""
        users = self._active_users
        self._active_users = set()
        for stream in self._restricted_streams.values():
            users.add(stream.username)
        return users

    def is_valid_token(self, token: str) -> bool:
        """Whether authentication is enabled and `token` is valid. The token isn't renewed."""
        store = self.store
        return store.is_enabled and bool(
            store.tokens.user_of(token.removeprefix(BEARER), store.revision)
        )

    def _resolve(self, token: str, remote: Remote) -> Identity:
        store = self.store
        try:
            identity = store.tokens.resolve(token, store.revision, self._apply_loop.applied_index)
            if store.predates_password(identity):
                raise errors.InvalidAuthToken
            return identity
        except TokenAhead:
            raise
        except errors.InvalidAuthToken:
            digest = hashlib.sha256(token.encode("utf-8", "surrogateescape")).hexdigest()
            self._log.warn(
                "invalid auth token", token_fingerprint=digest[:16], remote=remote.address
            )
            raise

    # -- the security log

    def log_denial(
        self, call: AnyCall | AnyStream, error: errors.RequestError, request: Any = None
    ) -> None:
        """Log the `error` of a permission check, if it denies the call."""
        if isinstance(error, DENIALS):
            user = self.identity(call).username
            method = "" if call.method is None else call.method.path
            log_denied_request(self._log, user, call.remote, error, method, request)

    def log_failed_login(
        self, call: AnyCall, request: rpc_pb2.AuthenticateRequest, error: errors.RequestError
    ) -> None:
        """Log a rejected password, unless an administrator's tool has sent it as a probe."""
        if request.password == PROBE_PASSWORD:
            with suppress(errors.InvalidAuthToken):
                if self.store.is_admin(self.identity(call).username):
                    return
        is_known = self.store.has_user(request.name)
        log_failed_login(self._log, request.name, call.remote, error, is_known=is_known)

    # -- the rules of methods

    def require_rules(self, methods: Iterable[Method]) -> None:
        """Raise `FatalError` if an RPC method has no access rule in `METHOD_ACCESS`."""
        missing = [method.path for method in methods if method.path not in METHOD_ACCESS]
        if missing:
            raise errors.FatalError(f"methods without an auth rule: {', '.join(missing)}")

    def admit(self, call: AnyCall | AnyStream) -> None:
        """Raise `RequestError` if the RPC method requires a login or role that the caller lacks. An
        in-process call without a method is checked by its handler instead."""
        method = call.method
        if method is None:
            return
        rule = METHOD_ACCESS.get(method.path)
        if rule in CHECKED_BY_HANDLER:  # the most frequent case
            return
        if rule is MethodAccess.USER:
            self._permit_user(call)
        elif rule is MethodAccess.ADMIN:
            self.permit_admin(call)
        elif rule is None:
            raise errors.PermissionDenied

    def run(self, handler: Callable[[AnyCall, bytes], Any], call: AnyCall, body: bytes) -> Any:
        """Run a unary RPC handler while authentication is enabled.

        The call's auth token may be so new that this member doesn't know it yet. In that case, wait
        until the token is known and run the handler again. That is safe because handlers check the
        user before they change anything."""
        try:
            return self._run_now(handler, call, body)
        except TokenAhead:
            if call.method is not None and call.method.is_task:  # the task awaits the result
                return self._run_after_catch_up(handler, call, body)
            self._tasks.start(call, self._run_after_catch_up, handler, call, body)
            return None

    def _run_now(self, handler: Callable[[AnyCall, bytes], Any], call: AnyCall, body: bytes) -> Any:
        self.admit(call)
        if len(body) > ANONYMOUS_REQUEST_BYTES_MAX:
            self._permit_user(call)
        return handler(call, body)

    async def _run_after_catch_up(
        self, handler: Callable[[AnyCall, bytes], Any], call: AnyCall, body: bytes
    ) -> Any:
        """Wait until this member has applied all committed entries, then run the handler."""
        try:
            await self._reads.readable()
        except errors.Timeout:
            # This member didn't catch up in time, so reject the unknown token. Do that only after a
            # timeout, because `InvalidAuthToken` makes clients retry.
            raise errors.InvalidAuthToken from None
        call.on_cancel = None
        reply = self._run_now(handler, call, body)
        if asyncio.iscoroutine(reply):
            reply = await reply
        return reply

    async def wait_for_token(self, call: AnyCall | AnyStream) -> None:
        """Wait until this member has applied the Raft entry that created the auth token."""
        if not self.store.is_enabled:
            return
        try:
            self.identity(call)
        except TokenAhead:
            with suppress(errors.RequestError):  # an unknown token is rejected when it is used
                await self._reads.readable()
        except errors.InvalidAuthToken:
            return

    async def admit_size(self, call: AnyCall | AnyStream, size: int) -> None:
        """Raise `UserEmpty` if an anonymous caller sends a large message while authentication is
        enabled. Call this before the message is parsed."""
        if size > ANONYMOUS_REQUEST_BYTES_MAX and self.store.is_enabled:
            await self.wait_for_token(call)
            self._permit_user(call)

    # -- open streams (spec/watch.md A3)

    def end_when_revoked(self, stream: AnyStream, restrict: Restrict) -> None:
        """End `stream` when its user gets a new password, or loses a permission that it needs.

        `restrict` is called whenever permissions change. If it returns False, the stream fails and
        the task that called this method is cancelled. Raises `InvalidAuthToken` if the stream's
        token is invalid now."""
        username = self.identity(stream).username
        task = asyncio.current_task()
        assert task is not None
        if task not in self._restricted_streams:
            task.add_done_callback(self._restricted_streams.pop)
        password_hash = self._password_hash(username)
        self._restricted_streams[task] = _RestrictedStream(
            stream, username, password_hash, restrict
        )

    def _password_hash(self, username: str) -> bytes:
        user = self.store.user(username)
        return b"" if user is None else user.password

    def _end_revoked_streams(self) -> None:
        """End the streams whose user has a new password, or has lost a required permission. The
        status UNAVAILABLE makes clients authenticate and create their watches again, so the
        permitted watches continue."""
        for task, (stream, username, password_hash, restrict) in self._restricted_streams.items():
            has_new_password = self._password_hash(username) != password_hash
            if has_new_password or not restrict(partial(self.checker.may_read, username)):
                stream.fail(errors.Code.UNAVAILABLE, WATCH_REVOKED)
                task.cancel()

    # -- checks for handlers

    def permit(self, call: AnyCall | AnyStream, request: Any) -> None:
        """Raise `RequestError` unless the caller may make `request`."""
        if self.store.is_enabled:
            try:
                self.checker.permit(self.identity(call), request)
            except errors.RequestError as error:
                self.log_denial(call, error, request)
                raise

    def _permit_user(self, call: AnyCall | AnyStream) -> None:
        try:
            self.checker.permit_user(self.identity(call))
        except errors.RequestError as error:
            self.log_denial(call, error)
            raise

    def permit_admin(self, call: AnyCall | AnyStream) -> None:
        """Raise `RequestError` if authentication is enabled and the caller lacks the root role."""
        try:
            self.checker.permit_admin(self.identity(call))
        except errors.RequestError as error:
            self.log_denial(call, error)
            raise

    def permit_watch(self, call: AnyCall | AnyStream, key: bytes, range_end: bytes) -> None:
        """Raise `RequestError` unless the caller may watch this range (spec/watch.md A1). The Watch
        service logs a denial."""
        request = rpc_pb2.WatchCreateRequest(key=key, range_end=range_end)
        self.checker.permit(self.identity(call), request)

    def permit_lease_keys(
        self, call: AnyCall | AnyStream, access: str, keys: Sequence[bytes]
    ) -> None:
        """Raise `RequestError` unless the caller may access all `keys` of a lease. `access` is
        "read" or "write". `keys` must be sorted. The Lease service logs a denial."""
        if self.store.is_enabled:
            self.checker.permit_keys(self.identity(call), access == "write", keys)

    def gateway_refusal(self, common_name: str | None) -> str | None:
        """Return the reason to reject a JSON gateway request whose client certificate has this
        common name, or None if the request is allowed."""
        names_user = self._client_cert_auth and self.store.is_enabled and bool(common_name)
        return GATEWAY_REFUSAL if names_user else None
