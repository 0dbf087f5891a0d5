"""Describes etcd transactions as immutable objects, and converts them to gRPC requests."""

from __future__ import annotations

from dataclasses import dataclass, fields
from typing import Literal, NamedTuple, NoReturn, Protocol

from kvserver.client.key_ranges import Text, bounds, to_bytes
from kvserver.proto import rpc_pb2

Target = Literal["value", "version", "create", "mod", "lease"]
Sign = Literal["=", "==", "!=", "<", ">"]

COMPARE_RESULTS = {
    "=": rpc_pb2.Compare.EQUAL,
    "!=": rpc_pb2.Compare.NOT_EQUAL,
    ">": rpc_pb2.Compare.GREATER,
    "<": rpc_pb2.Compare.LESS,
}
COMPARE_TARGETS = ("value", "version", "create", "mod", "lease")
COMPARE_FIELDS = {"mod": "mod_revision", "create": "create_revision"}


class HeldLease(Protocol):
    """A lease, lock or election that has been acquired."""

    @property
    def id(self) -> int: ...


def lease_id(lease: int | HeldLease | None) -> int:
    """Return the ID of a lease that is given as an ID or as an object; 0 for no lease."""
    if lease is None:
        return 0
    return lease if isinstance(lease, int) else lease.id


@dataclass(frozen=True, slots=True, init=False)
class Compare:
    """A condition of a transaction, such as `Compare("key", "value", "=", "text")`.

    `target` names the property of the key that is compared with `given`: `value`, `version`,
    `create` (the create revision), `mod` (the mod revision) or `lease`. For a missing key, the
    numeric properties are 0. `sign` is `=` (or `==`), `!=`, `<` or `>`.

    With `end`, the condition must hold for every key in `[key, end)` (spec/kv.md C4)."""

    key: bytes
    target: Target
    sign: Sign
    given: int | bytes
    end: bytes

    def __init__(
        self, key: Text, target: Target, sign: Sign, given: int | Text, end: Text = b""
    ) -> None:
        given = given if isinstance(given, int) else to_bytes(given)
        if sign == "==":
            sign = "="
        _set(self, to_bytes(key), target, sign, given, to_bytes(end))

    def __bool__(self) -> NoReturn:
        raise TypeError("only the cluster can evaluate a comparison: pass it to `txn`")


@dataclass(frozen=True, slots=True, init=False)
class Put:
    """An operation that stores a value. With `keeps_lease`, the key keeps its current lease."""

    key: bytes
    value: bytes
    lease: int
    keeps_lease: bool

    def __init__(
        self, key: Text, value: Text, lease: int | HeldLease = 0, keeps_lease: bool = False
    ) -> None:
        _set(self, to_bytes(key), to_bytes(value), lease_id(lease), keeps_lease)


@dataclass(frozen=True, slots=True, init=False)
class Delete:
    """An operation that deletes a key, a range or a prefix."""

    key: bytes
    end: bytes

    def __init__(self, key: Text, end: Text = b"", *, prefix: bool = False) -> None:
        _set(self, *bounds(key, end, prefix))


@dataclass(frozen=True, slots=True, init=False)
class Get:
    """An operation that reads a key, a range or a prefix."""

    key: bytes
    end: bytes
    limit: int
    keys_only: bool

    def __init__(
        self,
        key: Text,
        end: Text = b"",
        limit: int = 0,
        keys_only: bool = False,
        *,
        prefix: bool = False,
    ) -> None:
        _set(self, *bounds(key, end, prefix), limit, keys_only)


def _set(frozen: Compare | Put | Delete | Get, *values: object) -> None:
    """Set the fields of a frozen dataclass, in the order of their declaration."""
    for item, value in zip(fields(frozen), values, strict=True):
        object.__setattr__(frozen, item.name, value)


Operation = Put | Delete | Get


class Txn(NamedTuple):
    """The arguments of `Client.txn`."""

    guards: tuple[Compare, ...] = ()
    then: tuple[Operation, ...] = ()
    otherwise: tuple[Operation, ...] = ()

    @property
    def operations(self) -> tuple[Operation, ...]:
        return self.then + self.otherwise


def unchanged(key: bytes, mod_revision: int) -> Compare:
    """Return a transaction compare that succeeds if the key still has `mod_revision`. A
    `mod_revision` of 0 requires that the key doesn't exist (spec/kv.md C3)."""
    return Compare(key, "mod", "=", mod_revision)


def txn_request(txn: Txn) -> rpc_pb2.TxnRequest:
    return rpc_pb2.TxnRequest(
        compare=[_compare(guard) for guard in txn.guards],
        success=[_operation(operation) for operation in txn.then],
        failure=[_operation(operation) for operation in txn.otherwise],
    )


def _compare(guard: Compare) -> rpc_pb2.Compare:
    if guard.sign not in COMPARE_RESULTS or guard.target not in COMPARE_TARGETS:
        signs = " ".join(COMPARE_RESULTS)
        targets = ", ".join(COMPARE_TARGETS)
        raise ValueError(
            f"invalid comparison with target {guard.target!r} and sign {guard.sign!r}; "
            f"the target must be one of {targets}, and the sign one of {signs}"
        )
    compare = rpc_pb2.Compare(
        key=guard.key,
        range_end=guard.end,
        target=guard.target.upper(),
        result=COMPARE_RESULTS[guard.sign],
    )
    setattr(compare, COMPARE_FIELDS.get(guard.target, guard.target), guard.given)
    return compare


def _operation(operation: Operation) -> rpc_pb2.RequestOp:
    if isinstance(operation, Put):
        put = rpc_pb2.PutRequest(
            key=operation.key,
            value=operation.value,
            lease=operation.lease,
            ignore_lease=operation.keeps_lease,
        )
        return rpc_pb2.RequestOp(request_put=put)
    if isinstance(operation, Delete):
        delete = rpc_pb2.DeleteRangeRequest(key=operation.key, range_end=operation.end)
        return rpc_pb2.RequestOp(request_delete_range=delete)
    read = rpc_pb2.RangeRequest(
        key=operation.key,
        range_end=operation.end,
        limit=operation.limit,
        keys_only=operation.keys_only,
    )
    return rpc_pb2.RequestOp(request_range=read)
