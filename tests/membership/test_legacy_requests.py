"""Compares v2 requests with bytes recorded from etcd 3.5.1 (spec/raft-wire.md §5)."""

from __future__ import annotations

from kvserver.membership.legacy_requests import put_attributes, put_version

TAIL = "2800320038004800500058006000680070007800800100"
MEMBER = 0x58D52BB3814A8973


def test_v2_requests_are_encoded_exactly_as_by_etcd() -> None:
    request = put_attributes(MEMBER, "m1", ("http://127.0.0.1:4521",))
    request.ID = 0x8973A2079F2E9501
    assert request.SerializeToString().hex() == (
        "0881aabaf9f9c0e8b9890112035055541a262f302f6d656d626572732f3538643532626233383134613839373"
        "32f617474726962757465732234"
        + b'{"name":"m1","clientURLs":["http://127.0.0.1:4521"]}'.hex()
        + TAIL
    )
    version = put_version("3.5.0")
    version.ID = 0x8973A2079F2E9504
    expected = "0884aabaf9f9c0e8b9890112035055541a0a2f302f76657273696f6e2205332e352e30" + TAIL
    assert version.SerializeToString().hex() == expected
