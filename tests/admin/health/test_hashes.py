"""Members with the same numbers of keys and revisions, but with different values."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

import pytest

from kvserver.admin.health.facts import Server
from kvserver.admin.health.revision_check import ETCD_HASHED_BYTES_MAX, check_hashes
from kvserver.client import Client
from tests.support.members.clusters import running_cluster
from tests.support.members.observations import health_of, responding
from tests.support.members.servers import KEYDECK


@pytest.fixture(scope="module")
def clients(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Client]]:
    """Three separate members, of which the last has another value."""
    with (
        running_cluster(KEYDECK, tmp_path_factory.mktemp("m1")) as [m1],
        running_cluster(KEYDECK, tmp_path_factory.mktemp("m2")) as [m2],
        running_cluster(KEYDECK, tmp_path_factory.mktemp("m3")) as [m3],
        m1.client() as first,
        m2.client() as second,
        m3.client() as third,
    ):
        for client, value in ((first, "right"), (second, "right"), (third, "wrong")):
            client.put("key", value)
        yield [first, second, third]


def members_of(clients: list[Client], **status):
    return [
        replace(
            responding(number, revision=2, **status),
            id=client.status().header.member_id,
            reached_at=str(client.config.endpoints[0]),
        )
        for number, client in enumerate(clients, start=1)
    ]


def findings(clients: list[Client], **status):
    return list(check_hashes(clients[0], health_of(members_of(clients, **status))))


@pytest.mark.integration
def test_equal_members_give_no_finding(clients: list[Client]) -> None:
    assert findings(clients[:2]) == []


@pytest.mark.parametrize(
    ("server", "size_bytes"), [(Server.ETCD, 4096), (Server.KEYDECK, ETCD_HASHED_BYTES_MAX + 1)]
)
def test_member_with_another_value_is_named(clients, server, size_bytes) -> None:
    [finding] = findings(clients, server=server, db_in_use_bytes=size_bytes)
    assert finding.id == "data-corrupt"
    assert finding.summary == "The data of m3 differs from that of the majority."


def test_large_etcd_is_not_hashed_and_the_finding_says_so(clients: list[Client]) -> None:
    [finding] = findings(clients, server=Server.ETCD, db_in_use_bytes=ETCD_HASHED_BYTES_MAX + 1)
    assert finding.id == "data-not-compared"


def test_member_that_returns_no_hash_is_named(clients: list[Client]) -> None:
    members = members_of(clients)
    members[2] = replace(members[2], reached_at="http://127.0.0.1:1")
    [finding] = check_hashes(clients[0], health_of(members))
    assert finding.id == "data-not-compared"
    assert finding.summary.startswith("The data of m3 wasn't compared, because the request for")


def test_member_that_is_down_is_named(clients: list[Client]) -> None:
    members = members_of(clients)
    members[2] = replace(members[2], status=None, reached_at="")
    [finding] = check_hashes(clients[0], health_of(members))
    assert finding.summary.startswith("The data of m3 wasn't compared")


@pytest.mark.integration
def test_members_with_different_compactions_are_not_compared(tmp_path) -> None:
    with (
        running_cluster(KEYDECK, tmp_path / "m1") as [m1],
        running_cluster(KEYDECK, tmp_path / "m2") as [m2],
        m1.client() as first,
        m2.client() as second,
    ):
        first.put("key", "right")
        second.put("key", "wrong")
        first.compact(1)
        [finding] = findings([first, second])
    assert "compacted to different revisions" in finding.summary
