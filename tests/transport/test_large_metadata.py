"""Requests with large metadata (spec/wire-api.md §3.2)."""

from __future__ import annotations

import asyncio

import grpc.aio
import hpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvserver.transport.errors import ConnectionFault
from kvserver.transport.http2 import frames, hpack_encoder, huffman
from kvserver.transport.http2.continued_block import ContinuedBlock
from kvserver.transport.limits import TransportLimits
from tests.transport.raw import REQUEST, RawClient, replaced
from tests.transport.running import WAIT_SECONDS, running

TOKEN = "t" * 1_048_000
FRAME_BYTES = frames.FRAME_BYTES_DEFAULT


def call(client: RawClient, stream_id: int, fields: list[tuple[str, str]]) -> None:
    block = hpack.Encoder().encode([(*field, True) for field in fields], huffman=False)
    send_block(client, stream_id, block)


def send_block(client: RawClient, stream_id: int, block: bytes) -> None:
    for start in range(0, len(block), FRAME_BYTES):
        kind = frames.CONTINUATION if start else frames.HEADERS
        flags = frames.END_HEADERS if start + FRAME_BYTES >= len(block) else 0
        client.send(frames.frame(kind, flags, stream_id, block[start : start + FRAME_BYTES]))
    client.send_message(stream_id, b"x")


async def test_megabyte_of_metadata_reaches_the_handler() -> None:
    async with running() as run, grpc.aio.insecure_channel(run.target) as channel:
        echo = channel.unary_unary("/pkg.Svc/Echo")
        assert await echo(b"x", metadata=[("token", TOKEN)], timeout=WAIT_SECONDS) == b"x"
        assert run.service.calls[0].metadata["token"] == TOKEN


@pytest.mark.integration
async def test_megabyte_of_http1_headers_is_accepted() -> None:
    async with running() as run:
        reader, writer = await asyncio.open_connection("127.0.0.1", run.port)
        for _ in range(2):
            writer.write(f"GET / HTTP/1.1\r\nAuthorization: {TOKEN}\r\n\r\n".encode())
            await asyncio.wait_for(reader.readuntil(b"GET /  0"), WAIT_SECONDS)
        writer.close()


@pytest.mark.parametrize(
    "fields",
    [
        [*REQUEST, ("token", TOKEN + "t" * 10_000)],
        [*REQUEST, *[("x", "y")] * 5000],
        replaced(path="/" * 40_000),
    ],
    ids=["bytes", "fields", "path"],
)
async def test_oversized_metadata_fails_only_its_own_stream(
    fields: list[tuple[str, str]],
) -> None:
    async with running() as run:
        client = await RawClient.connect(run.port)
        call(client, 1, fields)
        answer = await client.answered(1)
        assert (answer[":status"], answer["grpc-status"]) == ("431", "8")
        client.call(3, b"x")
        assert (await client.answered(3))["grpc-status"] == "0"
        await client.close()


async def test_endless_http1_trailer_is_refused() -> None:
    async with running(TransportLimits(header_list_bytes_max=10_000)) as run:
        reader, writer = await asyncio.open_connection("127.0.0.1", run.port)
        writer.write(b"POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n0\r\nX: ")
        writer.write(b"x" * 20_000)
        assert b" 431 " in await asyncio.wait_for(reader.readline(), WAIT_SECONDS)
        writer.close()


async def test_long_huffman_string_is_decoded_frame_by_frame(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    sizes: list[int] = []
    decode_part = huffman.decode_part

    def counted(data: bytes, state: int, is_last: bool) -> tuple[bytes, int]:
        sizes.append(len(data))
        return decode_part(data, state, is_last)

    monkeypatch.setattr(huffman, "decode_part", counted)
    code = hpack.Encoder().huffman_coder.encode(b"t" * 8) * 20_000  # eight codes fill whole bytes
    head = hpack.Encoder().encode(REQUEST) + b"\x00\x05token"
    block = head + hpack_encoder.integer(len(code), 7, 0x80) + code
    async with running() as run:
        client = await RawClient.connect(run.port)
        send_block(client, 1, block)
        assert (await client.answered(1))["grpc-status"] == "0"
        assert run.service.calls[0].metadata["token"] == "t" * 160_000
        assert max(sizes) == FRAME_BYTES
        await client.close()


@pytest.mark.integration
@given(
    st.lists(
        st.tuples(st.sampled_from([b"te", b"x", b"cookie"]), st.binary(max_size=300), st.booleans())
    ),
    st.booleans(),
    st.integers(1, 50),
)
def test_fragmented_header_block_decodes_to_the_same_fields(
    fields: list[tuple[bytes, bytes, bool]], is_huffman: bool, size: int
) -> None:
    encoder = hpack.Encoder()
    encoder.header_table_size = 1000
    complete_block = encoder.encode(2 * fields, huffman=is_huffman)
    block = ContinuedBlock(1, 0, TransportLimits())
    for start in range(0, len(complete_block), size):
        block.feed(complete_block[start : start + size])
    decoded = hpack.Decoder(2**30).decode(block.finish(), raw=True)
    assert decoded == [field[:2] for field in 2 * fields]


@pytest.mark.parametrize("data", [b"\xff", b"\x00", b"\x00\x01a\x05abc", b"\x01\x81\x00"])
def test_truncated_or_badly_padded_header_block_is_rejected(data: bytes) -> None:
    block = ContinuedBlock(1, 0, TransportLimits())
    with pytest.raises(ConnectionFault):
        block.feed(data)
        block.finish()
