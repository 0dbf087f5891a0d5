"""Clients behave the same through `kvserver gateway` and `kvserver grpc-proxy` as without them."""

from __future__ import annotations

import json
import subprocess
import sys
import threading
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

import grpc
import pytest

from kvserver.client import Client, ClientConfig, Endpoint
from kvserver.client.resumable_watch import Events, Progress, ResumableWatch
from kvserver.proto import rpc_pb2
from kvserver.proto.rpc_pb2_grpc import KVStub
from tests.compat.etcdctl import Ctl, Twins
from tests.compat.etcdctl_scripts import SCRIPTS
from tests.compat.members import quick_directory, run_etcd3_session
from tests.support.etcd_binaries import etcd_release
from tests.support.proxies import running_proxy
from tests.support.servers import ServerProcess, make_subject, wait_until
from tests.support.wire import nested_put

pytestmark = pytest.mark.processes

SECONDS_MAX = 60.0
PROXIES = ("gateway", "grpc-proxy")


@contextmanager
def proxy(kind: str, member: ServerProcess, *flags: str) -> Iterator[int]:
    """Start a proxy for the member and for an unresponsive endpoint; yield the proxy's port."""
    with running_proxy(kind, ["127.0.0.1:1", member.endpoint], *flags) as running:
        yield running.port


@pytest.fixture(scope="module")
def member(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServerProcess]:
    with quick_directory(tmp_path_factory.mktemp("proxied")) as directory:
        server = make_subject(directory / "data")
        server.start()
        yield server
        server.terminate()


class ProxyCtl(Ctl):
    """Runs etcdctl against a proxy's port."""

    port = 0

    def arguments(self, command: str) -> list[str]:
        return [f"--endpoints=127.0.0.1:{self.port}", *super().arguments(command)[1:]]


@pytest.fixture(scope="module", params=PROXIES)
def twins(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Twins]:
    """Two members of the same kind; the second one is used through a proxy."""
    etcdctl = etcd_release().etcdctl
    with ExitStack() as ends:
        directory = ends.enter_context(quick_directory(tmp_path_factory.mktemp("twins")))
        members = [make_subject(directory / name / "data") for name in ("plain", "fronted")]
        for server in members:
            server.start()
            ends.callback(server.terminate)
        fronted = ProxyCtl(etcdctl, members[1])
        fronted.port = ends.enter_context(proxy(request.param, members[1]))
        yield Twins(Ctl(etcdctl, members[0]), fronted)


@pytest.mark.parametrize("script", SCRIPTS)
def test_etcdctl_prints_the_same_output_through_a_proxy_as_directly(
    twins: Twins, script: Callable[[Twins], None]
) -> None:
    script(twins)


@pytest.mark.parametrize("kind", PROXIES)
def test_etcd3_client_gives_the_same_output_through_a_proxy_as_directly(
    kind: str, tmp_path: Path
) -> None:
    outputs = []
    for name in ("plain", "fronted"):
        with quick_directory(tmp_path) as directory, ExitStack() as ends:
            server = make_subject(directory / name / "data")
            server.start()
            ends.callback(server.terminate)
            if name == "fronted":
                server.client_port = ends.enter_context(
                    proxy(kind, server, *["--advertise-client-url="] * (kind == "grpc-proxy"))
                )
            outputs.append(run_etcd3_session(server))
    assert outputs[0] == outputs[1]


# -- the gRPC proxy


Ask = Callable[[rpc_pb2.RangeRequest], rpc_pb2.RangeResponse]


def client_at(port: int) -> Client:
    return Client(ClientConfig((Endpoint("127.0.0.1", port),)))


def put(client: Client, key: bytes, value: bytes = b"v") -> int:
    request = rpc_pb2.PutRequest(key=key, value=value)
    return int(client.write(lambda s: s.kv.Put, request, SECONDS_MAX).header.revision)


def get(client: Client, **fields: object) -> rpc_pb2.RangeResponse:
    request = rpc_pb2.RangeRequest(**fields)  # type: ignore[arg-type]
    response: rpc_pb2.RangeResponse = client.read(lambda s: s.kv.Range, request, SECONDS_MAX)
    return response


def metric(port: int, name: str) -> float:
    page = urllib.request.urlopen(f"http://127.0.0.1:{port}/proxy/metrics", timeout=SECONDS_MAX)
    lines: Sequence[str] = page.read().decode().splitlines()
    return next(float(line.split()[1]) for line in lines if line.startswith(f"{name} "))


