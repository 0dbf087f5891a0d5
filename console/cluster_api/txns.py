"""Converts transaction responses to records."""

from __future__ import annotations

from console.cluster_api import conversion
from console.domain.keys.txn import Answer, TxnResult
from kvserver.client.txn import Get, Operation, Txn
from kvserver.proto import rpc_pb2


def txn_result(txn: Txn, response: rpc_pb2.TxnResponse) -> TxnResult:
    executed = txn.then if response.succeeded else txn.otherwise
    answers = [
        _answer(operation, op_response)
        for operation, op_response in zip(executed, response.responses, strict=True)
    ]
    header = response.header
    return TxnResult(response.succeeded, header.revision, tuple(answers), header.cluster_id)


def _answer(operation: Operation, op_response: rpc_pb2.ResponseOp) -> Answer:
    if isinstance(operation, Get):
        found = op_response.response_range
        keys = tuple(conversion.key(kv, has_value=not operation.keys_only) for kv in found.kvs)
        return Answer(operation, keys, found.count)
    return Answer(operation, (), op_response.response_delete_range.deleted)
