"""Parts of the proxies, without a server."""

from __future__ import annotations

from collections import Counter

from hypothesis import given
from hypothesis import strategies as st

from kvserver.observability.logs import Logger
from kvserver.proto import rpc_pb2
from kvserver.tools.proxy.gateway import Gateway, Remote
from kvserver.tools.proxy.namespace import Namespace
from kvserver.tools.proxy.read_cache import ReadCache, overlap

KEYS = st.binary(max_size=2)


def gateway(*remotes: Remote) -> Gateway:
    return Gateway(remotes, 60.0, Logger(()))


def test_gateway_picks_active_endpoints_round_robin() -> None:
    proxy = gateway(Remote("a", 1), Remote("b", 1), Remote("c", 1, is_active=False))
    assert Counter(str(proxy.pick()) for _ in range(10)) == {"a:1": 5, "b:1": 5}


def test_gateway_picks_endpoints_with_the_lowest_srv_priority_in_proportion_to_their_weight() -> (
    None
):
    best = Remote("a", 1, priority=1, weight=3)
    proxy = gateway(best, Remote("b", 1, priority=1, weight=1), Remote("c", 1, priority=2))
    picked = Counter(str(proxy.pick()) for _ in range(4000))
    assert picked.keys() == {"a:1", "b:1"}
    assert 2 < picked["a:1"] / picked["b:1"] < 4
    best.is_active = False
    assert str(proxy.pick()) == "b:1"


def test_no_endpoint_is_picked_when_none_is_active() -> None:
    assert gateway(Remote("a", 1, is_active=False)).pick() is None


@given(KEYS, KEYS, KEYS, KEYS)
def test_ranges_overlap_if_they_share_a_key(a: bytes, a_end: bytes, b: bytes, b_end: bytes) -> None:
    def contains(key: bytes, end: bytes, wanted: bytes) -> bool:
        if not end:
            return wanted == key
        return wanted >= key and (end == b"\0" or wanted < end)

    candidates = (a, b)  # if the ranges overlap, the larger start key is in both
    shared = any(contains(a, a_end, key) and contains(b, b_end, key) for key in candidates)
    if (not a_end or a_end == b"\0" or a < a_end) and (not b_end or b_end == b"\0" or b < b_end):
        assert overlap(a, a_end, b, b_end) == shared


def test_cached_read_expires_after_a_short_time_or_a_write() -> None:
    cache = ReadCache()
    request = rpc_pb2.RangeRequest(key=b"a")
    cache.add(b"request", request, b"answer", now=0.0)
    assert cache.get(b"request", now=1.0) == b"answer"
    assert cache.get(b"request", now=60.0) is None
    cache.forget(b"b")
    assert len(cache) == 1
    write = rpc_pb2.RequestOp(request_put=rpc_pb2.PutRequest(key=b"a"))
    cache.forget_writes(rpc_pb2.TxnRequest(failure=[write]))
    assert len(cache) == 0


def test_open_ended_range_is_limited_to_the_namespace() -> None:
    request = rpc_pb2.RangeRequest(key=b"\0", range_end=b"\0")
    Namespace(b"a/").prefix_range(request)
    assert (request.key, request.range_end) == (b"a/\0", b"a0")
