"""Members that authenticate each other by TLS certificates (spec/peer.md §8, case 22)."""

from __future__ import annotations

import re
from functools import partial
from pathlib import Path

from cryptography.hazmat.primitives.serialization import Encoding

from kvserver.proto import rpc_pb2 as rpc
from kvserver.tls.certificates import serial_text
from tests.support.access.certificates import Authority
from tests.support.members.clusters import ClusterMember, cluster_of, retry_during_elections
from tests.support.members.servers import KEYDECK_COMMAND, STOPPED, wait_until

SECONDS_MAX = 120.0
"""Timeout that only a hanging test reaches."""


def flags_of(directory: Path, authority: Authority, name: str) -> tuple[str, ...]:
    certificate, key = authority.issue(name, "127.0.0.1").write(directory, name)
    ca = directory / f"{name}-ca.crt"
    ca.write_bytes(authority.certificate)
    return (
        f"--peer-cert-file={certificate}",
        f"--peer-key-file={key}",
        f"--peer-trusted-ca-file={ca}",
        "--peer-client-cert-auth",
    )


def log_of(member: ClusterMember) -> str:
    return member.process.log(5_000_000)


def test_members_reject_peers_without_a_valid_certificate(tmp_path: Path) -> None:
    """Covers mutual TLS with certificate renewal at run time, a required common name and
    revocation."""
    authority, untrusted = Authority(), Authority()
    crl = tmp_path / "crl.pem"
    crl.write_bytes(authority.revoke().public_bytes(Encoding.PEM))
    rules = (
        f"--peer-crl-file={crl}",
        "--peer-cert-allowed-cn=m0,m1,m2,m3",
        "--strict-reconfig-check=false",  # which requires connections of a certain age
    )
    with cluster_of(
        tmp_path, KEYDECK_COMMAND, KEYDECK_COMMAND, KEYDECK_COMMAND, starts=False, scheme="https"
    ) as three:
        for member in three.members:
            member.process.flags = (*flags_of(tmp_path, authority, member.process.name), *rules)
        three.start()
        revision = three[1].put(b"k", b"v")
        assert three[2].get(b"k") == b"v"
        assert len(three.wait_equal(revision)) == 1
        leader, others = three.roles()

        # A joining member fetches the member list over TLS as well.
        joiner = three.joiner("m3")
        joiner.process.peer_scheme = "https"
        joiner.process.initial_cluster = ",".join(
            f"{member.process.name}={member.peer_url}" for member in three.members
        )
        joiner.process.flags += (*flags_of(tmp_path, authority, "m3"), *rules)
        leader.add(joiner.peer_url)
        joiner.process.spawn()
        joiner.process.wait_ready()
        assert joiner.get(b"k") == b"v"

        # Renew all certificates at run time: new connections use the new files.
        renewed = {}
        for member in three.members:
            name = member.process.name
            renewed[name] = authority.issue(name, "127.0.0.1")
            renewed[name].write(tmp_path, name)
        late = others[0]
        assert late.process.terminate() == STOPPED
        late.process.spawn()
        late.process.wait_ready()
        assert late.get(b"k") == b"v"

        # Revoke one at run time: its new connections are rejected.
        name = late.process.name
        crl.write_bytes(authority.revoke(renewed[name]).public_bytes(Encoding.PEM))
        assert late.process.terminate() == STOPPED
        late.process.spawn()
        text = f"transport: certificate serial {serial_text(renewed[name].serial)} revoked"
        wait_until(lambda: text in log_of(leader), SECONDS_MAX, "the revoked member is rejected")
        refusal = next(line for line in log_of(leader).splitlines() if text in line)
        assert "rejected connection on peer endpoint" in refusal
        crl.write_bytes(authority.revoke().public_bytes(Encoding.PEM))
        late.process.wait_ready()

        # A valid certificate with another common name.
        assert late.process.terminate() == STOPPED
        authority.issue("mallory", "127.0.0.1").write(tmp_path, name)
        late.process.spawn()
        wait_until(
            lambda: "client certificate authentication failed" in log_of(leader),
            SECONDS_MAX,
            "a common name that is not allowed is rejected",
        )
        late.process.kill()

        # A certificate of an unknown authority.
        late.process.flags = flags_of(tmp_path, untrusted, "stranger")
        late.process.spawn()
        wait_until(
            lambda: "certificate verify failed" in log_of(late), SECONDS_MAX, "it is refused"
        )
        assert leader.put(b"k", b"without it") > revision


