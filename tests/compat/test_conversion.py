"""Keydeck starts on the data directories of real etcds, and etcd starts on Keydeck's."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from pathlib import Path
from urllib.request import Request, urlopen

import pytest

from kvserver.proto import rpc_pb2 as rpc
from kvserver.tools.kvutl.main import run as kvutl
from tests.support.members.clusters import CALL_SECONDS_MAX, SECONDS_MAX, ClusterMember, cluster_of
from tests.support.members.servers import KEYDECK_COMMAND, wait_until
from tests.support.programs.etcd_binaries import etcd_release, releases

SHORT_LOG = ("--snapshot-count=50",)
PUTS = 230
"""The number of puts, which is enough for more than four Raft snapshots."""
RELEASES = releases("3.4", "3.5", "3.7")


def command(line: str) -> tuple[str, ...]:
    return (str(etcd_release(line).etcd),)


def write(member: ClusterMember) -> None:
    """Write keys, deletions, a compaction, a lease, a user and a role."""
    for number in range(PUTS):
        member.put(b"k%03d" % (number % 100), b"%d" % number)
    member.kv.DeleteRange(rpc.DeleteRangeRequest(key=b"k001"), timeout=CALL_SECONDS_MAX)
    member.kv.Compact(rpc.CompactionRequest(revision=50, physical=True), timeout=CALL_SECONDS_MAX)
    member.lease.LeaseGrant(rpc.LeaseGrantRequest(ID=77, TTL=3600), timeout=CALL_SECONDS_MAX)
    member.kv.Put(rpc.PutRequest(key=b"leased", lease=77), timeout=CALL_SECONDS_MAX)
    member.auth.RoleAdd(rpc.AuthRoleAddRequest(name="reader"), timeout=CALL_SECONDS_MAX)
    member.auth.UserAdd(rpc.AuthUserAddRequest(name="u", password="p"), timeout=CALL_SECONDS_MAX)
    member.auth.UserGrantRole(
        rpc.AuthUserGrantRoleRequest(user="u", role="reader"), timeout=CALL_SECONDS_MAX
    )


def state(member: ClusterMember) -> dict[str, object]:
    """Return the data that must be unchanged after switching between etcd and Keydeck."""
    timeout = CALL_SECONDS_MAX
    leased = member.lease.LeaseTimeToLive(
        rpc.LeaseTimeToLiveRequest(ID=77, keys=True), timeout=timeout
    )
    user = member.auth.UserGet(rpc.AuthUserGetRequest(name="u"), timeout=timeout)
    return {
        "hash": member.hash_kv(),
        "members": [(m.ID, m.name, list(m.peerURLs)) for m in member.members()],
        "lease": (leased.grantedTTL, list(leased.keys)),
        "roles": list(user.roles),
    }


def change_program(member: ClusterMember, program: Sequence[str], *, kills: bool = False) -> None:
    """Stop the member and start another program on its data directory."""
    process = member.process
    if kills:
        process.kill()
    else:
        process.terminate()
    if process.command == KEYDECK_COMMAND:
        assert kvutl(["migrate", "--to=etcd", f"--data-dir={process.data_dir}"]) == 0
    process.command = program
    process.start()


@pytest.mark.parametrize("kills", [False, True])
@pytest.mark.parametrize("line", RELEASES)
def test_keydeck_serves_the_data_of_an_etcd_data_directory(
    line: str, kills: bool, tmp_path: Path
) -> None:
    with cluster_of(tmp_path, command(line), flags=SHORT_LOG) as cluster:
        member = cluster[0]
        write(member)
        before = state(member)
        change_program(member, KEYDECK_COMMAND, kills=kills)
        assert state(member) == before
        member.put(b"new", b"1")
        before = state(member)
        change_program(member, command("3.7"), kills=kills)  # Keydeck has raised the version
        assert state(member) == before


def refusal(member: ClusterMember, *flags: str) -> str:
    """Start Keydeck on a stopped member's directory, expect it to exit, and return its log."""
    process = dataclasses.replace(
        member.process, command=KEYDECK_COMMAND, flags=flags, process=None
    )
    process.spawn()
    assert process.wait_exit(SECONDS_MAX) == 1, process.log()
    return process.log()


UNVERIFIABLE = ("--peer-auto-tls", "--peer-client-cert-auth")


