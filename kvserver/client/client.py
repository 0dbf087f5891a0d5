"""The two public clients: `AsyncClient` for asyncio, and the blocking `Client`.

Each request is implemented once, as a coroutine of `AsyncClient`. `Client` runs that coroutine in
the calling thread, without an event loop."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Coroutine, Generator, Iterable
from contextlib import closing
from copy import copy
from functools import wraps
from inspect import get_annotations, signature
from typing import Any, Concatenate, ParamSpec, Self, TypeVar, Unpack

from kvserver.client.admin_calls import AuthCalls, ClusterCalls
from kvserver.client.concurrency import (
    AsyncElection,
    AsyncLease,
    AsyncLock,
    Election,
    Leaders,
    Lease,
    Lock,
    oldest_key,
)
from kvserver.client.config import DEFAULT_ENDPOINT, ClientConfig, Endpoint, Options
from kvserver.client.key_calls import KeyCalls, Pages
from kvserver.client.key_ranges import Text
from kvserver.client.sessions import Keeper
from kvserver.client.transport import Transport
from kvserver.client.waiting import run
from kvserver.client.watch import AsyncWatch, Watch, watch_request
from kvserver.proto.kv_pb2 import KeyValue

P = ParamSpec("P")
T = TypeVar("T")


class AsyncClient(KeyCalls, ClusterCalls, AuthCalls):
    """A client of a Keydeck or etcd cluster for asyncio, with the arguments and methods of
    `Client`. Tasks may share it."""

    def __init__(
        self,
        endpoints: str | Iterable[str] | ClientConfig = DEFAULT_ENDPOINT,
        **options: Unpack[Options],
    ) -> None:
        super().__init__(Transport(ClientConfig.of(endpoints, **options)))

    async def close(self) -> None:
        """Close the connections; see `Client.close`."""
        keeper = self.transport.shared(Keeper)
        try:
            await keeper.finish_revocations(self._seconds)
        finally:
            await self.transport.close()
            keeper.end_all()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def watch(
        self,
        key: Text,
        end: Text = b"",
        *,
        prefix: bool = False,
        start_revision: int = 0,
        prev_kv: bool = False,
    ) -> AsyncWatch:
        """Watch keys; see `Client.watch`. By default, events begin with the `async with` block."""
        return AsyncWatch(self, watch_request(key, end, prefix, start_revision, prev_kv))

    def lease(self, ttl_seconds: int = 10) -> AsyncLease:
        """Return a lease that isn't granted yet; see `Client.lease`."""
        return AsyncLease(self, ttl_seconds, self._seconds)

    def lock(
        self, name: Text, *, ttl_seconds: int = 10, timeout_seconds: float | None = None
    ) -> AsyncLock:
        """Return a lock that isn't held yet; see `Client.lock`."""
        return AsyncLock(self, name, b"", ttl_seconds, timeout_seconds)

    def election(
        self,
        name: Text,
        value: Text,
        *,
        ttl_seconds: int = 10,
        timeout_seconds: float | None = None,
    ) -> AsyncElection:
        """Return an election that this client hasn't entered yet; see `Client.election`."""
        return AsyncElection(self, name, value, ttl_seconds, timeout_seconds)

    async def leader(self, name: Text) -> KeyValue | None:
        """Return the key and the value of an election's leader; None if there is no candidate."""
        response = await oldest_key(self, name)
        return response.kvs[0] if response.kvs else None

    async def observe(self, name: Text) -> AsyncGenerator[KeyValue | None, None]:
        """Yield the result of `leader` now, and whenever it changes; see `Client.observe`."""
        with closing(Leaders(self, name)) as leaders:
            while await leaders.advance():
                yield leaders.current


