"""`kvctl clients`: listing and disconnecting clients."""

from __future__ import annotations

import json
import threading
from collections.abc import Callable, Iterator

import grpc
import pytest

from kvserver.client import CallFailed, Client
from kvserver.proto import rpc_pb2
from tests.support import grpc_stubs
from tests.support.members.servers import ServerProcess
from tests.tools.cli.calling import Result

pytestmark = pytest.mark.integration

Run = Callable[..., Result]
Done = Callable[..., str]


@pytest.fixture
def watch(server: ServerProcess) -> Iterator[grpc.Call]:
    """A watch of all keys below jobs/ by a client with a name."""
    options = [("grpc.primary_user_agent", "cron/1"), ("grpc.use_local_subchannel_pool", 1)]
    with grpc.insecure_channel(server.client_url.removeprefix("http://"), options) as channel:
        create = rpc_pb2.WatchCreateRequest(key=b"jobs/", range_end=b"jobs0")
        request = rpc_pb2.WatchRequest(create_request=create)
        watch = grpc_stubs.WatchStub(channel).Watch(iter([request]))
        assert next(watch).created
        yield watch


def address_of(done: Done) -> str:
    listed = json.loads(done("clients", "list", "-w", "json"))
    [address] = [client["address"] for client in listed if client["agent"].startswith("cron/1")]
    return address


def test_clients_command_lists_and_cancels_the_watch_of_a_client(
    watch: grpc.Call, kvctl: Run, done: Done
) -> None:
    address = address_of(done)
    title, client, shown = done("clients", "list", address).splitlines()
    assert title.startswith("ADDRESS")
    assert client.startswith(address) and "cron/1" in client
    assert shown.endswith(": under 'jobs/'")
    name = shown.split()[1].rstrip(":")
    done("clients", "cancel-watch", address, name)
    assert next(watch).canceled
    again = kvctl("clients", "cancel-watch", address, name)
    assert again.code == 1 and "there is no such watch" in again.err


def test_cancelled_watch_of_our_client_ends_alone(
    server: ServerProcess, kvctl: Run, done: Done
) -> None:
    with Client(server.client_url, timeout_seconds=60) as etcd:
        cancelled, other = etcd.watch("cancelled"), etcd.watch("other")
        etcd.put("other", "1")
        assert other.get(60)  # so both watches exist
        for client in json.loads(done("clients", "list", "-w", "json")):
            for line in kvctl("clients", "list", client["address"]).out.splitlines():
                if "'cancelled'" in line:
                    done("clients", "cancel-watch", client["address"], line.split()[1].rstrip(":"))
        with pytest.raises(CallFailed, match="administrator has cancelled"):
            cancelled.get(60)
        etcd.put("other", "2")
        assert other.get(60).kv.value == b"2"


def test_clients_disconnect_closes_the_connection(watch: grpc.Call, kvctl: Run, done: Done) -> None:
    address = address_of(done)
    assert done("clients", "disconnect", address) == f"Disconnected {address}\n"
    with pytest.raises(grpc.RpcError):
        next(watch)
    again = kvctl("clients", "disconnect", address)
    assert again.code == 1 and "no client is connected from" in again.err


def test_top_shows_the_busiest_clients_and_keys(server: ServerProcess, done: Done) -> None:
    """Keys that look like rich's markup are shown too."""
    channel = grpc.insecure_channel(server.client_url.removeprefix("http://"))
    get = grpc_stubs.KVStub(channel).Range
    is_over = threading.Event()

    def read() -> None:
        while not is_over.wait(0.02):
            get(rpc_pb2.RangeRequest(key=b"[/busy]"))

    reader = threading.Thread(target=read)
    reader.start()
    try:
        shown = done("top", "--interval=1")
    finally:
        is_over.set()
        reader.join()
        channel.close()
    assert "Busiest clients" in shown
    assert "'[/busy]'" in shown.split("Busiest keys")[1]
