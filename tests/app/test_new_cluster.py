"""Creating and joining clusters, and what is rejected (spec/cluster.md §2, cases 2, 4 and 5)."""

from __future__ import annotations

import asyncio
import json
import socket
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import count
from pathlib import Path
from threading import Thread

import pytest

from kvserver import errors
from kvserver.app.bootstrap import NewCluster
from kvserver.errors import FatalError
from kvserver.membership import Member, cluster_id
from kvserver.rafthttp.admission.running_cluster import refuse_if_bootstrapped, refuse_if_quorum
from kvserver.rafthttp.joining import (
    JoinedCluster,
    fetch_members,
    join,
    match_members,
)
from kvserver.storage.member_record import MemberRecord, Peer
from kvserver.tls import ClientTls, TlsSettings
from tests.support.members.in_process import running

URLS = {f"m{port}": (f"http://127.0.0.1:{port}",) for port in (12380, 22380, 32380)}


def test_all_initial_members_compute_the_same_member_ids_and_cluster_id() -> None:
    """The IDs match the test vectors of §1, whatever the order in the flags."""
    wanted = [0x628170C800DBCEE, 0x9E737FEBB6B99EEE, 0xDDD67B312462FD7B]
    for name in URLS:
        cluster = dict(sorted(URLS.items(), reverse=name == "m22380"))
        members = NewCluster(name, URLS[name], "etcd-cluster", cluster).members()
        assert [member.id for member in members] == wanted
        assert cluster_id(wanted) == 0x73841B4A9097C907


@pytest.mark.parametrize(
    ("flags", "text"),
    [
        ({"name": "x", "initial_cluster": "y=http://127.0.0.1:1"}, "couldn't find local name"),
        (
            {"name": "y", "initial_cluster": "y=http://127.0.0.1:1,z=http://127.0.0.1:1"},
            "has duplicate url",
        ),
        (
            {"name": "y", "initial_cluster": "y=http://127.0.0.1:1,z=http://127.0.0.1:2"},
            "missing from --initial-advertise-peer-urls",
        ),
    ],
)
async def test_member_refuses_to_start_with_contradictory_initial_cluster_flags(
    tmp_path: Path, flags: dict[str, object], text: str
) -> None:
    advertised = ("http://127.0.0.1:3",)
    with pytest.raises(FatalError, match=text):
        async with running(tmp_path, initial_advertise_peer_urls=advertised, **flags):
            pytest.fail("it started")


MEMBERS = (
    Member(1, ("http://a:1",), "a"),
    Member(2, ("http://b:1", "http://b:2")),
)


def test_new_member_finds_itself_in_the_member_list_by_its_peer_urls() -> None:
    cluster = {"a": ("http://a:1",), "b": ("http://b:2", "http://b:1")}
    assert match_members("b", cluster, 9, MEMBERS) == JoinedCluster(2, 9, MEMBERS)


@pytest.mark.parametrize(
    ("cluster", "text"),
    [
        ({"b": ("http://b:3",)}, "member count is unequal.*kvctl member add"),
        (
            {"b": ("http://b:1", "http://b:2")},
            r"count is unequal.* --initial-cluster=\w+=http://a:1,b=http://b:1,b=http://b:2$",
        ),
        (
            {"a": ("http://a:1",), "b": ("http://b:3",)},
            r"PeerURLs: no match found for existing member \(2, \[http://b:1 http://b:2\]",
        ),
    ],
)
def test_joining_member_is_rejected_if_its_initial_cluster_differs_from_the_member_list(
    cluster: dict[str, tuple[str, ...]], text: str
) -> None:
    # spec/cluster.md case 4
    with pytest.raises(FatalError, match=f"error validating peerURLs .*{text}"):
        match_members("b", cluster, 9, MEMBERS)


def test_joining_member_finds_itself_in_the_member_list_by_resolving_its_peer_urls() -> None:
    addresses = {"a": "10.0.0.1", "alias": "10.0.0.1", "b": "10.0.0.2"}
    cluster = {"a": ("http://alias:1",), "b": ("http://b:2", "http://10.0.0.2:1")}
    joined = match_members("b", cluster, 9, MEMBERS, lambda host: addresses[host])
    assert joined == JoinedCluster(2, 9, MEMBERS)


