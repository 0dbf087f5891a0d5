"""Compares the console's permission decisions with those of real servers, for thousands of random
users, roles, ranges and operations (spec/auth.md §3, §4)."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass

import pytest

from console import encryption as secrets
from console.cluster_api import Reader, auth
from console.cluster_api.client_pool import clients
from console.domain.users.required_permissions import (
    Requirement,
    checks_whole_watch,
    evaluate,
    requirements_of,
)
from console.models import Cluster
from kvserver.client import CallFailed, Client, ClientConfig
from kvserver.client.key_ranges import KeyRange, one_key
from kvserver.errors import Code
from kvserver.proto import auth_pb2, rpc_pb2
from tests.console.support.store import CALL_SECONDS_MAX
from tests.support.members.clusters import running_cluster
from tests.support.members.servers import ServerProcess, kinds

pytestmark = pytest.mark.integration

CHECKS = 3000
USERS, ROLES, LEASES = 10, 12, 6
BYTES = [b"a", b"b", b"/", b"\x00", b"\xff"]
VERBS = ("read", "put", "delete", "watch", "attach")


@pytest.fixture(scope="module", params=kinds("3.4"))
def guarded(request, tmp_path_factory) -> Iterator[ServerProcess]:
    """A member for the comparison. etcd 3.4 differs: it checks only the first key of an open-ended
    watch."""
    directory = tmp_path_factory.mktemp("oracle")
    with running_cluster(request.param, directory, flags=["--bcrypt-cost=4"]) as [server]:
        yield server
        clients.close()


@pytest.fixture
def reader(guarded: ServerProcess, tmp_path, settings) -> Iterator[Reader]:
    """The console's reader for the cluster, signed in as root."""
    settings.ENCRYPTION_KEY_FILE = tmp_path / "key"
    secrets._fernet.cache_clear()
    yield Reader(
        Cluster(
            pk=-1,
            endpoints=guarded.client_url,
            etcd_user="root",
            etcd_password_encrypted=secrets.encrypt("root's"),
        )
    )
    secrets._fernet.cache_clear()


@dataclass(slots=True)
class RandomData:
    """Random range bounds for requests, and leases with their keys."""

    rng: random.Random
    bounds: list[bytes]
    leases: dict[int, list[bytes]]
    watches_whole: bool

    def key(self) -> bytes:
        return random_key(self.rng, self.bounds)

    def wire(self) -> tuple[bytes, bytes]:
        return random_wire(self.rng, self.bounds)


def random_key(rng: random.Random, bounds: list[bytes]) -> bytes:
    """Any short key, mostly one near where a grant begins or ends."""
    if bounds and rng.random() < 0.7:
        near = rng.choice(bounds)
        return rng.choice([near, near + rng.choice(BYTES), near[:-1] or near])
    return b"".join(rng.choices(BYTES, k=rng.randint(1, 3)))


def random_wire(rng: random.Random, bounds: list[bytes]) -> tuple[bytes, bytes]:
    key = random_key(rng, bounds)
    if rng.random() < 0.4:
        return key, b""
    if rng.random() < 0.15:
        return key, b"\x00"
    later = [bound for bound in bounds if bound > key and bound != b"\x00"]
    return key, min(later) if later and rng.random() < 0.5 else key + rng.choice([b"b", b"\xff"])


