"""One address behind which each connection may reach another member."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest

from kvserver.client import Client
from kvserver.errors import NoLeader
from kvserver.proto import rpc_pb2


@pytest.mark.parametrize("others", [[], ["127.0.0.1:1"]])
def test_client_leaves_a_connection_to_a_member_without_a_leader(others: list[str]) -> None:
    peers: list[str] = []

    def answer(_: bytes, context: grpc.ServicerContext) -> bytes:
        peers.append(context.peer())
        if context.peer() == peers[0]:
            context.abort(grpc.StatusCode.UNAVAILABLE, NoLeader.message)
        return rpc_pb2.RangeResponse(kvs=[{"key": b"k"}]).SerializeToString()

    methods = {"Range": grpc.unary_unary_rpc_method_handler(answer)}
    handlers = [grpc.method_handlers_generic_handler("etcdserverpb.KV", methods)]
    with ThreadPoolExecutor(2) as threads:
        server = grpc.server(threads, handlers)
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        try:
            with Client([f"127.0.0.1:{port}", *others]) as client:
                assert client.get("k") is not None
        finally:
            server.stop(None).wait()