def test_grpc_proxy_confines_clients_to_its_namespace(member: ServerProcess) -> None:
    direct = client_at(member.client_port)
    put(direct, b"other", b"hidden")
    with proxy("grpc-proxy", member, "--namespace=/team/") as port:
        inside = client_at(port)
        put(inside, b"a", b"1")
        assert get(direct, key=b"/team/a").kvs[0].value == b"1"
        assert [kv.key for kv in get(inside, key=b"\0", range_end=b"\0").kvs] == [b"a"]
        with grpc.insecure_channel(f"127.0.0.1:{port}") as channel:
            parts = KVStub(channel).RangeStream(rpc_pb2.RangeRequest(key=b"a"), SECONDS_MAX)
            assert [kv.key for part in parts for kv in part.range_response.kvs] == [b"a"]
            channel.unary_unary("/etcdserverpb.KV/Txn")(nested_put(128, b"deep"), SECONDS_MAX)
        deep = rpc_pb2.DeleteRangeRequest(key=b"/team/deep")
        assert direct.write(lambda s: s.kv.DeleteRange, deep, SECONDS_MAX).deleted == 1
        txn = rpc_pb2.TxnRequest(
            compare=[rpc_pb2.Compare(key=b"a", target=rpc_pb2.Compare.VERSION, version=1)],
            success=[rpc_pb2.RequestOp(request_range=rpc_pb2.RangeRequest(key=b"a"))],
        )
        response = inside.write(lambda s: s.kv.Txn, txn, SECONDS_MAX)
        assert response.succeeded
        assert response.responses[0].response_range.kvs[0].key == b"a"
        deletion = rpc_pb2.DeleteRangeRequest(key=b"\0", range_end=b"\0")
        assert inside.write(lambda s: s.kv.DeleteRange, deletion, SECONDS_MAX).deleted == 1
        assert get(direct, key=b"other").count == 1
        inside.close()
    direct.close()


def test_serializable_reads_are_cached_until_the_key_is_written(member: ServerProcess) -> None:
    with proxy("grpc-proxy", member) as port:
        client = client_at(port)
        put(client, b"cached", b"1")
        for _ in range(3):
            assert get(client, key=b"cached", serializable=True).kvs[0].value == b"1"
        assert metric(port, "etcd_grpc_proxy_cache_hits_total") == 2
        put(client, b"cached", b"2")
        assert get(client, key=b"cached", serializable=True).kvs[0].value == b"2"
        client.close()


def test_grpc_proxy_combines_identical_watches_into_one(member: ServerProcess) -> None:
    """Clients that begin with an earlier revision get all events too, and then join the others."""
    with proxy("grpc-proxy", member) as port:
        writer = client_at(port)
        first = put(writer, b"shared/1")
        seen: list[list[bytes]] = [[] for _ in range(4)]
        ready = threading.Semaphore(0)

        def follow(number: int) -> None:
            request = rpc_pb2.WatchCreateRequest(key=b"shared/", range_end=b"shared0")
            start = first if number % 2 else put(writer, b"unrelated") + 1
            for item in ResumableWatch(client_at(port).transport, request, start=start):
                if isinstance(item, Progress):
                    ready.release()
                elif isinstance(item, Events):
                    seen[number] += [event.kv.key for event in item.events]

        for number in range(4):
            threading.Thread(target=follow, args=(number,), daemon=True).start()
        for _ in seen:
            assert ready.acquire(timeout=SECONDS_MAX)
        wait_until(lambda: seen[1] == seen[3] == [b"shared/1"], SECONDS_MAX, "the old event")
        put(writer, b"shared/2")
        put(writer, b"shared/3")
        new = [b"shared/2", b"shared/3"]
        wait_until(lambda: seen[0] == seen[2] == new, SECONDS_MAX, "new events")
        wait_until(lambda: seen[1] == seen[3] == [b"shared/1", *new], SECONDS_MAX, "all events")
        assert metric(port, "etcd_grpc_proxy_watchers_coalescing_total") == 3
        writer.close()


def test_grpc_proxy_member_list_returns_the_registered_proxies(member: ServerProcess) -> None:
    flags = ("--resolver-prefix=/proxies", "--resolver-ttl=60")
    with (
        proxy("grpc-proxy", member, *flags, "--advertise-client-url=one:1") as first,
        proxy("grpc-proxy", member, *flags, "--advertise-client-url=two:2"),
    ):
        client = client_at(first)

        def urls() -> list[str]:
            request = rpc_pb2.MemberListRequest()
            found = client.read(lambda s: s.cluster.MemberList, request, SECONDS_MAX).members
            return [url for proxy_member in found for url in proxy_member.clientURLs]

        wait_until(lambda: urls() == ["one:1", "two:2"], SECONDS_MAX, "both proxies")
        stored = get(client, key=b"/proxies/one:1").kvs[0].value
        assert json.loads(stored)["Addr"] == "one:1"
        client.close()


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        (["gateway", "start", "--endpoints=foo"], 'error parsing endpoint "foo"'),
        (["gateway", "start", "--endpoints=127.0.0.1:23790"], "should not resolve to the gateway"),
        (["grpc-proxy", "start", "--resolver-prefix=x"], "invalid resolver-ttl 0"),
        (["grpc-proxy", "start", "--resolver-ttl=5"], 'invalid resolver-prefix ""'),
        (["grpc-proxy", "start", "--tls-min-version=TLS9"], "tls-min-version is invalid"),
        (["grpc-proxy", "start", "--cacert=/no/file"], "open /no/file: no such file or directory"),
        (["grpc-proxy", "start", "--bogus"], "unknown flag: --bogus"),
    ],
)
def test_proxy_with_invalid_options_exits_with_an_error_message(
    arguments: list[str], error: str
) -> None:
    ended = subprocess.run(
        [sys.executable, "-m", "kvserver", *arguments],
        capture_output=True,
        text=True,
        timeout=SECONDS_MAX,
    )
    assert ended.returncode == 1
    assert ended.stderr.startswith("Error: ")
    assert error in ended.stderr
