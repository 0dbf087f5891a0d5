"""Which parts of a request may be logged (spec/observability.md §6)."""

import tracemalloc

from kvserver.apply.redacted import TEXT_CHARACTERS_MAX, redacted
from kvserver.proto import internal_pb2, rpc_pb2

SECRET = b"sesame"


def test_logged_request_has_sizes_instead_of_values() -> None:
    put = rpc_pb2.PutRequest(key=b"k", value=SECRET, lease=7)
    assert redacted(put) == 'key: "k" lease: 7 value_size:6'
    assert redacted(rpc_pb2.PutRequest()) == "value_size:0"
    assert redacted(rpc_pb2.RangeRequest(key=b"a", limit=3)) == 'key: "a" limit: 3'


def test_values_in_nested_transactions_are_not_logged() -> None:
    # Values occur in comparisons, in both branches and in nested transactions.
    put = rpc_pb2.RequestOp(request_put=rpc_pb2.PutRequest(key=b"k", value=SECRET))
    compare = rpc_pb2.Compare(key=b"k", target=rpc_pb2.Compare.VALUE, value=SECRET)
    inner = rpc_pb2.TxnRequest(compare=[compare], success=[put], failure=[put])
    outer = rpc_pb2.TxnRequest(
        compare=[compare], success=[put, rpc_pb2.RequestOp(request_txn=inner)], failure=[put]
    )
    text = redacted(outer)
    assert "sesame" not in text
    assert text.count("value_size:6") == 6
    assert "\n" not in text


def test_user_management_requests_are_logged_without_passwords() -> None:
    for request in (
        rpc_pb2.AuthUserAddRequest(name="n", password="sesame"),
        rpc_pb2.AuthUserChangePasswordRequest(name="n", hashedPassword="sesame"),
        rpc_pb2.AuthenticateRequest(name="n", password="sesame"),
        internal_pb2.InternalAuthenticateRequest(name="n", simple_token="sesame"),
    ):
        assert redacted(request) == ""


def test_long_requests_are_truncated_in_the_log() -> None:
    text = redacted(rpc_pb2.RangeRequest(key=b"x" * 10_000))
    assert len(text) == TEXT_CHARACTERS_MAX + 1


def test_formatting_of_a_large_transaction_stops_at_the_length_limit() -> None:
    put = rpc_pb2.RequestOp(request_put=rpc_pb2.PutRequest(key=b"k" * 50))
    inner = rpc_pb2.RequestOp(request_txn=rpc_pb2.TxnRequest(success=[put] * 10_000))
    request = rpc_pb2.TxnRequest(success=[inner, inner])
    redacted(request)
    tracemalloc.start()
    try:
        assert len(redacted(request)) == TEXT_CHARACTERS_MAX + 1
        assert tracemalloc.get_traced_memory()[1] < 500_000
    finally:
        tracemalloc.stop()


def test_long_key_is_truncated_in_the_logged_request() -> None:
    request = rpc_pb2.RangeRequest(key=b"k" * 1_000_000)
    assert redacted(request) == 'key: "' + "k" * (TEXT_CHARACTERS_MAX - 6) + "…"