@contextmanager
def other_member(answers: dict[str, object], rejections: int = 0) -> Iterator[str]:
    """Serve the given responses by path as a fake member, and yield its peer URL. The first
    `rejections` connections, and those for other paths, are closed without a response."""
    requests = count()

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            if next(requests) < rejections or self.path not in answers:
                return
            body = json.dumps(answers[self.path]).encode()
            self.send_response(200)
            self.send_header("X-Etcd-Cluster-ID", "9")
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_: object) -> None: ...

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    thread = Thread(target=server.serve_forever)
    thread.start()
    try:
        yield f"http://127.0.0.1:{server.server_port}"
    finally:
        server.shutdown()
        thread.join()
        server.server_close()


@pytest.mark.parametrize(
    ("cluster_version", "is_downgrading", "learners", "refusal"),
    [
        ("3.7.0", False, 1, ""),
        ("3.5.0", False, 1, ""),
        ("3.8.0", True, 1, ""),
        ("3.8.0", False, 1, "incompatible with current running cluster"),
        ("3.6.0", True, 1, "incompatible with current running cluster"),
        ("not_decided", False, 1, "incompatible with current running cluster"),
        ("3.7.0", False, 2, "too many learner members in cluster"),
    ],
)
def test_member_refuses_to_join_with_an_incompatible_version_or_too_many_learners(
    cluster_version: str, is_downgrading: bool, learners: int, refusal: str
) -> None:
    urls = {name: f"http://127.0.0.1:{port}" for port, name in enumerate("bc", 1)}
    answers: dict[str, object] = {
        "/version": {"etcdserver": "3.7.5", "etcdcluster": cluster_version},
        "/downgrade/enabled": is_downgrading,
    }
    with other_member(answers) as url:
        urls["a"] = url
        answers["/members"] = [
            {"id": number, "peerURLs": [urls[name]], "isLearner": number <= learners}
            for number, name in enumerate("bca", 1)
        ]
        cluster = {name: (peer_urls,) for name, peer_urls in urls.items()}
        with pytest.raises(FatalError, match=refusal) if refusal else nullcontext():
            assert join("b", cluster, None, learners_max=1).member_id == 1


@pytest.mark.integration
def test_joining_member_retries_while_its_peers_reject_it() -> None:
    answers: dict[str, object] = {"/version": {"etcdcluster": "3.7.0"}}
    with other_member(answers, rejections=2) as url:
        cluster = {"old": (url,), "new": ("http://127.0.0.1:1",)}
        answers["/members"] = [
            {"id": number, "peerURLs": urls} for number, urls in enumerate(cluster.values(), 1)
        ]
        assert join("new", cluster, None, learners_max=1).member_id == 2


def test_joining_member_gives_up_if_its_peers_keep_rejecting_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("kvserver.rafthttp.joining.JOIN_SECONDS_MAX", 0.1)
    with other_member({}, rejections=1000) as url, pytest.raises(FatalError, match="cannot fetch"):
        join("new", {"old": (url,), "new": ("http://127.0.0.1:1",)}, None, learners_max=1)


def test_failed_join_gives_the_reason_for_each_peer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvserver.rafthttp.joining.JOIN_SECONDS_MAX", 0.5)
    cluster = {f"m{port}": (f"http://127.0.0.1:{port}",) for port in (1, 2, 3)}
    with pytest.raises(FatalError, match=r"URLs \(dial \S+:1: .+; dial \S+:2: .+\)$"):
        join("m3", cluster, None, learners_max=1)


def test_join_without_peers_says_that_the_member_has_no_data() -> None:
    with pytest.raises(FatalError, match="this member has no data"):
        join("m1", {"m1": ("http://127.0.0.1:1",)}, None, learners_max=1)


@pytest.mark.parametrize(
    ("members", "refusal"),
    [
        ([], ""),
        ([{"id": 2}], ""),
        ([{"id": 1}, {"id": 2, "clientURLs": ["http://b:1"]}], ""),
        ([{"id": 2, "clientURLs": ["http://b:1"]}], "has removed"),
    ],
)
def test_founding_is_refused_only_if_a_peer_has_removed_the_member(
    members: list[object], refusal: str
) -> None:
    with (
        other_member({"/members": []}) as starting,
        other_member({"/members": members}) as url,
        pytest.raises(FatalError, match=refusal) if refusal else nullcontext(),
    ):
        refuse_if_bootstrapped(1, 9, [starting, url], None)