def populate(root: Client, rng: random.Random) -> RandomData:
    """Create random users and roles, then enable authentication."""

    def do(pick, request):
        return root.write(pick, request, 10)

    bounds: list[bytes] = []
    for number in range(ROLES):
        do(lambda s: s.auth.RoleAdd, rpc_pb2.AuthRoleAddRequest(name=f"r{number}"))
        for _ in range(rng.randint(1, 5)):
            key, end = random_wire(rng, bounds)
            bounds += [key, *([end] if end not in (b"", b"\x00") else [])]
            perm = auth_pb2.Permission(permType=rng.randrange(3), key=key, range_end=end)
            request = rpc_pb2.AuthRoleGrantPermissionRequest(name=f"r{number}", perm=perm)
            do(lambda s: s.auth.RoleGrantPermission, request)
    for number in range(USERS):
        name = f"u{number}"
        do(lambda s: s.auth.UserAdd, rpc_pb2.AuthUserAddRequest(name=name, password="pw"))
        for role in rng.sample(range(ROLES), rng.randint(0, 5)):
            request = rpc_pb2.AuthUserGrantRoleRequest(user=name, role=f"r{role}")
            do(lambda s: s.auth.UserGrantRole, request)
    leases = {}
    for number in range(1, LEASES + 1):
        do(lambda s: s.lease.LeaseGrant, rpc_pb2.LeaseGrantRequest(ID=number, TTL=3000))
        leases[number] = sorted({random_key(rng, bounds) for _ in range(number // 3)})
        for key in leases[number]:
            do(lambda s: s.kv.Put, rpc_pb2.PutRequest(key=key, lease=number))
    do(lambda s: s.auth.UserAdd, rpc_pb2.AuthUserAddRequest(name="root", password="root's"))
    do(lambda s: s.auth.RoleAdd, rpc_pb2.AuthRoleAddRequest(name="root"))
    for name in ("root", "u0"):
        request = rpc_pb2.AuthUserGrantRoleRequest(user=name, role="root")
        do(lambda s: s.auth.UserGrantRole, request)
    version = root.read(
        lambda s: s.maintenance.Status, rpc_pb2.StatusRequest(), CALL_SECONDS_MAX
    ).version
    do(lambda s: s.auth.AuthEnable, rpc_pb2.AuthEnableRequest())
    return RandomData(rng, bounds, leases, checks_whole_watch(version))


def is_allowed(call) -> bool:
    """The server's decision; any result except success and permission denied is an error in this
    test."""
    try:
        call()
    except CallFailed as error:
        assert error.code is Code.PERMISSION_DENIED, error
        return False
    return True


def watch(client: Client, key: bytes, end: bytes) -> bool:
    endpoint = client.config.endpoints[0]
    create = rpc_pb2.WatchCreateRequest(key=key, range_end=end)
    requests = iter([rpc_pb2.WatchRequest(create_request=create)])
    stream = client.transport.stream(endpoint, lambda s: s.watch.Watch, requests, 10)
    first = next(stream)
    stream.cancel()
    assert first.created
    assert not first.canceled or "permission denied" in first.cancel_reason
    return not first.canceled


class RandomRequest:
    """Sends a random request, and returns its required permissions and whether the server allowed
    it."""

    def __init__(self, test_data: RandomData, client: Client) -> None:
        self.test_data = test_data
        self.client = client
        self.rng = test_data.rng

    def ask(self, verb: str) -> tuple[list[Requirement], bool]:
        return getattr(self, verb)()

    def read(self) -> tuple[list[Requirement], bool]:
        key, end = self.test_data.wire()
        request = rpc_pb2.RangeRequest(key=key, range_end=end, limit=1)
        allowed = is_allowed(lambda: self.client.read(lambda s: s.kv.Range, request, 10))
        return requirements_of("read", KeyRange.of(key, end)), allowed

    def put(self, lease: int = 0) -> tuple[list[Requirement], bool]:
        key, sees = self.test_data.key(), self.rng.random() < 0.3
        request = rpc_pb2.PutRequest(key=key, prev_kv=sees, lease=lease)
        allowed = is_allowed(lambda: self.client.write(lambda s: s.kv.Put, request, 10))
        attached = self.test_data.leases.get(lease, [])
        verb = "attach" if lease else "put"
        wanted = requirements_of(verb, one_key(key), sees_previous=sees, lease_keys=attached)
        if allowed:
            self._moved(key, lease)
        return wanted, allowed

    def attach(self) -> tuple[list[Requirement], bool]:
        return self.put(self.rng.choice(sorted(self.test_data.leases)))

    def _moved(self, key: bytes, lease: int = 0) -> None:
        """Record that a key is now attached to `lease` only, or to none."""
        for number, attached in self.test_data.leases.items():
            if key in attached and number != lease:
                attached.remove(key)
            if key not in attached and number == lease:
                attached.append(key)

    def delete(self) -> tuple[list[Requirement], bool]:
        (key, end), sees = self.test_data.wire(), self.rng.random() < 0.3
        request = rpc_pb2.DeleteRangeRequest(key=key, range_end=end, prev_kv=sees)
        allowed = is_allowed(lambda: self.client.write(lambda s: s.kv.DeleteRange, request, 10))
        span = KeyRange.of(key, end)
        if allowed:
            self._deleted(span)
        return requirements_of("delete", span, sees_previous=sees), allowed

    def _deleted(self, span: KeyRange) -> None:
        for attached in self.test_data.leases.values():
            attached[:] = [key for key in attached if key not in span]

    def watch(self) -> tuple[list[Requirement], bool]:
        key, end = self.test_data.wire()
        span, checks_range = KeyRange.of(key, end), self.test_data.watches_whole
        return requirements_of("watch", span, watches_whole=checks_range), watch(
            self.client, key, end
        )


def test_permission_tester_agrees_with_the_server(guarded: ServerProcess, reader: Reader) -> None:
    rng = random.Random(20_25)
    bare = guarded.client()
    test_data = populate(bare, rng)
    bare.close()
    names = auth.user_names(reader)
    assert names == sorted([*(f"u{i}" for i in range(USERS)), "root"])
    clients = {
        name: Client(ClientConfig((guarded.client_endpoint,), user=name, password="pw"))
        for name in names
        if name != "root"
    }
    held = {name: auth.roles(reader, auth.user(reader, name).roles) for name in clients}
    seen: Counter[tuple[str, bool]] = Counter()
    for _ in range(CHECKS):
        name, verb = rng.choice(sorted(clients)), rng.choice(VERBS)
        requirements, allowed = RandomRequest(test_data, clients[name]).ask(verb)
        answer = evaluate(held[name], requirements)
        assert answer.is_allowed == allowed, (name, verb, requirements, held[name])
        seen[verb, allowed] += 1
    for client in clients.values():
        client.close()
    for verb in VERBS:  # each must have been both allowed and denied
        assert min(seen[verb, True], seen[verb, False]) > 20, seen
