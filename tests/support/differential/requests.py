"""Generates random requests with unusual values and encodings."""

from __future__ import annotations

import random
from typing import Any

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import DecodeError
from google.protobuf.message_factory import GetMessageClass

from kvserver.limits import AUTH_NAME_BYTES_MAX
from kvserver.proto import rpc_pb2 as rpc
from kvserver.wire.decoding import decode_trusted
from tests.support.access.session import METHODS, SHORT
from tests.support.clients.wire import OVERFLOWING, delimited, groups, nested

USERS = ("u", "v")
ROLES = ("r", "s", "t")
WEIGHTS = {
    "KV/Put": 6, "KV/DeleteRange": 2, "KV/Txn": 24, "KV/Compact": 0.5, "Lease/LeaseGrant": 2,
    "Lease/LeaseRevoke": 1, "Maintenance/Alarm": 0.2, "Lock/Unlock": 0.3, "Election/Proclaim": 0.5,
    "Election/Resign": 0.3, "Auth/UserAdd": 1, "Auth/UserDelete": 0.2, "Auth/UserChangePassword": 1,
    "Auth/UserGrantRole": 2, "Auth/UserRevokeRole": 0.3, "Auth/RoleAdd": 1, "Auth/RoleDelete": 0.1,
    "Auth/RoleGrantPermission": 9, "Auth/RoleRevokePermission": 1,
}  # fmt: skip
ODD_NAMES = ("", "root", "r", "u", "é\0", "x" * 600, "y" * (AUTH_NAME_BYTES_MAX + 1), "NOT-UTF8")
HASHES = ("JDJh", "JDI=", "JDI", "JD\r\nJh", "JD Jh", "JDJh=", "JA==JDJh", "=", "====", "é", "-_-_")
ODD_NUMBERS = (-1, -(2**63), 2**63 - 1)
UNKNOWN_FIELDS = (
    b"\x78\x01", b"\x78" + OVERFLOWING, b"\x18" + OVERFLOWING, b"\x79" + bytes(8), b"\x7b\x74",
    b"\x7b\x00\x00\x7c", b"\xf8\x80\x80\x80\x80\x00\x01", b"\xf8\x80\x80\x80\x80\x01\x01",
    b"\x7a\x81\x80\x80\x80\x80\x00x", b"\x08\x01", b"\x0a\x81\x00a", b"\x12\x00",
    b"\x1d" + bytes(4), groups(1), groups(99), groups(100), groups(101), groups(3000),
    groups(10_002),
)  # fmt: skip
DEPTHS = (2, 30, 31, 32, 33, 48, 49, 50, 51, 60, 120, 125, 128, 129)


def request_class(name: str) -> Any:
    return GetMessageClass(METHODS[SHORT[name]].input_type)


