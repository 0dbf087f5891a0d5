"""Messages without a schema are read in order, and hostile ones are rejected."""

from __future__ import annotations

import pytest
from google.protobuf.message import DecodeError
from hypothesis import given
from hypothesis import strategies as st

from kvserver.wire.fields import (
    BYTES,
    FIXED32,
    FIXED64,
    VARINT,
    WireField,
    parse_fields,
    write_field,
)
from kvserver.wire.varint import varint

NUMBERS = st.integers(1, 2**29 - 1)
FIELDS = st.one_of(
    st.tuples(NUMBERS, st.sampled_from([VARINT, FIXED64]), st.integers(0, 2**64 - 1)),
    st.tuples(NUMBERS, st.just(FIXED32), st.integers(0, 2**32 - 1)),
    st.tuples(NUMBERS, st.just(BYTES), st.binary(max_size=200)),
)


@pytest.mark.integration
@given(st.lists(FIELDS))
def test_written_fields_are_read_back_in_order(fields: list[WireField]) -> None:
    assert parse_fields(b"".join(write_field(*field) for field in fields)) == fields


@pytest.mark.parametrize(
    "data",
    [
        pytest.param(b"\x0b\x08\x01\x0c", id="group"),
        pytest.param(b"\x0b" * 500_000 + b"\x0c" * 500_000, id="nested groups"),
        pytest.param(b"\x0c", id="end of no group"),
        pytest.param(b"\x0a" + varint(2**31 - 1) + b"a", id="length beyond the end"),
        pytest.param(b"\x0a" + varint(2**62), id="huge length"),
        pytest.param(b"\x08" + b"\xff" * 11, id="endless varint"),
        pytest.param(b"\x00\x00", id="field number 0"),
        pytest.param(b"\x0e\x00", id="wire type 6"),
    ],
)
def test_field_reader_rejects_malformed_protobuf_messages(data: bytes) -> None:
    with pytest.raises(DecodeError):
        parse_fields(data)


def test_message_with_too_many_fields_is_rejected() -> None:
    assert len(parse_fields(b"\x08\x01" * 3, fields_max=3)) == 3
    with pytest.raises(DecodeError, match="too many fields"):
        parse_fields(b"\x08\x01" * 4, fields_max=3)
