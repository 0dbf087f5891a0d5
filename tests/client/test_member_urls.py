"""Which of the members' advertised URLs a client may call."""

from __future__ import annotations

import pytest

from kvserver.client import Endpoint
from kvserver.client.member_urls import MemberUrls, cluster_endpoints
from kvserver.proto.rpc_pb2 import Member


def endpoints(urls: str) -> list[Endpoint]:
    return [Endpoint.of_flag(url, prefers_tls=False) for url in urls.split()]


CASES = {
    "plain cluster": ("http://a:1", ["http://a:1", "http://b:1"], "http://b:1"),
    "TLS endpoint leads to the others": (
        "https://a:1",
        ["https://a:1 http://a:2", "http://b:2 https://b:1"],
        "https://b:1",
    ),
    "one of the endpoints has TLS": ("https://a:1 http://b:2", ["http://b:2", "http://c:2"], ""),
    "plain endpoint leads to TLS": ("http://a:2", ["http://a:2", "https://b:1"], "https://b:1"),
    "tunnel": ("http://localhost:9", ["http://localhost:1", "http://b:1"], "http://b:1"),
    "remote members on localhost": ("http://a:1", ["http://127.0.0.1:1", "http://[::1]:1"], ""),
    "cluster on this machine": (
        "http://localhost:1",
        ["http://localhost:1", "http://127.0.0.1:2"],
        "http://127.0.0.1:2",
    ),
    "Unix socket": ("unix:///s", ["unix:///s", "http://localhost:2"], "http://localhost:2"),
    "single member": ("http://tunnel:9", ["http://a:1"], ""),
    "invalid or missing URL": ("http://a:1", ["ftp://b", ""], ""),
}


@pytest.mark.parametrize(("configured", "advertised", "added"), CASES.values(), ids=CASES)
def test_safe_urls_are_added_to_the_configured_endpoints(configured, advertised, added) -> None:
    members = [Member(clientURLs=urls.split()) for urls in advertised]
    assert cluster_endpoints(endpoints(configured), members) == endpoints(f"{configured} {added}")


def test_cluster_stays_local_after_the_member_at_the_endpoint_is_removed() -> None:
    urls = MemberUrls(endpoints("http://localhost:1"), ["http://localhost:1", "http://localhost:2"])
    urls.learn(["http://localhost:2"])
    assert urls.usable(["http://localhost:2"]) == endpoints("http://localhost:2")
