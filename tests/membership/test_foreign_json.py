"""JSON that other members have written is read as Go reads it, or refused with one error type."""

from __future__ import annotations

import pytest

from kvserver.errors import KeydeckError
from kvserver.membership.codec import decode_conf_state, decode_member, encode_member
from kvserver.membership.legacy_image import decode_legacy_image
from kvserver.version import minor_version

DEEP = b"[" * 100_000


@pytest.mark.parametrize(
    "record",
    [
        b"{}",
        b'{"id":[]}',
        b'{"id":1e999}',
        b'{"id":-1}',
        b'{"id":true}',
        b'{"id":1,"peerURLs":[1]}',
        b'{"id":1,"clientURLs":"text"}',
        pytest.param(DEEP, id="deep"),
    ],
)
def test_member_json_with_wrong_types_is_refused(record: bytes) -> None:
    with pytest.raises(ValueError, match=r"JSON|ID"):
        decode_member(record)


def test_member_with_invalid_unicode_can_be_stored() -> None:
    member = decode_member(b'{"ID":1,"Name":"\\ud800\xff","peerURLs":null}')
    assert encode_member(member) == '{"id":1,"peerURLs":[],"name":"\ufffd\ufffd"}'.encode()


@pytest.mark.parametrize("record", [b"1", b'{"voters":["a"]}', b'{"voters":[-1]}'])
def test_conf_state_json_with_wrong_types_is_rejected(record: bytes) -> None:
    with pytest.raises(ValueError, match="JSON"):
        decode_conf_state(record)


def test_deeply_nested_v2_store_json_is_refused() -> None:
    with pytest.raises(KeydeckError, match="nested too deeply"):
        decode_legacy_image(DEEP)


def test_version_with_thousands_of_digits_is_invalid() -> None:
    assert minor_version("3." + "9" * 5000 + ".0") is None