def test_peer_auto_tls_encrypts_all_traffic(tmp_path: Path) -> None:
    """Peers don't verify these certificates, but traffic is encrypted, including a whole database
    for a lagging member (spec/config.md §5 rule 8)."""
    flags = ("--peer-auto-tls", "--snapshot-count=20", "--snapshot-catchup-entries=5")
    with cluster_of(
        tmp_path, KEYDECK_COMMAND, KEYDECK_COMMAND, KEYDECK_COMMAND, flags=flags, scheme="https"
    ) as three:
        revision = three[0].put(b"k", b"v")
        assert len(three.wait_equal(revision)) == 1
        for member in three.members:
            generated = member.process.data_dir / "fixtures" / "peer"
            assert sorted(path.name for path in generated.iterdir()) == ["cert.pem", "key.pem"]
        late = three.followers()[0]
        assert late.process.terminate() == STOPPED
        other = three.running()[0]
        for number in range(100):
            revision = other.put(b"%d" % number, b"x" * 1000)
        late.process.spawn()
        late.process.wait_ready()
        assert len(three.wait_equal(revision)) == 1
        assert "received a database snapshot" in log_of(late)


def test_peer_with_another_common_name_is_logged_once(tmp_path: Path) -> None:
    """Each side refuses the other, as a client and as a server, and redials ten times a second."""
    authority = Authority()
    with cluster_of(tmp_path, *[KEYDECK_COMMAND] * 2, starts=False, scheme="https") as two:
        for member in two.members:
            name = member.process.name
            rule = f"--peer-cert-allowed-cn={name}"
            member.process.flags += (*flags_of(tmp_path, authority, name), rule)
            member.process.spawn()
        for member in two.members:
            wait_until(
                lambda member=member: re.search(
                    "pipeline: .* its name isn't allowed", log_of(member)
                ),
                SECONDS_MAX,
                "a request for votes fails, an election timeout after the start",
            )
        assert log_of(two[0]).count("its name isn't allowed") <= 6
        assert log_of(two[0]).count("rejected connection") <= 4


def test_turning_on_tls_as_the_guide_says_never_stops_the_cluster(tmp_path: Path) -> None:
    """Follows "Turn on TLS in an existing cluster" in docs/guides/tls.md."""
    clients, peers = Authority(), Authority()
    alice = clients.issue("alice", "127.0.0.1").write(tmp_path, "alice")
    (tmp_path / "ca.crt").write_bytes(clients.certificate)
    tls = {
        "tls_ca": clients.certificate,
        "tls_certificate": Path(alice[0]).read_bytes(),
        "tls_key": Path(alice[1]).read_bytes(),
    }

    def write_through_all_but(skipped: ClusterMember | None) -> None:
        for member in three.members:
            if member is not skipped:
                with member.process.channel() as member.channel:
                    member.put(b"k", b"v")

    def restart(member: ClusterMember, *flags: str, uses_tls: bool = False) -> None:
        member.process.terminate()
        write_through_all_but(member)
        member.process.flags = (*member.process.flags, *flags)
        if uses_tls:
            member.process.tls = tls
            member.process.peer_scheme = "https"
        member.process.start()
        write_through_all_but(None)

    with cluster_of(tmp_path, KEYDECK_COMMAND, KEYDECK_COMMAND, KEYDECK_COMMAND) as three:
        for member in three.members:
            name = member.process.name
            certificate, key = clients.issue(name, "127.0.0.1").write(tmp_path, f"{name}-client")
            *peer_files, _ = flags_of(tmp_path, peers, name)
            files = (f"--cert-file={certificate}", f"--key-file={key}")
            restart(member, *files, f"--trusted-ca-file={tmp_path}/ca.crt", *peer_files)
        for member in three.members:
            with member.process.channel() as member.channel:
                url = member.peer_url.replace("http:", "https:")
                member_id = member.status().header.member_id
                update = rpc.MemberUpdateRequest(ID=member_id, peerURLs=[url])
                retry_during_elections(partial(member.cluster.MemberUpdate, update, timeout=60))
            write_through_all_but(member)
            restart(member, "--client-cert-auth", "--peer-client-cert-auth", uses_tls=True)