def _blocking(
    method: Callable[Concatenate[AsyncClient, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Client, P], T]:
    """Turn a method of `AsyncClient` into a blocking method with the same documentation."""

    @wraps(method)
    def call(self: Client, /, *arguments: P.args, **options: P.kwargs) -> T:
        return run(method(self._async, *arguments, **options))

    # Remove `__wrapped__`. From Python 3.13 on, `unittest.mock` follows that attribute, and would
    # mock this blocking method as a coroutine function.
    del vars(call)["__wrapped__"]
    vars(call)["__signature__"] = signature(method, eval_str=True)
    call.__annotations__ = get_annotations(method, eval_str=True)
    return call


class Client:
    """A client of a Keydeck or etcd cluster. It connects at the first call; threads may share it.

    `endpoints` are the members' client addresses, such as `10.0.0.1:2379` or `https://db:2379`, in
    a list or separated by commas. See `Options` for credentials and the timeout. Raises ValueError
    for an invalid address or certificate, and OSError for a file that can't be read.

    Keys and values are `bytes`; a `str` is encoded as UTF-8. Methods return etcd's response
    messages and raise `CallFailed`. Reads fail over to other members; a write is sent at most once.
    """

    def __init__(
        self,
        endpoints: str | Iterable[str] | ClientConfig = DEFAULT_ENDPOINT,
        **options: Unpack[Options],
    ) -> None:
        self._async = AsyncClient(endpoints, **options)
        self.transport = self._async.transport

    @property
    def config(self) -> ClientConfig:
        """:meta private:"""
        return self.transport.config

    def close(self) -> None:
        """Close the connections. Watches end, and leases are no longer renewed. A lease or lock
        that is still held stays until it expires.

        If the release of a lease or lock is still being retried, `close` first waits until the
        release succeeds or times out."""
        run(self._async.close())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def with_options(
        self,
        *,
        timeout_seconds: float | None = None,
        endpoint: str | Endpoint | None = None,
        account: str = "",
    ) -> Self:
        """Return a client with different options that shares this client's connections. Closing
        either client closes both.

        With `endpoint`, requests go to that member only, but watches still use any member. Raises
        ValueError for an invalid `endpoint`.

        `account` names the person for whom the client writes. If the user has the role root, or
        authentication is disabled, `kvctl blame` shows it as in `root (for alice)`."""
        changed = copy(self)
        changed._async = self._async.with_options(
            timeout_seconds=timeout_seconds, endpoint=endpoint, account=account
        )
        return changed

    def watch(
        self,
        key: Text,
        end: Text = b"",
        *,
        prefix: bool = False,
        start_revision: int = 0,
        prev_kv: bool = False,
    ) -> Watch:
        """Watch a key, or the keys in `[key, end)`. With `prefix`, watch the keys that begin with
        `key`.

        Events begin at `start_revision`, by default now. With `prev_kv`, they include the replaced
        value."""
        request = watch_request(key, end, prefix, start_revision, prev_kv)
        return Watch(self._async, request).__enter__()

    def iterate(
        self,
        prefix: Text = b"",
        *,
        end: Text = b"",
        revision: int = 0,
        page_keys: int = 2000,
        keys_only: bool = False,
    ) -> Generator[KeyValue, None, None]:
        pages = Pages(self._async, prefix, end, revision, page_keys, keys_only)
        while page := run(pages.next()):
            yield from page

    iterate.__doc__ = AsyncClient.iterate.__doc__

    def lease(self, ttl_seconds: int = 10) -> Lease:
        """Return a lease that isn't granted yet. Use `with` or `acquire` to grant it and keep it
        alive.

        Its keys are deleted when it is released, or `ttl_seconds` after this process has died."""
        return Lease(self._async, ttl_seconds, self._async._seconds)

    def lock(
        self, name: Text, *, ttl_seconds: int = 10, timeout_seconds: float | None = None
    ) -> Lock:
        """Return a lock that isn't held yet. Take it with `with` or `acquire`.

        If this process dies, the lock is released after `ttl_seconds`. Without `timeout_seconds`,
        the wait has no limit, even while the cluster is unavailable. With 0, the lock is tried
        once."""
        return Lock(self._async, name, b"", ttl_seconds, timeout_seconds)

    def election(
        self,
        name: Text,
        value: Text,
        *,
        ttl_seconds: int = 10,
        timeout_seconds: float | None = None,
    ) -> Election:
        """Return an election that this client hasn't entered yet. Use it like a `lock`: the holder
        is the leader, and publishes `value`."""
        return Election(self._async, name, value, ttl_seconds, timeout_seconds)

    def observe(self, name: Text) -> Generator[KeyValue | None, None, None]:
        """Yield the result of `leader` now, and whenever the leader or its value changes.

        After the first result, the iteration waits while the cluster is unavailable, instead of
        raising an error. It ends when the client is closed."""
        with closing(Leaders(self._async, name)) as leaders:
            while run(leaders.advance()):
                yield leaders.current

    leader = _blocking(AsyncClient.leader)

    # Keys and transactions
    get = _blocking(AsyncClient.get)
    range = _blocking(AsyncClient.range)
    revision = _blocking(AsyncClient.revision)
    put = _blocking(AsyncClient.put)
    delete = _blocking(AsyncClient.delete)
    txn = _blocking(AsyncClient.txn)
    compact = _blocking(AsyncClient.compact)

    # Leases
    grant_lease = _blocking(AsyncClient.grant_lease)
    renew_lease = _blocking(AsyncClient.renew_lease)
    revoke_lease = _blocking(AsyncClient.revoke_lease)
    get_lease = _blocking(AsyncClient.get_lease)
    list_leases = _blocking(AsyncClient.list_leases)

    # Members and maintenance
    list_members = _blocking(AsyncClient.list_members)
    add_member = _blocking(AsyncClient.add_member)
    promote_member = _blocking(AsyncClient.promote_member)
    update_member = _blocking(AsyncClient.update_member)
    remove_member = _blocking(AsyncClient.remove_member)
    move_leader = _blocking(AsyncClient.move_leader)
    status = _blocking(AsyncClient.status)
    hash_kv = _blocking(AsyncClient.hash_kv)
    defragment = _blocking(AsyncClient.defragment)
    list_alarms = _blocking(AsyncClient.list_alarms)
    disarm_alarm = _blocking(AsyncClient.disarm_alarm)
    downgrade = _blocking(AsyncClient.downgrade)
    snapshot = _blocking(AsyncClient.snapshot)

    # Users and roles
    auth_status = _blocking(AsyncClient.auth_status)
    enable_auth = _blocking(AsyncClient.enable_auth)
    disable_auth = _blocking(AsyncClient.disable_auth)
    list_users = _blocking(AsyncClient.list_users)
    get_user = _blocking(AsyncClient.get_user)
    add_user = _blocking(AsyncClient.add_user)
    delete_user = _blocking(AsyncClient.delete_user)
    change_password = _blocking(AsyncClient.change_password)
    grant_role = _blocking(AsyncClient.grant_role)
    revoke_role = _blocking(AsyncClient.revoke_role)
    list_roles = _blocking(AsyncClient.list_roles)
    get_role = _blocking(AsyncClient.get_role)
    add_role = _blocking(AsyncClient.add_role)
    delete_role = _blocking(AsyncClient.delete_role)
    grant_permission = _blocking(AsyncClient.grant_permission)
    revoke_permission = _blocking(AsyncClient.revoke_permission)

    # Other requests
    read = _blocking(AsyncClient.read)
    write = _blocking(AsyncClient.write)