@pytest.mark.parametrize("line", releases("3.4", "3.7"))
def test_member_that_keydeck_peers_would_reject_converts_only_after_the_fix(
    line: str, tmp_path: Path
) -> None:
    etcd = command(line)
    with cluster_of(tmp_path, etcd, etcd, flags=UNVERIFIABLE, scheme="https") as cluster:
        first = cluster[0]
        first.process.terminate()
        first.process.initial_cluster = ""  # like the founder of a cluster that has grown
        last_line = refusal(first, *UNVERIFIABLE).splitlines()[-1]
        assert "was not converted" in last_line and "Remove --peer-client-cert-auth" in last_line
        first.process.start()
        for member in cluster.members:
            member.process.flags = ("--peer-auto-tls",)
            change_program(member, KEYDECK_COMMAND)
        first.put(b"k", b"v")


def test_only_member_with_unusable_peer_tls_converts_with_a_warning(tmp_path: Path) -> None:
    with cluster_of(tmp_path, command("3.7"), flags=UNVERIFIABLE, scheme="https") as cluster:
        change_program(cluster[0], KEYDECK_COMMAND)
        assert "unusable peer TLS settings" in cluster[0].process.log(1_000_000)


def put_v2(member: ClusterMember, key: str, method: str = "PUT") -> None:
    url = f"http://{member.process.endpoint}/v2/keys/{key}"
    urlopen(Request(url, b"value=v", method=method), timeout=CALL_SECONDS_MAX).close()


@pytest.mark.system("old-etcd")
@pytest.mark.parametrize("puts", [0, 60], ids=["in the log", "in the snapshot"])
def test_data_directory_conversion_drops_v2_keys_only_on_request(puts: int, tmp_path: Path) -> None:
    with cluster_of(tmp_path, command("3.4"), flags=(*SHORT_LOG, "--enable-v2")) as cluster:
        member = cluster[0]
        put_v2(member, "deleted")
        put_v2(member, "deleted", "DELETE")
        put_v2(member, "service/k")
        for _ in range(puts):
            member.put(b"k", b"v")
        member.process.terminate()
        assert "v2 API, such as '/service/k'" in refusal(member)
        member.process.start()
        assert '"value":"v"' in member.process.http_get("/v2/keys/service/k")
        member.process.flags = ("--v2-deprecation=write-only-drop-data",)
        change_program(member, KEYDECK_COMMAND)
        member.process.flags = ()
        change_program(member, command("3.7"))


@pytest.mark.system("old-etcd")
def test_member_does_not_join_a_cluster_with_v2_keys(tmp_path: Path) -> None:
    with cluster_of(tmp_path, command("3.4"), flags=("--enable-v2",)) as cluster:
        old, ours = cluster[0], cluster.joiner("ours")
        put_v2(old, "k")
        old.add(ours.peer_url, is_learner=True)
        assert "v2 API, such as '/k'" in refusal(ours, *ours.process.flags)
        ours.process.log_path.unlink()
        assert "v2 API, such as '/k'" in refusal(ours), "a second start"


@pytest.mark.system("old-etcd")
def test_running_member_reports_a_v2_write_and_continues(tmp_path: Path) -> None:
    with cluster_of(tmp_path, command("3.4"), flags=("--enable-v2",)) as cluster:
        old, ours = cluster[0], cluster.joiner("ours")
        old.add(ours.peer_url)
        ours.process.start()
        put_v2(old, "k")
        wait_until(lambda: "such as '/k'" in ours.process.log(), SECONDS_MAX, "it is logged")
        ours.put(b"k", b"v")


def test_data_directory_conversion_that_would_exceed_the_quota_is_refused(tmp_path: Path) -> None:
    """These values need more space in LMDB (two pages each) than in bbolt (five pages for four)."""
    quota = "--quota-backend-bytes=2300000"
    with cluster_of(tmp_path, command("3.7"), flags=(quota,)) as cluster:
        member = cluster[0]
        for number in range(300):
            member.put(b"%03d" % number, bytes(5000))
        member.process.terminate()
        before = set(member.process.data_dir.rglob("*"))
        assert "Raise --quota-backend-bytes" in refusal(member, quota)
        assert set(member.process.data_dir.rglob("*")) <= before
        member.process.start()
        member.put(b"k", b"v")


@pytest.mark.parametrize("arguments", ["migrate --to=keydeck", "defrag"])
def test_data_directory_of_a_running_etcd_is_not_modified(arguments: str, tmp_path: Path) -> None:
    with cluster_of(tmp_path, command("3.7"), flags=(f"--wal-dir={tmp_path}/wal",)) as cluster:
        directory = cluster[0].process.data_dir
        (directory / "member/snap/db.tmp.123").touch()  # as during a defragmentation
        before = set(directory.rglob("*"))
        assert "in use by another server" in refusal(cluster[0])
        assert kvutl([*arguments.split(), f"--data-dir={directory}", "--timeout=1ms"]) == 1
        assert set(directory.rglob("*")) == before
