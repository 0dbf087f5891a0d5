"""`kvctl defrag` never pauses the leader, which alone renews leases."""

from __future__ import annotations

import re
from collections.abc import Iterator

import pytest

from kvserver.client import Client
from kvserver.proto import rpc_pb2
from tests.support.members.clusters import Cluster, cluster_of
from tests.support.members.servers import ETCD, KEYDECK, program
from tests.tools.cli.calling import Result, call

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def mixed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    programs = map(program, (ETCD, ETCD, KEYDECK))
    with cluster_of(tmp_path_factory.mktemp("mixed"), *programs) as cluster:
        yield cluster


@pytest.fixture
def was_leader(monkeypatch: pytest.MonkeyPatch) -> list[bool]:
    """For each defragmentation, whether the member was the leader at that time."""
    found, defragment = [], Client.defragment

    def record(client: Client) -> object:
        status = client.status()
        found.append(status.leader == status.header.member_id)
        return defragment(client)

    monkeypatch.setattr(Client, "defragment", record)
    return found


def defrag(members, *options: str) -> Result:
    urls = ",".join(member.process.client_url for member in members)
    return call("defrag", f"--endpoints={urls}", "--command-timeout=60s", *options)


def test_etcd_leader_comes_last_and_hands_over_once(mixed: Cluster, was_leader) -> None:
    mixed.lead(mixed[0])
    result = defrag(mixed.members)
    assert result.code == 0 and was_leader == [False] * 3
    assert re.findall(r"member\[(.*)\]", result.out)[-1] == mixed[0].process.client_url
    assert result.err.count("Leadership transferred") == 1


def test_etcd_leader_hands_over_while_the_database_is_full(mixed: Cluster, was_leader) -> None:
    mixed.lead(mixed[0])
    alarm = {"memberID": mixed[0].status().header.member_id, "alarm": "NOSPACE"}
    mixed[0].maintenance.Alarm(rpc_pb2.AlarmRequest(action="ACTIVATE", **alarm), timeout=60)
    result = defrag([mixed[0]])
    mixed[0].maintenance.Alarm(rpc_pb2.AlarmRequest(action="DEACTIVATE", **alarm), timeout=60)
    assert result.code == 0 and was_leader == [False]


def test_keydeck_leader_stays_the_leader(mixed: Cluster, was_leader) -> None:
    mixed.lead(mixed[2])
    assert defrag([mixed[2]]).code == 0 and was_leader == [True]


def test_etcd_leader_without_a_successor_needs_a_flag(mixed, was_leader, monkeypatch) -> None:
    mixed.lead(mixed[0])
    monkeypatch.setattr("kvserver.admin.leadership.successor", lambda *_: None)
    refused = defrag(mixed.members)
    assert refused.code == 1 and "--keep-leader" in refused.err and was_leader == [False] * 2
    assert defrag([mixed[0]], "--keep-leader").code == 0 and was_leader[2:] == [True]


def test_only_etcd_member_needs_no_flag(tmp_path, was_leader) -> None:
    with cluster_of(tmp_path, program(ETCD)) as cluster:
        assert defrag(cluster.members).code == 0 and was_leader == [True]