class Requests:
    """Generates random requests. The seed also decides the number of keys and how often permissions
    are granted."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.revision = 1
        self._keys = [bytes([ord("a") + n]) for n in range(rng.choice((4, 8, 20)))]
        self._weights = WEIGHTS | {"Auth/RoleGrantPermission": rng.choice((1, 4, 12))}

    def next(self) -> tuple[str, bytes]:
        """Return the method name and the encoded body of the next request."""
        rng = self.rng
        (name,) = rng.choices(list(self._weights), list(self._weights.values()))
        body = self.message(name).SerializeToString().replace(b"NOT-UTF8", b"\xff\xed\xa0\x80name")
        if rng.random() < 0.15:
            body = self._mutated(name, body)
        if name == "KV/Txn" and rng.random() < 0.1:
            body = nested(body, rng.choice(DEPTHS))
        return name, body

    def message(self, name: str) -> Any:
        message = request_class(name)()
        self._fill(message, 0)
        return message

    def _mutated(self, name: str, body: bytes) -> bytes:
        rng = self.rng
        at, unknown = rng.randint(0, len(body)), rng.choice(UNKNOWN_FIELDS)
        return rng.choice(
            (
                body + unknown,
                unknown + body,
                body + self.message(name).SerializeToString(),
                body + delimited(2, delimited(2, b"\x0a\x01z" + unknown)),  # in a Txn: a put
                body[:at] + rng.randbytes(rng.randint(0, 2)) + body[at + rng.randint(0, 2) :],
                body[:at],
            )
        )

    def _fill(self, message: Any, depth: int) -> None:
        rng = self.rng
        if isinstance(message, rpc.RequestOp):
            kinds = ("put", "put", "range", "range", "delete_range", "txn")[: 6 if depth < 4 else 5]
            operation = getattr(message, f"request_{rng.choice(kinds)}")
            operation.SetInParent()
            self._fill(operation, depth + 1)
            return
        for field in message.DESCRIPTOR.fields:
            value = getattr(message, field.name)
            if field.type != FieldDescriptor.TYPE_MESSAGE:
                if rng.random() < self._chance(field):
                    setattr(message, field.name, self._value(field, message))
            elif field.is_repeated:
                for _ in range(rng.choice((0, 1, 2, 2) if field.name == "success" else (0, 0, 1))):
                    self._fill(value.add(), depth + 1)
            elif rng.random() < 0.95:
                value.SetInParent()
                self._fill(value, depth + 1)

    def _chance(self, field: FieldDescriptor) -> float:
        if field.name in ("key", "name", "user", "role", "ID", "TTL", "permType"):
            return 0.99
        is_rare = field.name.startswith(("ignore", "sort")) or field.name in ("revision", "lease")
        return 0.1 if is_rare and field.containing_type.name != "CompactionRequest" else 0.5

    def _value(self, field: FieldDescriptor, message: Any) -> Any:
        rng = self.rng
        is_odd = rng.random() < 0.1
        if field.type == FieldDescriptor.TYPE_BYTES:
            if is_odd:
                large = (b"v" * 20_000,) if field.name == "value" else ()
                return rng.choice((b"\0", b"\0", b"\xff", b"a\0", OVERFLOWING, *large))
            if field.name == "range_end" and rng.random() < 0.6:
                return bytes([min(255, (message.key or b"a")[0] + rng.randint(1, 3))])
            return rng.choice(self._keys)
        if field.name == "hashedPassword":
            return rng.choice(HASHES)
        if field.name == "password":
            return rng.choice(("q", "p" * 72, "p" * 73, "NOT-UTF8")) if is_odd else "p"
        if field.type == FieldDescriptor.TYPE_STRING:
            is_role = field.name == "role" or "AuthRole" in field.containing_type.name
            return rng.choice(ODD_NAMES if is_odd else ROLES if is_role else USERS)
        if field.type == FieldDescriptor.TYPE_BOOL:
            return field.name != "no_password" or is_odd
        if field.type == FieldDescriptor.TYPE_ENUM:
            return rng.choice((3, 4, 9, -1) if is_odd else (0, 1, 2, 2))
        if field.type == FieldDescriptor.TYPE_UINT64:
            return rng.choice((0, 1, 2**64 - 1))
        if field.name == "TTL":
            return rng.choice((*ODD_NUMBERS, 9 * 10**9) if is_odd else (9999,))
        if is_odd:
            return rng.choice(ODD_NUMBERS)
        return rng.randint(1, 3) if "rev" not in field.name else self.revision + rng.randint(-9, 1)


def operations(txn: rpc.TxnRequest) -> list[Any]:
    """All requests in a transaction, nested transactions included."""
    found: list[Any] = [txn]
    for part in found:
        if isinstance(part, rpc.TxnRequest):
            for op in (*part.success, *part.failure):
                found += [value for _, value in op.ListFields()]
    return found[1:]


def decoded(name: str, body: bytes) -> Any:
    """Parse a request. Returns None if no etcd release can parse it."""
    try:
        return decode_trusted(request_class(name), body)[0]
    except DecodeError:
        return None


def breaks_etcd(request: Any, version: tuple[int, ...]) -> bool:
    """Whether this request crashes an etcd member that receives it, or makes it diverge. Keydeck
    members still receive it, and must keep it out of the log (spec/raft-wire.md §3.2)."""
    if isinstance(request, rpc.AlarmRequest):
        return not 0 <= request.action <= 2
    is_added = isinstance(request, rpc.AuthUserAddRequest | rpc.AuthRoleAddRequest)
    if is_added and len(request.name.encode()) > AUTH_NAME_BYTES_MAX:
        return True
    if isinstance(request, rpc.TxnRequest):
        parts = operations(request)
        ranges = [part for part in parts if isinstance(part, rpc.RangeRequest)]
        puts = [part for part in parts if isinstance(part, rpc.PutRequest)]
        ends = [part.range_end for part in parts if isinstance(part, rpc.DeleteRangeRequest)]
        return (
            (b"\0" in ends and any(put.ignore_value or put.ignore_lease for put in puts))
            or (version < (3, 7) and any(part.revision for part in ranges))
            or (version < (3, 5) and any(part.sort_order or part.sort_target for part in ranges))
        )
    if version >= (3, 5):
        return False
    if isinstance(request, rpc.AuthRoleGrantPermissionRequest):
        key, end = request.perm.key, request.perm.range_end
        return not key or (end not in (b"", b"\0") and end <= key)
    return len(getattr(request, "password", "").encode()) > 72 or bool(
        getattr(request, "hashedPassword", "")
    )


def is_outdated(version: tuple[int, ...]) -> bool:
    """Whether this patch release applies some entries differently from later patch releases
    (spec/raft-wire.md §3.2). Keydeck cannot agree with both."""
    return version[2] < {(3, 4): 42, (3, 5): 33, (3, 6): 14}.get((version[0], version[1]), 0)


def needs_newer_checks(request: Any) -> bool:
    """Whether outdated releases skip a permission check or the NOSPACE check for this request."""
    return isinstance(request, rpc.TxnRequest) and any(
        isinstance(part, rpc.TxnRequest)
        or (isinstance(part, rpc.PutRequest) and (part.prev_kv or part.lease))
        for part in operations(request)
    )
