"""The gRPC proxy never repeats a write or returns a status that makes etcd's Go client repeat
it."""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import grpc
import pytest
from h2.connection import H2Connection
from h2.events import ResponseReceived

from kvserver.proto import rpc_pb2 as rpc
from kvserver.proto.rpc_pb2_grpc import KVServicer, KVStub, add_KVServicer_to_server
from tests.support.proxies import Proxy, running_proxy
from tests.support.servers import wait_until

pytestmark = pytest.mark.processes

SECONDS_MAX = 30.0
Code = grpc.StatusCode


class Members(KVServicer):
    """A fake KV service that records puts. A put's key is the status to return, or `hang`; its
    value is the error message."""

    def __init__(self) -> None:
        self.puts: list[bytes] = []

    def Range(self, request: rpc.RangeRequest, context: grpc.ServicerContext) -> rpc.RangeResponse:
        return rpc.RangeResponse()

    def Put(self, request: rpc.PutRequest, context: grpc.ServicerContext) -> None:
        self.puts.append(request.key)
        if request.key != b"hang":
            context.abort(Code[request.key.decode()], request.value.decode())
        ended = threading.Event()
        if context.add_callback(ended.set):
            ended.wait()
        context.abort(Code.ABORTED, "")


@pytest.fixture
def proxy_setup() -> Iterator[tuple[Proxy, Members, Callable[[], None]]]:
    """A proxy, its two members, and a function that closes their connections."""
    members = Members()
    server = grpc.server(ThreadPoolExecutor(8))
    add_KVServicer_to_server(members, server)
    endpoints = [f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}" for _ in range(2)]
    server.start()
    with ExitStack() as ends:
        ends.callback(server.stop, None)
        yield (
            ends.enter_context(running_proxy("grpc-proxy", endpoints)),
            members,
            lambda: server.stop(None),
        )


ProxySetup = tuple[Proxy, Members, Callable[[], None]]


def test_proxy_returns_unavailable_and_does_not_retry_a_write_that_fails_at_the_member(
    proxy_setup: ProxySetup,
) -> None:
    proxy, members, _ = proxy_setup
    failures = [
        (b"DEADLINE_EXCEEDED", b"context deadline exceeded"),
        (b"CANCELLED", b"context canceled"),
        (b"UNAVAILABLE", b"etcdserver: request timed out"),
        (b"UNAVAILABLE", b"etcdserver: no leader"),
    ]
    for code, message in failures:
        put = KVStub(proxy.channel).Put.future(rpc.PutRequest(key=code, value=message), SECONDS_MAX)
        assert put.code() == Code.UNAVAILABLE
    assert members.puts == [code for code, _ in failures]


def test_proxy_returns_unavailable_if_a_write_times_out_before_the_client_gives_up(
    proxy_setup: ProxySetup,
) -> None:
    """The client sends the timeout header but doesn't enforce the timeout itself."""
    proxy, members, _ = proxy_setup
    headers = [(":method", "POST"), (":scheme", "http"), (":authority", "proxy")]
    headers += [(":path", "/etcdserverpb.KV/Put"), ("content-type", "application/grpc")]
    body = rpc.PutRequest(key=b"hang").SerializeToString()
    client = H2Connection()
    client.initiate_connection()
    client.send_headers(1, [*headers, ("te", "trailers"), ("grpc-timeout", "50m")])
    client.send_data(1, len(body).to_bytes(5) + body, end_stream=True)
    with socket.create_connection(("127.0.0.1", proxy.port), SECONDS_MAX) as connection:
        responses: list[ResponseReceived] = []
        while not responses:
            connection.sendall(client.data_to_send())
            events = client.receive_data(connection.recv(65536))
            responses = [event for event in events if isinstance(event, ResponseReceived)]
    assert dict(responses[0].headers)[b"grpc-status"] == b"14"
    assert len(members.puts) <= 1


@pytest.mark.parametrize("stopped", ["proxy", "member"])
def test_proxy_returns_unavailable_and_does_not_retry_a_write_during_shutdown(
    proxy_setup: ProxySetup, stopped: str
) -> None:
    proxy, members, stop_members = proxy_setup
    put = KVStub(proxy.channel).Put.future(rpc.PutRequest(key=b"hang"), SECONDS_MAX)
    wait_until(lambda: members.puts, SECONDS_MAX, "a member has the put")
    (proxy.process.terminate if stopped == "proxy" else stop_members)()
    assert put.code() == Code.UNAVAILABLE
    assert members.puts == [b"hang"]
