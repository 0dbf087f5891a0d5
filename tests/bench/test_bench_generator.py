"""The load generator counts responses and accepts no errors."""

from __future__ import annotations

import asyncio

import pytest
from hpack import Decoder, Encoder

from bench import requests
from bench.connection import Address, ReplyFailed, keeps_table_unchanged
from bench.frames import Script, deadline_blocks, header_blocks
from bench.load import ConnectionGroup, percentile
from bench.measures import Sample
from bench.report import Samples, table
from bench.targets import Security
from kvserver.proto import rpc_pb2 as rpc
from kvserver.tls import ServerTls, TlsSettings
from kvserver.transport import Server
from tests.support.etcd_binaries import etcd_release
from tests.support.servers import etcd_server, running
from tests.transport.running import Service


def test_repeated_hpack_header_blocks_are_short_and_decode_like_the_first_block() -> None:
    blocks, decoder = header_blocks("/a/B", "host:1"), Decoder()
    decoded = [decoder.decode(next(blocks)) for _ in range(3)]
    assert decoded[0] == decoded[1] == decoded[2]
    assert len(next(blocks)) < 10


def test_load_generator_sends_a_different_deadline_with_each_call() -> None:
    blocks, decoder = deadline_blocks("/a/B", "host:1"), Decoder()
    timeouts = [dict(decoder.decode(next(blocks)))["grpc-timeout"] for _ in range(300)]
    assert len(set(timeouts)) == 300


def test_header_blocks_that_change_the_hpack_dynamic_table_are_detected() -> None:
    encoder = Encoder()
    literal = encoder.encode([("grpc-status", "0")])
    assert not keeps_table_unchanged(literal)
    assert keeps_table_unchanged(encoder.encode([("grpc-status", "0")]))
    # RFC 7541 §6.2.2, §6.2.3 and §6.3: without indexing, never indexed, a new table size.
    assert keeps_table_unchanged(b"\x00\x01a\x01b" + b"\x0f\x30\x01b" + b"\x10\x01a\x01b\x88")
    assert not keeps_table_unchanged(b"\x88\x3f\xe1\x1f")


def test_buffer_of_encoded_calls_can_be_split_between_any_two_calls() -> None:
    bodies = requests.put_bodies(0, 5)
    script = Script(header_blocks("/a/B", "host:1"), bodies, 1)
    assert script.count == 5
    assert script.offsets[-1] == len(script.data)
    for number, body in enumerate(bodies):
        call = bytes(script.data[script.offsets[number] : script.offsets[number + 1]])
        assert call.endswith(body)
        assert int.from_bytes(call[5:9], "big") == 2 * number + 1


def test_hand_encoded_request_bodies_equal_the_protobuf_encoding() -> None:
    put = rpc.PutRequest(key=requests.key(7), value=requests.VALUE)
    assert requests.put_bodies(7, 1) == [put.SerializeToString(deterministic=True)]
    read = rpc.RangeRequest.FromString(requests.get_bodies(100, 3, serializable=True)[2])
    assert (read.key, read.serializable) == (requests.key(2 * 7919 % 100), True)


def test_percentile_is_correct_for_unsorted_values() -> None:
    values = [float(number) for number in range(100, 0, -1)]
    assert (percentile(values, 0.5), percentile(values, 0.99)) == (51.0, 100.0)


def test_benchmark_report_shows_the_ratios_between_median_results() -> None:
    samples = Samples(("etcd", "Keydeck"))
    for side, rate in ((0, 100.0), (0, 200.0), (0, 110.0), (1, 330.0)):
        samples.add(side, Sample({"put 100x10": rate}))
    assert "| put 100x10 ↑ | 110.0 /s | 330.0 /s | 3.00 | ≥ 2.5 |" in table(samples, ["title"])


@pytest.mark.processes
def test_load_generator_counts_responses_and_raises_on_errors(tmp_path) -> None:  # type: ignore[no-untyped-def]
    with running(etcd_server(etcd_release(), tmp_path / "data")) as server:
        address = Address("127.0.0.1", server.client_port)
        with ConnectionGroup(address, requests.PUT, 3) as group:
            group.prepare(requests.put_bodies(0, 100))
            assert group.run(4).calls == 100
        with ConnectionGroup(address, requests.PUT, 1) as group:
            group.prepare([b""])
            with pytest.raises(ReplyFailed, match=r"grpc-status 3.*key is not provided"):
                group.run(1)


async def test_load_generator_counts_all_responses_over_tls(tmp_path) -> None:  # type: ignore[no-untyped-def]
    """The generator must also read records that OpenSSL has buffered, which `select` doesn't
    report."""
    security = Security.with_tls(tmp_path)
    flags = dict(flag.removeprefix("--").split("=", 1) for flag in security.flags)
    settings = TlsSettings(cert_file=flags["cert-file"], key_file=flags["key-file"])
    service = Service()
    server = Server(service.methods())
    tls = ServerTls(settings, print)
    _, port = await server.listen_tcp("127.0.0.1", 0, tls)

    def load() -> int:
        with ConnectionGroup(
            Address("127.0.0.1", port, security.context), "/pkg.Svc/Echo", 2
        ) as group:
            group.prepare([b"x" * 5000] * 200)
            result = group.run(20)
            assert result.data_bytes == 200 * 5005
            return result.calls

    assert await asyncio.to_thread(load) == 200
    await server.drain(0)
