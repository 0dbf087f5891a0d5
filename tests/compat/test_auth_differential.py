"""Random operations on users, roles and keys give the same results on a real etcd and on Keydeck.

Compared are status, message and response, except for values that name a member or a token;
sometimes the auth revision; and at the end the keys by HashKV.
"""

from __future__ import annotations

import os
import random
import re
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any

import pytest

from kvserver.proto import auth_pb2
from kvserver.proto import rpc_pb2 as rpc
from tests.compat.members import StartMember
from tests.support.access.session import AuthSession, Caller, Refusal
from tests.support.members.servers import ServerProcess
from tests.support.programs.etcd_binaries import EtcdRelease

SEEDS = (1, 2)
OPERATIONS = int(os.environ.get("KEYDECK_AUTH_DIFFERENTIAL_OPERATIONS", "2500"))
LOGINS_MAX = 20
FLAGS = ["--bcrypt-cost=4"]
NOBODY, STRANGER = "nobody", "stranger"
PASSWORDS = ("p", "q")
USERS, ROLES = ("root", "u", "v", "w"), ("root", "r", "s", "t")
KEYS = (b"a", b"b", b"c", b"d", b"e")
LEASES = (71, 72, 73)
Outcome = tuple[int, str, str]


@dataclass(frozen=True)
class Operation:
    """A call and its `caller`: NOBODY, STRANGER, or a user, who sends its latest token."""

    caller: str
    name: str
    fields: dict[str, Any]

    def __str__(self) -> str:
        return f"{self.caller}: {self.name} {self.fields}"


# Random operations


