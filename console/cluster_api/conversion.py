"""Converts gRPC messages to the immutable records that pages use, such as `Key` and `Event`."""

from __future__ import annotations

from console.domain.keys.txn import OperationResult, TxnResult
from console.domain.records import Event, Key
from kvserver.admin.secrets.secret_masks import labelled
from kvserver.client.txn import Get, Operation, Txn
from kvserver.proto import kv_pb2, rpc_pb2


def key(kv: kv_pb2.KeyValue, *, has_value: bool) -> Key:
    return Key(
        key=kv.key,
        value=labelled(kv.key, kv.value) if has_value else None,
        create_revision=kv.create_revision,
        mod_revision=kv.mod_revision,
        version=kv.version,
        lease=kv.lease,
    )


def event(message: kv_pb2.Event) -> Event:
    """Convert a watch event to a record. A deletion has only key and revision (spec/watch.md
    V2)."""
    is_delete = message.type == kv_pb2.Event.DELETE
    return Event(
        revision=message.kv.mod_revision,
        key=message.kv.key,
        is_delete=is_delete,
        now=None if is_delete else key(message.kv, has_value=True),
        prev=key(message.prev_kv, has_value=True) if message.HasField("prev_kv") else None,
    )


def txn_result(txn: Txn, response: rpc_pb2.TxnResponse) -> TxnResult:
    executed = txn.then if response.succeeded else txn.otherwise
    answers = [
        _answer(operation, op_response)
        for operation, op_response in zip(executed, response.responses, strict=True)
    ]
    header = response.header
    return TxnResult(response.succeeded, header.revision, tuple(answers), header.cluster_id)


def _answer(operation: Operation, op_response: rpc_pb2.ResponseOp) -> OperationResult:
    if isinstance(operation, Get):
        found = op_response.response_range
        keys = tuple(key(kv, has_value=not operation.keys_only) for kv in found.kvs)
        return OperationResult(operation, keys, found.count)
    return OperationResult(operation, (), op_response.response_delete_range.deleted)
