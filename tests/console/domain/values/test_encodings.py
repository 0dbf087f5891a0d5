"""Decoding of gzip, MessagePack and base64."""

import gzip
import json
from base64 import b64encode
from random import Random

import msgpack
import pytest

from console.domain.values.decoders import Decoded, fitting
from kvserver.admin.secrets.secret_masks import MASK, masked
from kvserver.limits import INFLATED_BYTES_MAX

CONTENT = {"size": 2**63, "tags": ["é", None]}
JSON = json.dumps(CONTENT).encode()


def decoded(value: bytes, name: str) -> Decoded:
    return {decoder.name: decoder for decoder in fitting(value)}[name].decode(value)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("gzip", gzip.compress(JSON, mtime=0)),
        ("gzip", gzip.compress(msgpack.packb(CONTENT), mtime=0)),
        ("msgpack", msgpack.packb(CONTENT)),
        ("base64", b64encode(JSON)),
        ("base64", b64encode(gzip.compress(JSON, mtime=0))),
    ],
)
def test_content_is_decoded(name: str, value: bytes) -> None:
    assert json.loads(decoded(value, name).text) == CONTENT


def test_message_pack_types_that_json_lacks_become_text() -> None:
    value = msgpack.packb({1: b"\xff", b"at": msgpack.Timestamp(0), "x": msgpack.ExtType(5, b"a")})
    expected = {"1": "0xff", "at": "1970-01-01T00:00:00+00:00", "x": "extension 5: 0x61"}
    assert json.loads(decoded(value, "msgpack").text) == expected


@pytest.mark.integration
def test_large_gzip_content_is_cut() -> None:
    found = decoded(gzip.compress("é".encode() * INFLATED_BYTES_MAX), "gzip")
    assert found.text.startswith("éé")
    assert (found.is_cut, found.is_size_known) == (True, False)


@pytest.mark.parametrize(
    "value", [gzip.compress(JSON, mtime=0)[:-5], b"\x92\x01", b"\x91\x01\x01", b"disabled"]
)
def test_damaged_or_accidental_encoding_is_not_offered(value: bytes) -> None:
    assert not {"gzip", "msgpack", "base64"} & {decoder.name for decoder in fitting(value)}


@pytest.mark.integration
def test_compressed_bytes_are_not_mistaken_for_a_secret() -> None:
    for seed in range(5):
        content = Random(seed).randbytes(150_000).hex(" ", 2).encode()
        assert decoded(gzip.compress(content, mtime=0), "gzip").unescaped == content.decode()


@pytest.mark.parametrize(
    "value",
    [
        gzip.compress(b"a: 1\n", 0) + gzip.compress(b"password: hunter2\n", 0),
        gzip.compress(b"a: 1\n") + gzip.compress(b"password: hunter2\n"),
        gzip.compress(b"password: hunter2\n" * 9)[:-8] + bytes(8),
        gzip.compress(b"password: hunter2\n" * 9)[:-8],
        gzip.compress(b"password: hunter2\n" * 9) + b"\n",
    ],
    ids=["two plain members", "two members", "wrong checksum", "cut off", "followed by text"],
)
def test_secret_in_unusual_gzip_masks_the_whole_value(value: bytes) -> None:
    assert masked(value) == MASK
