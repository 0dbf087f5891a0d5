"""Opens a gRPC channel to one endpoint and creates the stubs of etcd's services on it."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from typing import Any

import grpc

from kvserver.client.config import ClientConfig, Endpoint
from kvserver.client.waiting import in_thread
from kvserver.proto import changes_pb2_grpc, clients_pb2_grpc, rpc_pb2_grpc

GENERATED: Any = rpc_pb2_grpc
GENERATED_CHANGES: Any = changes_pb2_grpc
GENERATED_CLIENTS: Any = clients_pb2_grpc

OPTIONS: tuple[tuple[str, Any], ...] = (
    # A member that comes back is found again within seconds, not within gRPC's two minutes.
    ("grpc.initial_reconnect_backoff_ms", 200),
    ("grpc.min_reconnect_backoff_ms", 1000),
    ("grpc.max_reconnect_backoff_ms", 2000),
    # Connect to members directly, ignoring HTTP proxies configured in the environment.
    ("grpc.enable_http_proxy", 0),
    # Two clients with different credentials for one address never share a connection.
    ("grpc.use_local_subchannel_pool", 1),
)


class Stubs:
    """The gRPC stubs of one member's services."""

    def __init__(self, endpoint: Endpoint, config: ClientConfig) -> None:
        self.endpoint = endpoint
        self.channel = open_channel(endpoint, config)
        self.kv: Any = GENERATED.KVStub(self.channel)
        self.watch: Any = GENERATED.WatchStub(self.channel)
        self.lease: Any = GENERATED.LeaseStub(self.channel)
        self.keep_alive_once = _FirstResponse(self.lease.LeaseKeepAlive)
        self.cluster: Any = GENERATED.ClusterStub(self.channel)
        self.maintenance: Any = GENERATED.MaintenanceStub(self.channel)
        self.auth: Any = GENERATED.AuthStub(self.channel)
        self.changes: Any = GENERATED_CHANGES.ChangesStub(self.channel)
        self.clients: Any = GENERATED_CLIENTS.ClientsStub(self.channel)

    def close(self) -> None:
        self.channel.close()


MethodSelector = Callable[[Stubs], Any]
"""A function that selects a gRPC method: `lambda stubs: stubs.kv.Range`."""


class _FirstResponse:
    """Makes a bidirectional method look like a unary one."""

    def __init__(self, method: Any) -> None:
        self._method = method

    def __call__(self, request: Any, **options: Any) -> Any:
        answered = threading.Event()

        def requests() -> Iterator[Any]:
            yield request
            answered.wait()  # etcd's proxy doesn't answer after the end of the requests

        stream = self._method(requests(), **options)
        try:
            return next(stream)
        except StopIteration:
            raise _NoResponse from None
        finally:
            stream.cancel()
            answered.set()

    def future(self, request: Any, **options: Any) -> Future[Any]:
        return in_thread(lambda: self(request, **options))


class _NoResponse(grpc.RpcError):  # type: ignore[misc]
    def code(self) -> grpc.StatusCode:
        return grpc.StatusCode.UNAVAILABLE

    def details(self) -> str:
        return "the stream ended without an answer"


def open_channel(endpoint: Endpoint, config: ClientConfig) -> grpc.Channel:
    options = (
        *OPTIONS,
        ("grpc.max_receive_message_length", config.receive_bytes_max),
        ("grpc.max_send_message_length", config.send_bytes_max),
        ("grpc.keepalive_time_ms", round(config.keepalive_seconds * 1000)),
        ("grpc.keepalive_timeout_ms", round(config.keepalive_timeout_seconds * 1000)),
        *([("grpc.ssl_target_name_override", name)] if (name := config.tls_server_name) else []),
    )
    if not endpoint.is_tls:
        return grpc.insecure_channel(endpoint.target, options=options)
    credentials = grpc.ssl_channel_credentials(
        root_certificates=config.tls_ca,
        private_key=config.tls_key,
        certificate_chain=config.tls_certificate,
    )
    return grpc.secure_channel(endpoint.target, credentials, options=options)