@pytest.mark.parametrize(
    ("roles", "cluster_id", "confirms_read", "is_refused"),
    [
        ("VV", 9, False, True),
        ("VVV", 9, False, True),
        ("LV", 9, False, True),
        ("VVVVV", 9, True, True),
        ("VVVVV", 9, False, False),
        ("VL", 9, False, False),
        ("VLV", 9, False, False),
        ("LVV", 9, False, False),
        ("VV", 8, True, False),
        ("V", 9, True, False),
    ],
)
def test_force_new_cluster_is_refused_only_if_an_ordinary_start_has_a_quorum(
    roles: str, cluster_id: int, confirms_read: bool, is_refused: bool
) -> None:
    """Each role is V for a voter or L for a learner. The first member starts, and only the second
    responds."""
    answers: dict[str, object] = {"/downgrade/enabled": False} if confirms_read else {}
    with other_member(answers) as url:
        peers = tuple(
            Peer(number, (url if number == 2 else f"http://127.0.0.1:{number}",), role == "L")
            for number, role in enumerate(roles, 1)
        )
        answers["/members"] = [
            {"id": peer.id, "peerURLs": peer.peer_urls, "isLearner": peer.is_learner}
            for peer in peers
        ]
        refusal = "is refused.* a copy.*kvutl snapshot restore"
        with pytest.raises(FatalError, match=refusal) if is_refused else nullcontext():
            refuse_if_quorum(MemberRecord(1, cluster_id, peers), [url], None)


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_force_new_cluster_is_refused_while_a_member_is_silent(monkeypatch, scheme: str) -> None:
    monkeypatch.setattr("kvserver.rafthttp.admission.running_cluster.QUORUM_CHECK_SECONDS_MAX", 0.3)
    tls = ClientTls(TlsSettings(), print)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"{scheme}://127.0.0.1:{silent.getsockname()[1]}"
        record = MemberRecord(1, 9, (Peer(2, (url,), False),))
        with pytest.raises(FatalError, match="accepts connections but doesn't respond"):
            refuse_if_quorum(record, [], tls)
        refuse_if_quorum(record, [], tls, own_urls=[url])  # this member has taken the address
    refuse_if_quorum(record, [], tls)


def test_force_new_cluster_ignores_a_proxy_that_closes_the_connection() -> None:
    with socket.create_server(("127.0.0.1", 0)) as proxy:
        closer = Thread(target=lambda: proxy.accept()[0].close(), daemon=True)
        closer.start()
        url = f"http://127.0.0.1:{proxy.getsockname()[1]}"
        refuse_if_quorum(MemberRecord(1, 9, (Peer(2, (url,), False),)), [], None)
        closer.join()


@pytest.mark.integration
async def test_member_that_lost_its_data_cannot_join_as_new(tmp_path: Path) -> None:
    """The start fails because the cluster already lists the member with client URLs (§2.1)."""
    async with running(tmp_path) as member:
        url = "http://" + member.log.find("serving peer traffic")[0]["address"]
        cluster, (known,) = await asyncio.to_thread(fetch_members, url, 60.0, None)
        assert known.name == "default"
        with pytest.raises(FatalError, match=f"member {known.id:x} has already been bootstrapped"):
            await asyncio.to_thread(refuse_if_bootstrapped, known.id, cluster, [url], None)
        with pytest.raises(FatalError, match="member count is unequal"):
            listed = {"default": (url,), "other": ("http://127.0.0.1:1",)}
            await asyncio.to_thread(join, "other", listed, None, 1)
    await asyncio.to_thread(refuse_if_bootstrapped, known.id, cluster, [url], None)  # no response


@pytest.mark.integration
async def test_member_publishes_its_name_and_urls_later_if_the_leader_rejects_proposals(
    tmp_path: Path,
) -> None:
    async with running(tmp_path) as member:
        parts, cluster = member.server._core.member, member.server._core.cluster
        before = parts.apply_loop.applied_index
        parts.proposals.refusal = errors.RequestTooManyRequests
        cluster.published = asyncio.get_running_loop().create_future()
        publishing = asyncio.create_task(cluster._publish())
        async with asyncio.timeout(60):
            parts.proposals.forms.servers = None
            while parts.proposals.forms.servers is None:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            assert parts.apply_loop.applied_index == before
            parts.proposals.refusal = None
            await publishing
        assert parts.apply_loop.applied_index > before
