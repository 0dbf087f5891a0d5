"""Every RPC method treats a JWT from before a change of users or roles as etcd does."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

from kvserver.proto import rpc_pb2 as rpc
from tests.auth.permission_table import (
    FOREIGN,
    LEASE_OF_FOREIGN,
    LEASE_OF_MINE,
    MINE,
    ROWS,
    watch,
)
from tests.support.access.clusters import FAST_HASHES
from tests.support.access.session import AuthSession
from tests.support.members.clusters import running_cluster
from tests.support.members.servers import ETCD, KEYDECK

EMPTY_LEASE = 7003
URLS = ["http://127.0.0.1:1"]
REPLACED = ("Cluster/MemberAdd", "Cluster/MemberUpdate", "Election/Observe")
"""etcd checks URLs before the caller, and ends a refused Observe without an error."""
CALLS = [
    *((name, row.request) for name, row in ROWS if name not in REPLACED),
    ("Cluster/MemberAdd", {"peerURLs": URLS, "isLearner": True}),
    ("Cluster/MemberUpdate", {"ID": 1, "peerURLs": URLS}),
    ("KV/Put", {"key": MINE, "lease": EMPTY_LEASE}),
    ("KV/Txn", {"success": [rpc.RequestOp(request_range={"key": MINE})]}),
    ("Lease/LeaseKeepAlive", {"ID": EMPTY_LEASE}),
    ("Lease/LeaseTimeToLive", {"ID": EMPTY_LEASE, "keys": True}),
    ("Lease/LeaseRevoke", {"ID": EMPTY_LEASE}),
]
CALLS.sort(key=lambda call: (call[0] == "Auth/AuthDisable", call[0] == "Lease/LeaseRevoke"))


def outcomes(kind: str, directory: Path, key: Path) -> dict[str, str]:
    """Return the outcomes for a deleted user, a user and root, by a description of the call."""
    flags = (FAST_HASHES, f"--auth-token=jwt,sign-method=HS256,priv-key={key},ttl=10h")
    with (
        running_cluster(kind, directory / kind, flags=flags) as [member],
        closing(AuthSession(member.endpoint)) as session,
    ):
        session.set_up()
        session.anonymous("Auth/UserAdd", name="deleted", password="p")
        for lease in (LEASE_OF_MINE, LEASE_OF_FOREIGN, EMPTY_LEASE):
            session.anonymous("Lease/LeaseGrant", ID=lease, TTL=600)
        session.anonymous("KV/Put", key=MINE, lease=LEASE_OF_MINE)
        session.anonymous("KV/Put", key=FOREIGN, lease=LEASE_OF_FOREIGN)
        root, user = session.enable()
        callers = {"deleted": session.log_in("deleted", "p"), "user": user, "root": root}
        root("Auth/UserDelete", name="deleted")
        found = {}
        for who, caller in callers.items():
            found[f"{who}: Watch"] = caller("Watch/Watch", **watch(MINE)).cancel_reason
            for name, request in CALLS:
                found[f"{who}: {name} {request}"] = caller.outcome(name, **request)
        return found


def test_every_method_answers_an_outdated_token_as_etcd_does(tmp_path: Path) -> None:
    key = tmp_path / "key"
    key.write_text("k" * 64)
    ours, etcds = (outcomes(kind, tmp_path, key) for kind in (KEYDECK, ETCD))
    differing = {call: (ours[call], etcds[call]) for call in ours if ours[call] != etcds[call]}
    # Only Keydeck refuses a deleted user's new leases (spec/lease.md G1).
    assert differing.pop("deleted: Lease/LeaseGrant {'TTL': 60}") == ("permission denied", "ok")
    assert not differing, "\n".join(map(str, differing.items()))
