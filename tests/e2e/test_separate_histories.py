"""Members with different histories stay apart (spec/cluster.md §2.1, §2.4)."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import grpc
import pytest

from kvserver.admin.health.diagnosis import diagnose
from kvserver.admin.health.observer import Observer
from kvserver.client import Client
from kvserver.proto import rpc_pb2 as rpc
from kvserver.raft.codec import encode_message
from kvserver.raft.types import Message, MessageType
from kvserver.rafthttp.admission.identity import Identity
from tests.support.grpc_stubs import WatchStub
from tests.support.members.clusters import Cluster, ClusterMember, cluster_of, restore_in_place
from tests.support.members.servers import KEYDECK_COMMAND, kinds, program, refusal, wait_until
from tests.support.mistakes.site import has_started

LAX = ("--strict-reconfig-check=false",)
FORCE = "--force-new-cluster"


@pytest.fixture
def grown(tmp_path: Path) -> Iterator[Cluster]:
    """A cluster of two members, whose first member has created it alone."""
    with cluster_of(tmp_path, KEYDECK_COMMAND, flags=LAX) as cluster:
        grow(cluster, "m1")
        cluster.wait_equal(cluster[0].put(b"k", b"old"))
        yield cluster


def grow(cluster: Cluster, name: str, command=KEYDECK_COMMAND) -> ClusterMember:
    joiner = Cluster(cluster.running(), cluster.directory).joiner(name, command, LAX)
    cluster.members.append(joiner)
    cluster[0].add(joiner.peer_url)
    joiner.process.start()
    return joiner


def force(cluster: Cluster, *flags: str) -> None:
    for member in reversed(cluster.members):
        member.process.terminate()
    cluster[0].process.flags = (*LAX, FORCE, *flags)
    cluster[0].process.start()


def assert_rejected(request: Request) -> None:
    with pytest.raises(HTTPError, match="412") as rejection:
        urlopen(request, timeout=60)
    rejection.value.close()


def test_emptied_founder_pauses_while_a_former_peer_runs(grown: Cluster) -> None:
    founder, peer = grown.members
    old_id = founder.status().header.cluster_id
    peer.process.kill()
    founder.process.kill()
    shutil.rmtree(founder.process.data_dir)
    founder.process.start()
    assert founder.status().header.cluster_id != old_id
    founder.put(b"k", b"new")

    peer.process.spawn()
    reason = f"{peer.peer_url} knows it from an earlier cluster"
    wait_until(lambda: reason in founder.process.log(), 60, "the founder pauses")
    founder.process.kill()
    founder.process.spawn()
    wait_until(lambda: reason in founder.process.log(), 60, "the founder pauses again")
    assert not founder.process.answers()
    peer.process.kill()
    assert founder.get(b"k") == b"new"


def test_former_peer_neither_stops_nor_joins_a_restored_member(grown, tmp_path: Path) -> None:
    founder, peer = grown.members
    old_id = founder.status().header.cluster_id
    with founder.process.client() as client, (tmp_path / "saved.db").open("wb") as file:
        client.snapshot(file)
    restore_in_place(founder.process, tmp_path / "saved.db")
    header = founder.status().header
    assert header.cluster_id != old_id
    # The peer sends this request too, but the test couldn't tell when.
    headers = Identity(1, old_id).request_headers(to=header.member_id)
    assert_rejected(Request(f"{founder.peer_url}/raft/stream/message/1", headers=headers))
    founder.put(b"k", b"restored")
    assert peer.get(b"k", serializable=True) == b"old"

    # An earlier restore may have raised the revision further than this one.
    ahead = rpc.WatchCreateRequest(key=b"k", start_revision=header.revision + 10**9)
    responses = WatchStub(founder.stubs()).Watch(iter([rpc.WatchRequest(create_request=ahead)]), 60)
    assert next(r for r in responses if r.canceled).compact_revision == header.revision


@pytest.mark.parametrize("kind", kinds())
def test_member_added_after_a_forced_start_has_the_raised_revisions(tmp_path: Path, kind) -> None:
    with cluster_of(tmp_path, KEYDECK_COMMAND, program(kind), flags=LAX) as cluster:
        survivor = cluster[0]
        seen = survivor.put(b"k", b"v")
        force(cluster)
        raised = survivor.status().header.revision
        assert raised > 10**12
        with pytest.raises(grpc.RpcError, match="compacted"):
            survivor.kv.Range(rpc.RangeRequest(key=b"k", revision=seen))
        survivor.process.kill()
        survivor.process.start()  # still with the flag
        assert survivor.put(b"alone", b"v") == raised + 1

        joiner = grow(cluster, "new", program(kind))
        assert joiner.put(b"together", b"v") == raised + 2
        assert len(cluster.wait_equal(raised + 2)) == 1
        assert joiner.get(b"k") == b"v"


def test_forgotten_flag_is_refused_until_a_start_without_it(grown: Cluster) -> None:
    survivor = grown[0]
    force(grown, "--keep-revisions")
    assert survivor.put(b"k", b"alone") == 3
    grow(grown, "new").process.kill()
    survivor.process.kill()
    assert "also set at the previous start" in refusal(survivor.process)

    survivor.process.flags = LAX
    survivor.process.spawn()
    wait_until(lambda: has_started(survivor.process), 60, "the member runs without the flag")
    survivor.process.kill()

    force(grown)
    assert [member.name for member in survivor.members()] == ["m0"]
    assert survivor.get(b"k") == b"alone"


def test_member_that_a_forced_start_has_removed_learns_that(grown: Cluster) -> None:
    survivor, removed = grown.members
    force(grown)
    removed.process.spawn()
    assert removed.process.wait_exit(60) == 0
    assert "permanently removed" in removed.process.log()
    assert survivor.get(b"k") == b"old"


def test_two_recoveries_from_one_copy_stay_apart(grown: Cluster, tmp_path: Path) -> None:
    survivor = grown[0]
    data_dir = survivor.process.data_dir
    survivor.process.terminate()
    shutil.copytree(data_dir, tmp_path / "copy")
    force(grown)
    first = grow(grown, "first")
    first.put(b"k", b"first attempt")
    first.process.kill()
    survivor.process.kill()
    shutil.rmtree(data_dir)
    shutil.copytree(tmp_path / "copy", data_dir)
    force(grown)
    second = grow(grown, "second")
    second.put(b"k", b"second attempt")

    first.process.spawn()
    log_path = first.process.log_path
    wait_until(lambda: "data directory mismatch" in log_path.read_text(), 60, "it is refused")
    assert survivor.get(b"k") == second.get(b"k") == b"second attempt"
    assert first.process.running()


def test_forced_member_ignores_a_member_that_joined_without_its_knowledge(tmp_path: Path) -> None:
    with cluster_of(tmp_path, *[KEYDECK_COMMAND] * 3, flags=LAX) as cluster:
        survivor, second, _ = cluster.members
        survivor.process.terminate()
        unknown = cluster.joiner("unknown", flags=LAX)
        unknown_id = second.add(unknown.peer_url, is_learner=True).member.ID
        unknown.process.spawn()
        wait_until(lambda: "ready to serve" in unknown.process.log(), 60, "the learner has joined")
        force(cluster)
        header = survivor.status().header
        unknown.process.spawn()
        wait_until(lambda: has_started(unknown.process), 60, "the unknown member runs")

        identity = Identity(unknown_id, header.cluster_id, (unknown.peer_url,))
        message = Message(MessageType.HEARTBEAT, to=header.member_id, from_=unknown_id, term=1000)
        request = Request(
            f"{survivor.peer_url}/raft", encode_message(message), identity.request_headers()
        )
        assert_rejected(request)
        survivor.add("http://127.0.0.1:1", is_learner=True)  # now it might only lag behind
        assert_rejected(request)
        assert survivor.status().raftTerm < message.term


def test_members_that_were_both_forced_are_diagnosed_as_two_clusters(grown: Cluster) -> None:
    force(grown)
    grown[0].process.terminate()
    grown[1].process.flags = (*LAX, FORCE)
    for member in reversed(grown.members):
        member.process.start()
        member.put(b"k", b"v")
    with Client([member.process.client_url for member in grown.members]) as client:
        observation = Observer(client).observe(60)
    [found] = [found for found in diagnose(observation).findings if found.id == "two-clusters"]
    [listed] = observation.members
    [other] = {member.process.client_url for member in grown.members} - {listed.reached_at}
    assert other in found.summary
