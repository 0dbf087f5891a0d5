"""Describes etcd transactions as immutable objects, and converts them to gRPC requests."""

from __future__ import annotations

from dataclasses import dataclass

from kvserver.proto import rpc_pb2

COMPARE_RESULTS = {
    "=": rpc_pb2.Compare.EQUAL,
    "!=": rpc_pb2.Compare.NOT_EQUAL,
    ">": rpc_pb2.Compare.GREATER,
    "<": rpc_pb2.Compare.LESS,
}
COMPARE_FIELDS = {"mod": "mod_revision", "create": "create_revision"}


@dataclass(frozen=True, slots=True)
class Guard:
    """One compare of an etcd transaction. It compares the field `target` of `key` with the value
    `given`, using the operator `sign`. If `end` is set, the compare must hold for every key in
    `[key, end)` (spec/kv.md C4)."""

    key: bytes
    target: str
    sign: str
    given: int | bytes
    end: bytes = b""


@dataclass(frozen=True, slots=True)
class Put:
    key: bytes
    value: bytes
    lease: int = 0
    keeps_lease: bool = False


@dataclass(frozen=True, slots=True)
class Delete:
    key: bytes
    end: bytes = b""


@dataclass(frozen=True, slots=True)
class Get:
    key: bytes
    end: bytes = b""
    limit: int = 0
    keys_only: bool = False


Operation = Put | Delete | Get


@dataclass(frozen=True, slots=True)
class Txn:
    guards: tuple[Guard, ...] = ()
    then: tuple[Operation, ...] = ()
    otherwise: tuple[Operation, ...] = ()

    @property
    def operations(self) -> tuple[Operation, ...]:
        return self.then + self.otherwise


def unchanged(key: bytes, mod_revision: int) -> Guard:
    """Return a transaction compare that succeeds if the key still has `mod_revision`. A
    `mod_revision` of 0 requires that the key doesn't exist (spec/kv.md C3)."""
    return Guard(key, "mod", "=", mod_revision)


def txn_request(txn: Txn) -> rpc_pb2.TxnRequest:
    return rpc_pb2.TxnRequest(
        compare=[_compare(guard) for guard in txn.guards],
        success=[_operation(operation) for operation in txn.then],
        failure=[_operation(operation) for operation in txn.otherwise],
    )


def _compare(guard: Guard) -> rpc_pb2.Compare:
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
