"""Transactions as immutable values, and their requests."""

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
    """`target(key) sign given`: holds for every key of `[key, end)` when there is an end
    (spec/kv.md C4). A value is bytes, the other targets are numbers."""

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
    """The key is as it was at `mod_revision`; 0: it does not exist (spec/kv.md C3)."""
    return Guard(key, "mod", "=", mod_revision)


def txn_request(txn: Txn) -> rpc_pb2.TxnRequest:
    return rpc_pb2.TxnRequest(
        compare=[_compare(guard) for guard in txn.guards],
        success=[_operation(one) for one in txn.then],
        failure=[_operation(one) for one in txn.otherwise],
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


def _operation(one: Operation) -> rpc_pb2.RequestOp:
    if isinstance(one, Put):
        put = rpc_pb2.PutRequest(
            key=one.key, value=one.value, lease=one.lease, ignore_lease=one.keeps_lease
        )
        return rpc_pb2.RequestOp(request_put=put)
    if isinstance(one, Delete):
        delete = rpc_pb2.DeleteRangeRequest(key=one.key, range_end=one.end)
        return rpc_pb2.RequestOp(request_delete_range=delete)
    read = rpc_pb2.RangeRequest(
        key=one.key, range_end=one.end, limit=one.limit, keys_only=one.keys_only
    )
    return rpc_pb2.RequestOp(request_range=read)
