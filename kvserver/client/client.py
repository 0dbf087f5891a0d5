"""`AsyncClient`, and `Client`, which runs the same coroutines in the calling thread."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Coroutine, Generator, Iterable
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from copy import copy
from functools import wraps
from typing import Any, Concatenate, ParamSpec, Self, TypeVar, Unpack

from kvserver.client.admin_calls import AuthCalls, ClusterCalls
from kvserver.client.concurrency import ConcurrencyCalls
from kvserver.client.config import DEFAULT_ENDPOINT, ClientConfig, Endpoint, Options
from kvserver.client.key_ranges import Text
from kvserver.client.transport import Transport
from kvserver.client.waiting import run, run_context, run_generator
from kvserver.client.watch import Watch

P = ParamSpec("P")
T = TypeVar("T")


class AsyncClient(ConcurrencyCalls, ClusterCalls, AuthCalls):
    """A client of a Keydeck or etcd cluster for asyncio, with the arguments and methods of
    `Client`. Tasks may share it."""

    def __init__(
        self,
        endpoints: str | Iterable[str] | ClientConfig = DEFAULT_ENDPOINT,
        **options: Unpack[Options],
    ) -> None:
        super().__init__(Transport(ClientConfig.of(endpoints, **options)))

    async def close(self) -> None:
        """Close the connections. Watches end, and leases are no longer renewed."""
        self.transport.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


def _call(
    method: Callable[Concatenate[AsyncClient, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Client, P], T]:
    return _blocking(method, run)


def _generator(
    method: Callable[Concatenate[AsyncClient, P], AsyncGenerator[T, None]],
) -> Callable[Concatenate[Client, P], Generator[T, None, None]]:
    return _blocking(method, run_generator)


def _context(
    method: Callable[Concatenate[AsyncClient, P], AbstractAsyncContextManager[T]],
) -> Callable[Concatenate[Client, P], AbstractContextManager[T]]:
    return _blocking(method, run_context)


def _blocking(method: Any, adapt: Callable[[Any], Any]) -> Any:
    """Make a method of `Client` from one of `AsyncClient`, with its documentation."""

    @wraps(method)
    def call(self: Client, *arguments: Any, **options: Any) -> Any:
        return adapt(method(self._async, *arguments, **options))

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
        self.config = self.transport.config

    def close(self) -> None:
        """Close the connections. Watches end, and leases are no longer renewed."""
        self.transport.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def with_options(
        self,
        *,
        timeout_seconds: float | None = None,
        endpoint: str | Endpoint | None = None,
        is_series: bool = False,
    ) -> Self:
        """Return a client that shares this one's connections and has other options; see
        `AsyncClient.with_options`."""
        changed = copy(self)
        changed._async = self._async.with_options(
            timeout_seconds=timeout_seconds, endpoint=endpoint, is_series=is_series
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
        """Watch a key, the keys in `[key, end)` or those with the `prefix` `key`.

        Events begin at `start_revision`, by default now. With `prev_kv`, they include the replaced
        value."""
        return self._async.watch(
            key, end, prefix=prefix, start_revision=start_revision, prev_kv=prev_kv
        ).__enter__()

    # Keys and transactions
    get = _call(AsyncClient.get)
    range = _call(AsyncClient.range)
    iterate = _generator(AsyncClient.iterate)
    revision = _call(AsyncClient.revision)
    put = _call(AsyncClient.put)
    delete = _call(AsyncClient.delete)
    txn = _call(AsyncClient.txn)
    compact = _call(AsyncClient.compact)

    # Leases
    lease = _context(AsyncClient.lease)
    grant_lease = _call(AsyncClient.grant_lease)
    renew_lease = _call(AsyncClient.renew_lease)
    revoke_lease = _call(AsyncClient.revoke_lease)
    get_lease = _call(AsyncClient.get_lease)
    list_leases = _call(AsyncClient.list_leases)

    # Locks and elections
    lock = _context(AsyncClient.lock)
    election = _context(AsyncClient.election)
    observe = _generator(AsyncClient.observe)
    proclaim = _call(AsyncClient.proclaim)
    leader = _call(AsyncClient.leader)

    # Members and maintenance
    list_members = _call(AsyncClient.list_members)
    add_member = _call(AsyncClient.add_member)
    promote_member = _call(AsyncClient.promote_member)
    update_member = _call(AsyncClient.update_member)
    remove_member = _call(AsyncClient.remove_member)
    move_leader = _call(AsyncClient.move_leader)
    status = _call(AsyncClient.status)
    hash_kv = _call(AsyncClient.hash_kv)
    defragment = _call(AsyncClient.defragment)
    list_alarms = _call(AsyncClient.list_alarms)
    disarm_alarm = _call(AsyncClient.disarm_alarm)
    downgrade = _call(AsyncClient.downgrade)
    snapshot = _call(AsyncClient.snapshot)

    # Users and roles
    auth_status = _call(AsyncClient.auth_status)
    enable_auth = _call(AsyncClient.enable_auth)
    disable_auth = _call(AsyncClient.disable_auth)
    list_users = _call(AsyncClient.list_users)
    get_user = _call(AsyncClient.get_user)
    add_user = _call(AsyncClient.add_user)
    delete_user = _call(AsyncClient.delete_user)
    change_password = _call(AsyncClient.change_password)
    grant_role = _call(AsyncClient.grant_role)
    revoke_role = _call(AsyncClient.revoke_role)
    list_roles = _call(AsyncClient.list_roles)
    get_role = _call(AsyncClient.get_role)
    add_role = _call(AsyncClient.add_role)
    delete_role = _call(AsyncClient.delete_role)
    grant_permission = _call(AsyncClient.grant_permission)
    revoke_permission = _call(AsyncClient.revoke_permission)

    # Other requests
    read = _call(AsyncClient.read)
    write = _call(AsyncClient.write)
