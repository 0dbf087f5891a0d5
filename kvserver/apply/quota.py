"""Computes how many bytes a request counts against the backend quota (spec/kv.md L4)."""

from __future__ import annotations

from kvserver.limits import PUT_COST_BYTES
from kvserver.proto import rpc_pb2
from kvserver.wire.plain_requests import PlainPut, PlainTxn


def put_cost(request: rpc_pb2.PutRequest | PlainPut) -> int:
    return PUT_COST_BYTES + len(request.key) + len(request.value)


def txn_cost(request: rpc_pb2.TxnRequest | PlainTxn) -> int:
    """Return the bytes that a transaction counts against the quota: those of its larger branch."""
    if isinstance(request, PlainTxn):
        return 0 if request.put is None else put_cost(request.put)
    txns = [request]
    # `branches` has two items for each transaction in `txns`: success and failure. Each item holds
    # the cost of the branch's puts, and the positions of its nested transactions in `txns`.
    branches: list[tuple[int, list[int]]] = []
    # Nested transactions are appended to `txns` during this loop. Recursion would overflow the
    # stack on deeply nested transactions.
    for txn in txns:
        for ops in (txn.success, txn.failure):
            cost = 0
            nested = []
            for op in ops:
                kind = op.WhichOneof("request")
                if kind == "request_put":
                    cost += put_cost(op.request_put)
                elif kind == "request_txn":
                    nested.append(len(txns))
                    txns.append(op.request_txn)
            branches.append((cost, nested))
    costs = [0] * len(txns)
    # Go backwards, so that a nested transaction's cost is known before its parent needs it.
    for number in reversed(range(len(branches))):
        cost, nested = branches[number]
        branch_cost = cost + sum([costs[position] for position in nested])
        txn_position = number // 2
        costs[txn_position] = max(costs[txn_position], branch_cost)
    return costs[0]
