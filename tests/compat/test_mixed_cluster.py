"""Keydeck and real etcd members in one cluster (spec/peer.md §11, cases 10 to 15, 18 to 20)."""

from __future__ import annotations

import contextlib
import random
import socket
import threading
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path

import grpc
import pytest

from kvserver.proto import rpc_pb2 as rpc
from tests.compat.members import check_writes
from tests.support import grpc_stubs
from tests.support.members.clusters import (
    CALL_SECONDS_MAX,
    SECONDS_MAX,
    Cluster,
    ClusterMember,
    cluster_of,
    retry_during_elections,
)
from tests.support.members.servers import KEYDECK_COMMAND, wait_until
from tests.support.programs.etcd_binaries import EtcdRelease, etcd_release, releases

SHORT_LOG = ("--snapshot-count=50",)
BOTH_SNAPSHOT_FORMS = pytest.mark.parametrize("release", releases("3.5", "3.7"), indirect=True)
"""Runs a test with both snapshot formats. Up to 3.5, a snapshot's members are read from its v2
store."""
KEPT_ENTRIES = 5000
"""The number of log entries that etcd keeps, regardless of its flags."""


@pytest.fixture
def etcd(release: EtcdRelease) -> tuple[str, ...]:
    return (str(release.etcd),)


@pytest.fixture
def mixed(tmp_path: Path, etcd: tuple[str, ...]) -> Iterator[Cluster]:
    with cluster_of(tmp_path, KEYDECK_COMMAND, etcd, etcd) as cluster:
        yield cluster


def check_leases(cluster: Cluster) -> None:
    """Check that leases work through every member (spec/peer.md case 18)."""
    for member in cluster.members:
        granted = granted_lease(member, rpc.LeaseGrantRequest(TTL=600))
        assert left(member, granted).grantedTTL == 600
        assert renewed(member, granted) == 600
        assert renewed(member, 4711) == 0


def granted_lease(member: ClusterMember, grant: rpc.LeaseGrantRequest) -> int:
    return int(
        retry_during_elections(lambda: member.lease.LeaseGrant(grant, timeout=CALL_SECONDS_MAX)).ID
    )


def left(member: ClusterMember, lease: int) -> rpc.LeaseTimeToLiveResponse:
    request = rpc.LeaseTimeToLiveRequest(ID=lease, keys=True)
    ask = member.lease.LeaseTimeToLive
    return retry_during_elections(lambda: ask(request, timeout=CALL_SECONDS_MAX))


def renewed(member: ClusterMember, lease: int) -> int:
    request = rpc.LeaseKeepAliveRequest(ID=lease)
    ask = member.lease.LeaseKeepAlive
    return int(
        retry_during_elections(lambda: next(ask(iter([request]), timeout=CALL_SECONDS_MAX))).TTL
    )


def test_mixed_cluster_works_with_an_etcd_or_a_keydeck_leader(mixed: Cluster) -> None:
    """Both kinds can be elected and can transfer leadership (spec/peer.md cases 10 and 11)."""
    ours, other = mixed[0], mixed[1]
    mixed.lead(ours)
    check_writes(mixed, b"ours")
    check_leases(mixed)
    mixed.lead(other)
    check_writes(mixed, b"theirs")
    check_leases(mixed)
    shown = {member.name: list(member.clientURLs) for member in other.members()}
    assert shown["m0"] == [f"http://127.0.0.1:{ours.process.client_port}"]
    ours.process.kill()
    revision = other.put(b"without", b"ours")
    ours.process.start()
    assert ours.get(b"without") == b"ours"
    assert len(mixed.wait_equal(revision)) == 1


def outgrow_the_log(member: ClusterMember) -> int:
    """Write more entries than the log keeps, and a lease; returns the last revision."""

    def write(first: int) -> None:
        puts = [rpc.PutRequest(key=b"k%05d" % i) for i in range(first, first + 400)]
        for call in [member.kv.Put.future(put, timeout=2 * CALL_SECONDS_MAX) for put in puts]:
            call.result()

    for first in range(0, KEPT_ENTRIES + 400, 400):
        retry_during_elections(lambda first=first: write(first))
    with contextlib.suppress(grpc.RpcError):  # an earlier attempt may have granted it
        granted_lease(member, rpc.LeaseGrantRequest(ID=77, TTL=600))
    leased = rpc.PutRequest(key=b"leased", lease=77)
    retry_during_elections(lambda: member.kv.Put(leased, timeout=CALL_SECONDS_MAX))
    wait_until(
        lambda: "ompacted Raft logs" in member.process.log_path.read_text(),
        SECONDS_MAX,
        "a short log",
    )
    return member.put(b"last", b"")


