"""Keydeck proposes no entry that etcd 3.4 members fail to apply (spec/raft-wire.md W2, W6)."""

from __future__ import annotations

from pathlib import Path

import grpc
import pytest

from kvserver.proto import rpc_pb2 as rpc
from tests.support.members.clusters import (
    CALL_SECONDS_MAX,
    SECONDS_MAX,
    ClusterMember,
    cluster_of,
    retry_during_elections,
)
from tests.support.members.servers import KEYDECK_COMMAND, wait_until
from tests.support.programs.etcd_binaries import etcd_release


def wait_for_34(member: ClusterMember) -> None:
    def is_decided() -> bool:
        return '"etcdcluster":"3.4.0"' in member.process.http_get("/version")

    wait_until(is_decided, SECONDS_MAX, "the cluster version is 3.4")


@pytest.mark.system("old-etcd")
def test_etcd_3_4_applies_every_entry_that_a_joining_keydeck_member_proposes(
    tmp_path: Path,
) -> None:
    timeout = CALL_SECONDS_MAX
    with cluster_of(tmp_path, [str(etcd_release("3.4").etcd)]) as cluster:
        old, ours = cluster[0], cluster.joiner("ours")
        wait_for_34(old)
        old.add(ours.peer_url)
        ours.process.start()
        cancel = rpc.DowngradeRequest(action=rpc.DowngradeRequest.CANCEL)
        with pytest.raises(grpc.RpcError, match="not capable"):
            ours.maintenance.Downgrade(cancel, timeout=timeout)
        ours.auth.UserAdd(rpc.AuthUserAddRequest(name="root", password="secret"), timeout=timeout)
        grant = rpc.AuthUserGrantRoleRequest(user="root", role="root")
        ours.auth.UserGrantRole(grant, timeout=timeout)
        old.auth.AuthEnable(rpc.AuthEnableRequest(), timeout=timeout)
        with pytest.raises(grpc.RpcError, match="authentication failed"):
            old.auth.Authenticate(rpc.AuthenticateRequest(name="root"), timeout=timeout)
        login = rpc.AuthenticateRequest(name="root", password="secret")
        assert retry_during_elections(lambda: old.auth.Authenticate(login, timeout=timeout)).token


@pytest.mark.system("old-etcd")
@pytest.mark.parametrize("is_learner", [False, True])
def test_etcd_3_4_member_that_was_down_while_keydeck_started_can_rejoin(
    is_learner: bool, tmp_path: Path
) -> None:
    """The Keydeck members have a quorum without the etcd member."""
    etcd = [str(etcd_release("3.4").etcd)]
    with cluster_of(tmp_path, *[etcd] * (1 if is_learner else 3)) as cluster:
        wait_for_34(cluster[0])
        if is_learner:
            learner = cluster.joiner("learner", etcd)
            cluster[0].add(learner.peer_url, is_learner=True)
        else:
            cluster[2].process.terminate()
        *ours, old = cluster.members
        for member in ours:
            member.process.terminate()
            member.process.command = KEYDECK_COMMAND
        for member in ours:
            member.process.spawn()
        for member in ours:
            member.process.wait_ready()
        ours[0].put(b"k", b"v")
        old.process.spawn()

        def has_applied() -> bool:
            assert old.process.running(), old.process.log()
            request = rpc.RangeRequest(key=b"k", serializable=True)
            try:
                return bool(old.kv.Range(request, timeout=CALL_SECONDS_MAX).kvs)
            except grpc.RpcError:
                return False

        wait_until(has_applied, SECONDS_MAX, "the member of 3.4 has applied the log")
