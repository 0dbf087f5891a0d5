"""Which gRPC errors mean that a request was not applied (spec/kv.md §16, E3 to E6)."""

from __future__ import annotations

import pytest

from tests.support.clients.outcomes import is_refusal


@pytest.mark.parametrize(
    ("code", "text"),
    [
        ("INVALID_ARGUMENT", "etcdserver: key is not provided"),
        ("NOT_FOUND", "etcdserver: requested lease not found"),
        ("UNAVAILABLE", "etcdserver: no leader"),
        ("UNKNOWN", "etcdserver: too many requests"),
        ("UNKNOWN", "raft proposal dropped"),
        ("UNAVAILABLE", "failed to connect to all addresses; last error: refused"),
    ],
)
def test_error_that_guarantees_no_effect_is_classified_as_a_refused_request(
    code: str, text: str
) -> None:
    assert is_refusal(code, text)


@pytest.mark.parametrize(
    ("code", "text"),
    [
        ("UNAVAILABLE", "etcdserver: request timed out, possibly due to previous leader failure"),
        ("UNAVAILABLE", "etcdserver: server stopped"),
        ("UNAVAILABLE", "Socket closed"),
        ("DEADLINE_EXCEEDED", "context deadline exceeded"),
        ("RESOURCE_EXHAUSTED", "etcdserver: mvcc: database space exceeded"),
        ("CANCELLED", ""),
    ],
)
def test_error_after_which_the_request_may_be_applied_is_classified_as_unknown_outcome(
    code: str, text: str
) -> None:
    assert not is_refusal(code, text)