def check_database(cluster: Cluster, late: ClusterMember, revision: int) -> None:
    assert len(cluster.wait_equal(revision)) == 1
    assert list(left(late, 77).keys) == [b"leased"]
    assert "applied snapshot" in late.process.log_path.read_text()


@BOTH_SNAPSHOT_FORMS
def test_keydeck_sends_its_database_to_an_etcd_follower(
    tmp_path: Path, etcd: tuple[str, ...]
) -> None:
    """The follower is a voter that was stopped for a while (spec/peer.md case 12)."""
    with cluster_of(tmp_path, KEYDECK_COMMAND, KEYDECK_COMMAND, etcd, flags=SHORT_LOG) as cluster:
        late = cluster[2]
        cluster.lead(cluster[0])
        late.put(b"before", b"it was stopped")
        late.process.kill()
        outgrow_the_log(cluster.leader(cluster.members[:2]))
        late.process.spawn()

        def is_ready_after_a_write() -> bool:
            # After a snapshot, etcd refuses to publish itself until it has applied an entry.
            cluster[0].put(b"meanwhile", b"")
            return late.process.answers()

        wait_until(is_ready_after_a_write, SECONDS_MAX, "the follower is ready")
        revision = late.put(b"after", b"it came back")
        check_database(cluster, late, revision)
        assert len(late.members()) == 3


@BOTH_SNAPSHOT_FORMS
def test_etcd_sends_its_database_to_a_keydeck_learner(
    tmp_path: Path, etcd: tuple[str, ...]
) -> None:
    """The new learner then serves requests, is promoted and votes (spec/peer.md case 13)."""
    with cluster_of(tmp_path, etcd, flags=(*SHORT_LOG, "--log-level=debug")) as cluster:
        old = cluster[0]
        outgrow_the_log(old)
        joiner = cluster.joiner("m1", flags=SHORT_LOG)
        old.promote(join_as_learner(old, joiner))
        joiner.process.wait_ready()
        revision = joiner.put(b"by", b"the new voter")
        check_database(cluster, joiner, revision)


@pytest.mark.parametrize("release", releases("3.7"), indirect=True)
def test_promotion_through_a_follower_reaches_an_etcd_leader_with_the_token(mixed: Cluster) -> None:
    mixed.lead(mixed[1])
    channel = mixed[0].stubs()
    auth = grpc_stubs.AuthStub(channel)
    auth.UserAdd(rpc.AuthUserAddRequest(name="root", password="secret"))
    auth.UserGrantRole(rpc.AuthUserGrantRoleRequest(user="root", role="root"))
    auth.AuthEnable(rpc.AuthEnableRequest())
    login = auth.Authenticate(rpc.AuthenticateRequest(name="root", password="secret"))
    voter = rpc.MemberPromoteRequest(ID=login.header.member_id)
    with pytest.raises(grpc.RpcError, match="can only promote a learner"):
        grpc_stubs.ClusterStub(channel).MemberPromote(voter, metadata=[("token", login.token)])


class Load(threading.Thread):
    """Sends all kinds of writes and compactions to each member in turn, until it is stopped."""

    def __init__(self, members: Sequence[ClusterMember]) -> None:
        super().__init__()
        self.members = list(members)
        self.done = 0
        self._stopping = threading.Event()
        self._random = random.Random(7)

    def run(self) -> None:
        while not self._stopping.is_set():
            member = self.members[self.done % len(self.members)]
            with contextlib.suppress(grpc.RpcError):  # during an election, or from a learner
                self._write(member, b"k%02d" % self._random.randrange(40))
            self.done += 1

    def _write(self, member: ClusterMember, key: bytes) -> None:
        number = self.done
        put = rpc.PutRequest(key=key, value=b"v%d" % number)
        if number % 5 == 1:
            member.kv.DeleteRange(rpc.DeleteRangeRequest(key=key), timeout=10)
        elif number % 5 == 2:
            other = rpc.PutRequest(key=key + b"/2", value=b"t")
            operations = [rpc.RequestOp(request_put=put), rpc.RequestOp(request_put=other)]
            member.kv.Txn(rpc.TxnRequest(success=operations), timeout=10)
        elif number % 5 == 3:
            lease = member.lease.LeaseGrant(
                rpc.LeaseGrantRequest(TTL=600), timeout=CALL_SECONDS_MAX
            )
            put.lease = lease.ID
            member.kv.Put(put, timeout=10)
            if number % 2:
                member.lease.LeaseRevoke(
                    rpc.LeaseRevokeRequest(ID=lease.ID), timeout=CALL_SECONDS_MAX
                )
        else:
            revision = member.kv.Put(put, timeout=10).header.revision
            if number % 100 == 0:
                request = rpc.CompactionRequest(revision=revision - 20, physical=True)
                member.kv.Compact(request, timeout=10)

    def more(self, count: int, what: str) -> None:
        """Wait for this many further writes."""
        wanted = self.done + count
        wait_until(lambda: self.done >= wanted, 2 * SECONDS_MAX, f"writes {what}")

    def stop(self) -> None:
        self._stopping.set()
        self.join(SECONDS_MAX)


