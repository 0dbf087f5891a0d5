"""Classifies gRPC errors: either the request was not applied, or its outcome is unknown.

A request that counts as not applied by mistake would be reported as a violation when its effect
shows. Therefore the outcome is unknown after timeouts, broken connections, the stop of a member, a
lost leader (spec/kv.md E3 to E6), and a full quota, which may be noticed after the write (L5).
"""

from __future__ import annotations

REFUSING_CODES = frozenset(
    {
        "FAILED_PRECONDITION",
        "INVALID_ARGUMENT",
        "NOT_FOUND",
        "OUT_OF_RANGE",
        "PERMISSION_DENIED",
        "UNAUTHENTICATED",
        "UNIMPLEMENTED",
    }
)
REFUSING_TEXTS = (
    "etcdserver: corrupt cluster",
    "etcdserver: no leader",
    "etcdserver: rpc not supported for learner",
    "etcdserver: too many requests",
    "raft proposal dropped",
)
NEVER_SENT = "failed to connect to all addresses"
"""The error of a gRPC client that had no connection to send the request on."""


def is_refusal(code: str, text: str) -> bool:
    """Whether an error guarantees that the request was not applied. `code` is the name of a gRPC
    status, such as `NOT_FOUND`, and `text` is its message."""
    if code in REFUSING_CODES or text in REFUSING_TEXTS:
        return True
    return code == "UNAVAILABLE" and NEVER_SENT in text