class Generator:
    """Generates the operations of one seed. Root keeps its password, and its role while auth is
    enabled."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.enabled = False
        self.next_up: list[Operation] = []
        self._makers: dict[Callable[[], Operation], float] = {
            self.manage_user: 10,
            self.manage_role: 8,
            self.grant_permission: 8,
            self.log_in: 8,
            self.switch: 1.5,
            self.put: 14,
            self.read: 14,
            self.delete: 6,
            self.txn: 12,
            self.lease: 8,
            self.watch: 3,
            self.maintenance: 4,
            self.send_request: 6,
        }

    def operations(self) -> Iterator[Operation]:
        yield from self.setup_operations()
        while True:
            if self.next_up:
                yield self.next_up.pop(0)
                continue
            makers, weights = list(self._makers), list(self._makers.values())
            yield self.rng.choices(makers, weights)[0]()

    def setup_operations(self) -> Iterator[Operation]:
        yield Operation(NOBODY, "Auth/AuthEnable", {})
        yield Operation(NOBODY, "Auth/UserAdd", {"name": "root", "password": "p"})
        yield Operation(NOBODY, "Auth/AuthEnable", {})
        yield Operation(NOBODY, "Auth/UserGrantRole", {"user": "root", "role": "root"})
        for user, role in zip(USERS[1:], ROLES[1:], strict=True):
            yield Operation(NOBODY, "Auth/UserAdd", {"name": user, "password": "p"})
            yield Operation(NOBODY, "Auth/RoleAdd", {"name": role})
            yield Operation(NOBODY, "Auth/UserGrantRole", {"user": user, "role": role})

    def pick(self, *choices: Any) -> Any:
        return self.rng.choice(choices)

    def admin(self) -> str:
        """Choose the caller of an admin request: usually a user who may change users and roles."""
        if not self.enabled:
            return NOBODY
        return str(self.pick(*("root",) * 12, "u", "v", NOBODY, STRANGER))

    def any_caller(self) -> str:
        if not self.enabled:
            return NOBODY
        return str(self.pick("root", *("u", "v", "w") * 4, NOBODY, STRANGER))

    def reader(self) -> str:
        """Choose the caller of a read. Tokens are ignored while auth is disabled."""
        return self.any_caller() if self.enabled else str(self.pick(NOBODY, NOBODY, "root", "u"))

    # users, roles, tokens

    def manage_user(self) -> Operation:
        name = self.pick(*USERS, "u", "v", "", "gone")
        mutable = name if name != "root" or self.enabled else "u"
        role = self.pick(*ROLES, "r", "s")
        if name == "root":
            role = "root" if self.enabled else "r"
        method, fields = self.pick(
            ("UserAdd", {"name": name, "password": self.pick(*PASSWORDS)}),
            ("UserAdd", {"name": name, "password": self.pick(*PASSWORDS)}),
            ("UserAdd", {"name": "cert", "options": {"no_password": True}}),
            ("UserDelete", {"name": self.pick(mutable, "cert", "gone")}),
            ("UserGrantRole", {"user": name, "role": role}),
            ("UserGrantRole", {"user": name, "role": role}),
            ("UserGrantRole", {"user": name, "role": role}),
            ("UserRevokeRole", {"name": mutable, "role": role}),
            ("UserChangePassword", self._password_of(name)),
        )
        if self.enabled and fields.get("password") and name != "root":
            login = {"name": fields["name"], "password": fields["password"]}
            self.next_up.append(Operation(NOBODY, "Auth/Authenticate", login))
        return Operation(self.admin(), f"Auth/{method}", fields)

    def _password_of(self, name: str) -> dict[str, str]:
        return {"name": "u" if name == "root" else name, "password": self.pick(*PASSWORDS)}

    def manage_role(self) -> Operation:
        name = self.pick(*ROLES, "r", "", "gone")
        method, fields = self.pick(
            ("RoleAdd", {"name": name}),
            ("RoleAdd", {"name": name}),
            ("RoleDelete", {"role": self.pick(name, "gone", "gone")}),
            ("RoleRevokePermission", {"role": name, **self._range_fields()}),
        )
        return Operation(self.admin(), f"Auth/{method}", fields)

    def grant_permission(self) -> Operation:
        role = self.pick("r", "s", "t", "gone")
        permission = auth_pb2.Permission(permType=self.pick(0, 1, 2), **self._range_fields())
        fields = {"name": role, "perm": permission}
        return Operation(self.admin(), "Auth/RoleGrantPermission", fields)

    def log_in(self) -> Operation:
        name = self.pick(*USERS, "u", "v", "w", "cert", "gone")
        password = "p" if name == "root" else self.pick(*PASSWORDS)
        return Operation(NOBODY, "Auth/Authenticate", {"name": name, "password": password})

    def switch(self) -> Operation:
        """Enable or disable auth, which is enabled most of the time. Enabling needs new tokens."""
        if self.enabled and self.rng.random() < 0.7:
            return Operation(self.admin(), "Auth/AuthEnable", {})
        self.enabled = not self.enabled
        if not self.enabled:
            return Operation("root", "Auth/AuthDisable", {})
        for name in USERS:
            for password in PASSWORDS:
                fields = {"name": name, "password": password}
                self.next_up.append(Operation(NOBODY, "Auth/Authenticate", fields))
        self.next_up.insert(0, Operation(NOBODY, "Auth/AuthEnable", {}))
        return Operation(NOBODY, "Auth/UserGrantRole", {"user": "root", "role": "root"})

    def send_request(self) -> Operation:
        caller = self.reader()
        method, fields = self.pick(
            ("UserGet", {"name": self.pick(*USERS, "gone")}),
            ("RoleGet", {"role": self.pick(*ROLES, "gone")}),
            ("UserList", {}),
            ("RoleList", {}),
        )
        return Operation(caller, f"Auth/{method}", fields)

    # keys and leases

    def _put_fields(self) -> dict[str, Any]:
        return {
            "key": self.pick(*KEYS),
            "value": self.pick(b"1", b"2"),
            "prev_kv": self.rng.random() < 0.3,
            "lease": self.pick(0, 0, 0, *LEASES),
        }

    def put(self) -> Operation:
        caller = self.any_caller()
        return Operation(caller, "KV/Put", self._put_fields())

    def _range_fields(self) -> dict[str, Any]:
        """Return the fields of a random range, which may be inverted."""
        return {"key": self.pick(*KEYS), "range_end": self.pick(b"", b"", b"", b"\0", *KEYS)}

    def read(self) -> Operation:
        fields = self._range_fields() | {"serializable": self.rng.random() < 0.2}
        return Operation(self.reader(), "KV/Range", fields)

    def delete(self) -> Operation:
        fields = self._range_fields() | {"prev_kv": self.rng.random() < 0.3}
        return Operation(self.any_caller(), "KV/DeleteRange", fields)

    def txn(self) -> Operation:
        caller = self.any_caller()
        compare = [
            rpc.Compare(key=self.pick(*KEYS), target=rpc.Compare.VERSION)
            for _ in range(self.pick(0, 0, 1, 1, 2))
        ]
        success = self._branch(2)
        failure = self._branch(2)
        fields = {"compare": compare, "success": success, "failure": failure}
        return Operation(caller, "KV/Txn", fields)

    def _branch(self, depth: int) -> list[rpc.RequestOp]:
        """Return the operations of a branch. Their keys differ, because a key can be put only
        once."""
        ops = []
        for key in self.rng.sample(KEYS, self.pick(0, 1, 1, 2)):
            kind = self.pick("put", "put", "range", "delete", "txn")
            if kind == "put":
                fields = self._put_fields() | {"key": key}
                ops.append(rpc.RequestOp(request_put=rpc.PutRequest(**fields)))
            elif kind == "range":
                ops.append(rpc.RequestOp(request_range=self._range_fields()))
            elif kind == "delete":
                request = rpc.DeleteRangeRequest(key=key, prev_kv=self.rng.random() < 0.3)
                ops.append(rpc.RequestOp(request_delete_range=request))
            elif depth:
                nested = rpc.TxnRequest(success=self._branch(depth - 1))
                ops.append(rpc.RequestOp(request_txn=nested))
        return ops

    def lease(self) -> Operation:
        lease = self.pick(*LEASES)
        name, fields = self.pick(
            ("LeaseGrant", {"ID": lease, "TTL": 3600}),
            ("LeaseRevoke", {"ID": lease}),
            ("LeaseTimeToLive", {"ID": lease, "keys": self.pick(True, False)}),
            ("LeaseLeases", {}),
        )
        return Operation(self.reader(), f"Lease/{name}", fields)

    def watch(self) -> Operation:
        create = rpc.WatchCreateRequest(**self._range_fields())
        return Operation(self.any_caller(), "Watch/Watch", {"create_request": create})

    def maintenance(self) -> Operation:
        name = self.pick("Maintenance/Status", "Maintenance/HashKV", "Cluster/MemberList")
        return Operation(self.reader(), name, {})


# The two members


@dataclass
class Side:
    """One member with the latest token of each user."""

    member: ServerProcess
    session: AuthSession = field(init=False)
    callers: dict[str, Caller] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.session = AuthSession(self.member.endpoint)
        self.callers[NOBODY] = self.session.anonymous
        self.callers[STRANGER] = self.session.with_token("QwErTyUiOpAsDfGh.1")
        for name in USERS:
            self.callers[name] = self.session.with_token("QwErTyUiOpAsDfGh.2")

    def do(self, operation: Operation) -> Outcome:
        try:
            reply = self.callers[operation.caller](operation.name, **operation.fields)
        except Refusal as refusal:
            return refusal.code, refusal.text.removeprefix("etcdserver: "), ""
        if operation.name == "Auth/Authenticate":
            self.callers[operation.fields["name"]] = self.session.with_token(reply.token)
        return 0, "", normalize(operation.name, reply)

    def has_any_permission(self, user: str) -> bool:
        caller = self.callers[user]
        roles = caller("Auth/UserGet", name=user).roles
        return "root" in roles or any(caller("Auth/RoleGet", role=role).perm for role in roles)

    def auth_revision(self) -> int:
        found = re.search(r"\netcd_debugging_auth_revision (\S+)", self.member.http_get("/metrics"))
        assert found
        return int(float(found[1]))


def normalize(name: str, reply: Any) -> str:
    """The response without values that depend on the member, the token or the time."""
    if name in ("Maintenance/Status", "Cluster/MemberList", "Maintenance/HashKV"):
        return "ok"  # compared by tests/compat/test_differential.py
    header = reply.header
    for field_name in ("cluster_id", "member_id", "raft_term"):
        setattr(header, field_name, 1 if getattr(header, field_name) else 0)
    if name == "Auth/Authenticate":
        reply.token = re.sub(r"^[A-Za-z]{16}\.\d+$", "a token", reply.token)
    elif name == "Lease/LeaseTimeToLive":
        reply.TTL = min(reply.TTL, 1)
        reply.keys[:] = sorted(reply.keys)
    elif name == "Lease/LeaseLeases":
        ids = sorted(lease.ID for lease in reply.leases)
        del reply.leases[:]
        reply.leases.extend(rpc.LeaseStatus(ID=lease) for lease in ids)
    return str(reply).replace("\n", " ")


@pytest.mark.parametrize("seed", SEEDS)
def test_random_requests_with_auth_get_the_same_responses_as_from_etcd(
    release: EtcdRelease, start_etcd: StartMember, start_subject: StartMember, seed: int
) -> None:
    reference, subject = Side(start_etcd(release, flags=FLAGS)), Side(start_subject(flags=FLAGS))
    seen: dict[str, int] = {}
    history: list[str] = []
    for number, operation in zip(range(OPERATIONS), Generator(seed).operations(), strict=False):
        actual = subject.do(operation)
        if operation.name == "Lease/LeaseGrant" and actual[1] == "permission denied":
            # etcd would grant this lease (spec/lease.md G1).
            assert not reference.has_any_permission(operation.caller), operation
            continue
        expected = reference.do(operation)
        if operation.name == "Auth/Authenticate":
            # Under load, etcd sometimes rejects a correct password.
            for _ in range(LOGINS_MAX):
                if expected == actual:
                    break
                time.sleep(0.1)
                expected = reference.do(operation)
        history.append(f"{operation} -> {expected[:2]}")
        seen[expected[1] or "ok"] = seen.get(expected[1] or "ok", 0) + 1
        if expected != actual:
            recent = "\n".join(history[-15:])
            pytest.fail(f"at {number}, {operation}\n  {expected}\n  {actual}\nafter\n{recent}")
        if number % 250 == 0:
            assert reference.auth_revision() == subject.auth_revision(), number
    assert reference.auth_revision() == subject.auth_revision()
    hashes = {kept_hash(side) for side in (reference, subject)}
    assert len(hashes) == 1
    # Check that the sequence provoked the intended errors.
    assert seen["ok"] > OPERATIONS // 4 and seen["permission denied"] > OPERATIONS // 20
    assert seen["invalid auth token"] and seen["user name is empty"]


def kept_hash(side: Side) -> tuple[int, int]:
    root = side.session.anonymous
    if side.do(Operation(NOBODY, "Auth/Authenticate", {"name": "root", "password": "p"}))[0] == 0:
        root = side.callers["root"]
    reply = root("Maintenance/HashKV")
    return reply.hash, reply.header.revision