@contextlib.contextmanager
def loaded(members: Sequence[ClusterMember]) -> Iterator[Load]:
    load = Load(members)
    load.start()
    try:
        yield load
    finally:
        load.stop()


CHECKS = ("--corrupt-check-time=1s",)
OUR_CHECKS = (*CHECKS, "--feature-gates=CompactHashCheck=true", "--compact-hash-check-time=1s")
CHECKED = "finished periodic corruption check"


def test_etcd_leader_raises_no_alarm_after_a_compaction_at_revision_0(
    tmp_path: Path, etcd: tuple[str, ...]
) -> None:
    """etcd then compares a hash that covers no records (spec/kv.md X7)."""
    with cluster_of(tmp_path, etcd, KEYDECK_COMMAND, flags=CHECKS) as cluster:
        leader = cluster[0]
        cluster.lead(leader)
        leader.kv.Compact(rpc.CompactionRequest(physical=True), timeout=30)
        leader.put(b"k", b"v")

        def checks() -> int:
            return leader.process.log(10**6).count("finished peer corruption check")

        before = checks()
        wait_until(lambda: checks() > before + 1, 30, "two checks")
        leader.put_once(b"k", b"w")


@pytest.mark.parametrize("joiner_is_ours", [True, False])
def test_keydeck_and_etcd_can_each_join_and_lead_a_loaded_cluster_of_the_other(
    tmp_path: Path, etcd: tuple[str, ...], joiner_is_ours: bool
) -> None:
    """The corruption checks of etcd and Keydeck run meanwhile and find no difference
    (spec/maintenance.md §9; spec/peer.md cases 10 to 13)."""
    kinds = (etcd, etcd) if joiner_is_ours else (KEYDECK_COMMAND, KEYDECK_COMMAND, etcd)
    with cluster_of(tmp_path, *kinds, starts=False) as cluster:
        for member, kind in zip(cluster.members, kinds, strict=True):
            member.process.flags = CHECKS if kind is etcd else OUR_CHECKS
        cluster.start()
        first = cluster[0]
        cluster.lead(first)
        with loaded(cluster.members) as load:
            load.more(100, "before a member joins")
            command, flags = (KEYDECK_COMMAND, OUR_CHECKS) if joiner_is_ours else (etcd, CHECKS)
            number = join_as_learner(first, joiner := cluster.joiner("joiner", command, flags))
            load.more(100, "with a learner")
            first.promote(number)
            joiner.process.wait_ready()
            load.members.append(joiner)
            cluster.lead(joiner)
            load.more(200, "under the joiner")
            wait_for_a_check(cluster, joiner if joiner_is_ours else first)
            cluster.lead(first)
            load.more(100, "under the first again")
        revision = joiner.put(b"the", b"end")
        assert len(cluster.wait_equal(revision)) == 1
        for member in cluster.members:
            ask = member.maintenance.Alarm
            found = retry_during_elections(
                lambda ask=ask: ask(rpc.AlarmRequest(), timeout=CALL_SECONDS_MAX)
            )
            assert not found.alarms
            assert "found data inconsistency" not in member.process.log_path.read_text()


@pytest.mark.parametrize("release", releases("3.5"), indirect=True)
def test_etcd_3_5_cannot_join_a_cluster_of_keydeck_members_only(
    tmp_path: Path, etcd: tuple[str, ...]
) -> None:
    """A cluster of only Keydeck members has version 3.7, and etcd doesn't join a cluster with a
    newer version (spec/cluster.md §2.2). The version never decreases automatically: create the
    cluster with both kinds, or downgrade it one minor version at a time."""
    with cluster_of(tmp_path, KEYDECK_COMMAND) as cluster:
        joiner = cluster.joiner("m1", etcd)
        join_as_learner(cluster[0], joiner)
        assert joiner.process.wait_exit(SECONDS_MAX) == 1
        assert "incompatible with current running cluster" in joiner.process.log(100_000)


