"""The frames in which Keydeck members send a database (spec/peer.md §4.3)."""

from __future__ import annotations

import google_crc32c
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvserver.errors import KeydeckError
from kvserver.rafthttp.row_frames import FRAME_HEAD, body_size, decode_frame, encode_frame

HEAD, BODY = encode_frame(b"lease", [(b"a", b"value"), (b"b", b"")])


@pytest.mark.integration
@given(st.lists(st.tuples(st.binary(min_size=1), st.binary())))
def test_rows_are_decoded_as_they_were_encoded(rows: list[tuple[bytes, bytes]]) -> None:
    head, body = encode_frame(b"key", rows)
    assert body_size(head) == len(body)
    assert decode_frame(head, body) == (b"key", rows)


def test_frame_with_any_changed_byte_is_refused() -> None:
    for at in range(len(BODY)):
        changed = BODY[:at] + bytes([BODY[at] ^ 1]) + BODY[at + 1 :]
        with pytest.raises(KeydeckError, match="checksum"):
            decode_frame(HEAD, changed)


def test_malformed_frame_with_a_correct_checksum_is_refused() -> None:
    _, with_empty_key = encode_frame(b"lease", [(b"", b"value")])
    for body in [*(BODY[:size] for size in range(len(BODY))), BODY + b"x", with_empty_key]:
        with pytest.raises(KeydeckError, match=r"cut off|don't match its length"):
            decode_frame(FRAME_HEAD.pack(len(body), google_crc32c.value(body)), body)


def test_huge_frame_is_refused_before_it_is_read() -> None:
    with pytest.raises(KeydeckError):
        body_size(FRAME_HEAD.pack(2**31, 0))
