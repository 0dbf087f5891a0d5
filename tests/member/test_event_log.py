"""A member logs each change of the cluster's state once, with names and without secrets."""

from __future__ import annotations

import json
import re

import pytest

from kvserver.client import CallFailed, Client
from kvserver.testing.cluster import Member, running_cluster, running_member
from kvserver.tools.kvctl.main import run_kvctl
from tests.support.members.servers import wait_until

pytestmark = pytest.mark.integration

ACCESS = {
    "user add root:hunter2": "added a user",
    "user add app:hunter2": "added a user",
    "role add shop": "created a role",
    "role grant-permission shop read /shop/ --prefix": "granted/updated a permission to a user",
    "user grant-role app shop": "granted a role to a user",
    "user grant-role root root": "granted a role to a user",
    "role add root": "created a role",
    "auth enable": "enabled authentication",
    "role revoke-permission shop /shop/ --prefix": "revoked a permission on range",
    "user revoke-role app shop": "revoked a role from a user",
    "role delete shop": "deleted a role",
    "user delete app": "deleted a user",
    "auth disable": "disabled authentication",
}


def lines(member: Member, pattern: str) -> list[dict]:
    """Return the complete lines of the member's log whose message matches."""
    texts = member.log(10_000_000).split("\n")[:-1]
    records = [json.loads(text) for text in texts if text.startswith("{")]
    return [record for record in records if re.search(pattern, record["msg"])]


def test_changes_of_access_are_logged_once_and_without_passwords() -> None:
    # Without flushes, the restart replays all entries.
    with running_member(flags=["--bcrypt-cost=4", "--backend-batch-interval=1h"]) as member:
        flags = [f"--endpoints={member.endpoint}", "--user=root:hunter2"]
        flags += ["--command-timeout=60s", "--dial-timeout=60s"]
        for command in ACCESS:
            assert run_kvctl([*flags, *command.split()]) == 0
        assert run_kvctl([*flags, "role", "delete", "missing"]) == 1
        wait_until(lambda: lines(member, "failed to apply"), 60, "the failure's line")
        member.kill()
        member.start()

        logged = lines(member, "|".join(ACCESS.values()))
        expected = list(ACCESS.values())
        expected.insert(expected.index("deleted a user"), "created a role")  # the user's mark
        assert [line["msg"] for line in logged] == expected
        assert len(lines(member, "failed to apply")) == 1
        [revoked] = lines(member, "revoked a permission")
        assert (revoked["role-name"], revoked["key"], revoked["by"]) == ("shop", "/shop/", "root")
        assert not re.search(r"hunter2|\$2[ab]\$", member.log())


def test_changes_of_members_are_logged_unless_they_are_refused() -> None:
    with running_member() as member, Client(member.endpoint) as client:
        added = client.add_member(["http://127.0.0.1:1"], is_learner=True).member.ID
        with pytest.raises(CallFailed):
            client.add_member(["http://127.0.0.1:1"], is_learner=True)
        client.update_member(added, ["http://127.0.0.1:2"])
        client.remove_member(added)
        member.stop()

        first, second, third = lines(member, "^(added|updated|removed) member")
        assert (first["added-peer-id"], first["local-member-name"]) == (f"{added:x}", "m0")
        assert second["updated-remote-peer-urls"] == ["http://127.0.0.1:2"]
        assert third["removed-remote-peer-id"] == f"{added:x}"


def test_failover_is_logged_with_the_names_of_both_leaders() -> None:
    with running_cluster() as cluster:
        old = cluster.leader()
        old.kill()
        new = cluster.leader()

        changes = lines(new, "^raft.node: ")
        assert f"m{cluster.members.index(old)}" in [line.get("old-leader-name") for line in changes]
        assert f"m{cluster.members.index(new)}" in [line.get("leader-name") for line in changes]
        assert lines(new, "became leader at term")