def wait_for_a_check(cluster: Cluster, ours: ClusterMember) -> None:
    """Wait until the Keydeck leader has run a corruption check on all members."""
    others = len(cluster.members) - 1
    back = cluster.leader()
    wanted = f'{CHECKED}"'

    def is_checked() -> bool:
        cluster.lead(ours)
        lines = [line for line in ours.process.log_path.read_text().splitlines() if wanted in line]
        return any(f'"peers-compared":{others}' in line for line in lines)

    wait_until(is_checked, 2 * SECONDS_MAX, "the Keydeck member has compared all members")
    cluster.lead(back)


def join_as_learner(member: ClusterMember, joiner: ClusterMember) -> int:
    added = member.add(joiner.peer_url, is_learner=True)
    joiner.process.spawn()
    return int(added.member.ID)


@pytest.mark.system("old-etcd")
def test_keydeck_joins_a_cluster_of_etcd_3_4(tmp_path: Path) -> None:
    """Attributes and cluster version are proposed in the form that 3.4 knows, whoever leads, so
    that a restarted 3.4 member can apply the whole log (spec/raft-wire.md W6, case 13)."""
    old = (str(etcd_release("3.4").etcd),)
    with cluster_of(tmp_path, KEYDECK_COMMAND, old, old, starts=False) as cluster:
        ours, other, late = cluster.members
        # The 3.4 members must run when Keydeck members create a cluster with them.
        for member in (other, late):
            member.process.spawn()
            wait_until(partial(listens, member.process.peer_port), SECONDS_MAX, "it listens")
        cluster.start()
        cluster.lead(ours)
        check_writes(cluster, b"ours")
        check_leases(cluster)
        late.process.kill()
        cluster.lead(other)
        assert sorted(m.name for m in ours.members()) == ["m0", "m1", "m2"]
        late.process.start()
        check_writes(cluster, b"theirs")
        for member in cluster.members:
            wait_until(
                lambda of=member.process: '"etcdcluster":"3.4.0"' in of.http_get("/version"),
                SECONDS_MAX,
                "all members have the version",
            )
        ours.process.kill()
        ours.process.start()
        revision = ours.put(b"again", b"published")
        assert len(cluster.wait_equal(revision)) == 1
        assert all(member.process.running() for member in cluster.members)


def listens(port: int) -> bool:
    with contextlib.suppress(OSError):
        socket.create_connection(("127.0.0.1", port), CALL_SECONDS_MAX).close()
        return True
    return False


def test_removed_etcd_or_keydeck_member_stops(mixed: Cluster) -> None:
    """A member exits after it is removed from the cluster (spec/peer.md case 14)."""
    keeper = mixed[2]
    for gone in (mixed[0], mixed[1]):
        keeper.remove(gone.status().header.member_id)
        assert gone.process.wait_exit(SECONDS_MAX) == 0
        mixed.leader()
    assert keeper.put(b"k", b"v") == 2


@pytest.mark.system("chaos")
@pytest.mark.parametrize("has_etcd", [False, True])
def test_cluster_with_a_retention_takes_ten_times_its_quota(tmp_path: Path, has_etcd: bool) -> None:
    """etcd clears no alarm, so its member has a quota that it doesn't reach. As the leader, it is
    the one that compacts."""
    small = (*KEYDECK_COMMAND, "--quota-backend-bytes=4000000")
    first = (str(etcd_release().etcd),) if has_etcd else small
    flags = ["--auto-compaction-retention=1s"]
    with cluster_of(tmp_path, first, small, small, flags=flags) as cluster:
        cluster.lead(cluster[0])
        revisions, refusals = [], []

        def has_written_all() -> bool:
            try:
                while len(revisions) < 400:
                    revisions.append(cluster[len(revisions) % 3].put(b"key", bytes(100_000)))
            except grpc.RpcError as error:
                refusals.append(error.details())
            return len(revisions) == 400

        wait_until(has_written_all, 3 * SECONDS_MAX, "ten times the quota is written")
        assert set(refusals) == {"etcdserver: mvcc: database space exceeded"}
        assert {member.get(b"key") for member in cluster.members} == {bytes(100_000)}
