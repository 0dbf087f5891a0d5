"""Encoded response headers (spec/kv.md H1)."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvserver.proto import rpc_pb2
from kvserver.wire.response_header import ResponseHeaderEncoder

pytestmark = pytest.mark.integration


@given(
    st.integers(1, 2**64 - 1),
    st.integers(1, 2**64 - 1),
    st.integers(0, 2**63 - 1),
    st.integers(1, 2**40),
)
def test_response_header_encodes_to_the_same_bytes_as_with_protobuf(
    cluster: int, member: int, revision: int, term: int
) -> None:
    header = ResponseHeaderEncoder(cluster, member)
    header.set_term(term)
    response = rpc_pb2.PutResponse()
    response.header.cluster_id = cluster
    response.header.member_id = member
    response.header.revision = revision
    response.header.raft_term = term
    assert header(revision) == response.SerializeToString()
