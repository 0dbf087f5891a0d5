"""Encodes response headers: field 1 of every response.

The cluster ID and the member ID never change, and the term rarely does. Their encodings are cached,
so usually only the revision has to be encoded (spec/kv.md H1).
"""

from __future__ import annotations

from kvserver.wire.varint import number_field, varint


class ResponseHeaderEncoder:
    """Encodes `header { cluster_id member_id revision raft_term }` with its tag and length.

    The protobuf tags are 0x0a for `header`, and 0x08, 0x10, 0x18 and 0x20 for its four fields."""

    __slots__ = ("_encoded", "_encoded_ids", "_encoded_term", "_revision", "_term")

    def __init__(self, cluster_id: int, member_id: int) -> None:
        self._encoded_ids = b"\x08" + varint(cluster_id) + b"\x10" + varint(member_id)
        self._term = 0
        self._encoded_term = b""
        self._revision = -1
        self._encoded = b""
        """The most recently encoded header, which is reused until the revision or term changes."""

    def set_term(self, term: int) -> None:
        if term != self._term:
            self._term = term
            self._revision = -1
            self._encoded_term = b"\x20" + varint(term)

    def __call__(self, revision: int) -> bytes:
        if revision == self._revision:
            return self._encoded
        body = b"%b%b%b" % (self._encoded_ids, number_field(b"\x18", revision), self._encoded_term)
        self._revision = revision
        self._encoded = encoded = b"\x0a%b%b" % (varint(len(body)), body)
        return encoded
