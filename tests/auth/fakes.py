"""Fakes and an in-memory auth store for the auth tests."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from types import SimpleNamespace
from typing import Any

from kvserver.auth.checker import Checker
from kvserver.auth.identity import Identity
from kvserver.auth.store import AuthStore
from kvserver.auth.tokens import SimpleTokens, Tokens
from kvserver.proto import auth_pb2
from kvserver.rpc.access import Access
from kvserver.transport.remote import Remote


class DictTables:
    def __init__(self) -> None:
        self.tables: dict[str, dict[bytes, bytes]] = defaultdict(dict)

    def put(self, table: str, key: bytes, value: bytes) -> None:
        self.tables[table][key] = value

    def delete(self, table: str, key: bytes) -> None:
        del self.tables[table][key]

    def items(self, table: str) -> list[tuple[bytes, bytes]]:
        return sorted(self.tables[table].items())


class FakeClock:
    """A fake clock that the test advances."""

    def __init__(self) -> None:
        self.seconds = 1000.0

    def __call__(self) -> float:
        return self.seconds


def permission(kind: int, key: bytes, range_end: bytes = b"") -> auth_pb2.Permission:
    return auth_pb2.Permission(permType=kind, key=key, range_end=range_end)


def make_store(tables: DictTables | None = None, tokens: Tokens | None = None) -> AuthStore:
    store = AuthStore(
        DictTables() if tables is None else tables,
        SimpleTokens(300, FakeClock()) if tokens is None else tokens,
        lambda password: b"hashed at apply: " + password.encode(),
    )
    store.restore()
    return store


class AuthSetup:
    """An auth store and checker with Setup A of spec/auth.md §10: user root with role root, user u
    with role r, and auth enabled."""

    def __init__(self, grants: Iterable[auth_pb2.Permission] = ()) -> None:
        self.leases: dict[int, list[bytes]] = {}
        self.store = store = make_store()
        self.checker = Checker(store, lambda lease: sorted(self.leases.get(lease, [])))
        store.add_user("root", b"", False)
        store.grant_role("root", "root")
        store.add_user("u", b"", False)
        store.add_role("r")
        store.grant_role("u", "r")
        for grant in grants or (permission(2, b"a", b"b"), permission(0, b"c", b"d")):
            store.grant_permission("r", grant)
        store.enable()

    def identity(self, name: str) -> Identity:
        return Identity(name, self.store.revision)


MEMBER_LIST = "/etcdserverpb.Cluster/MemberList"


class FakeMember:
    """A fake member whose applied index advances to `committed` on a linearizable read."""

    def __init__(self, applied: int, committed: int) -> None:
        self.applied_index = applied
        self.committed = committed
        self.loop = None
        self.read_count = 0

    async def readable(self) -> None:
        self.read_count += 1
        self.applied_index = self.committed


class FakeCall:
    def __init__(self, metadata: dict[str, str], remote: Remote, path: str) -> None:
        self.metadata = metadata
        self.remote = remote
        self.method = SimpleNamespace(path=path, is_task=False)
        self.on_cancel = None
        self.answers: list[Any] = []

    def reply(self, body: bytes) -> None:
        self.answers.append(body)

    def fail(self, code: int, message: str) -> None:
        self.answers.append(message)

    def fail_with(self, error: BaseException) -> None:
        self.answers.append(str(error))


def call_of(common_name: str | None = None, path: str = MEMBER_LIST, **metadata: str) -> Any:
    fields = {name.replace("_", "-"): value for name, value in metadata.items()}
    return FakeCall(fields, Remote("127.0.0.1:1", True, common_name), path)


def make_access(
    client_cert_auth: bool = True, member: Any = None, setup: AuthSetup | None = None
) -> Access:
    found = setup or AuthSetup()
    member = member or FakeMember(9, 9)
    return Access(found.checker, member, member, client_cert_auth, None)
