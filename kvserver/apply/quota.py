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
    branches: list[tuple[int, list[int]]] = []  # the cost of its puts, and its nested transactions
    for txn in txns:  # the list grows; recursion would overflow on the deepest transactions
        for ops in (txn.success, txn.failure):
            cost, nested = 0, []
            for op in ops:
                kind = op.WhichOneof("request")
                if kind == "request_put":
                    cost += put_cost(op.request_put)
                elif kind == "request_txn":
                    nested.append(len(txns))
                    txns.append(op.request_txn)
            branches.append((cost, nested))
    costs = [0] * len(txns)
    for number in reversed(range(len(branches))):
        cost, nested = branches[number]
        costs[number // 2] = max(costs[number // 2], cost + sum([costs[at] for at in nested]))
    return costs[0]
