"""The operator's view of real members, of which one rejects its password."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace

import pytest

from kvserver.admin.observation import Cause
from kvserver.client import Client, Endpoint
from kvserver.testing import running_cluster
from kvserver.tools.operator.members import Members, diagnose_pods
from kvserver.tools.operator.status import known_members
from tests.tools.operator.samples import SPEC

PLAIN = replace(SPEC, has_tls=False)
KNOWN = known_members(PLAIN, {}, ("m0", "m1", "m2"))


def test_member_that_rejects_sign_ins_does_not_hide_the_others(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("kvserver.tools.operator.members.name_of", lambda _, member: member.name)
    with running_cluster(flags=["--bcrypt-cost=4"]) as cluster, Client(cluster.endpoints) as client:
        client.add_user("root", "right")
        client.grant_role("root", "root")
        client.enable_auth()
        faulty = cluster.members[0]
        faulty.stop()
        faulty._process.flags = ["--auth-token="]
        faulty.start()
        for order in ((0, 1, 2), (1, 2, 0)):
            endpoints = {f"m{n}": Endpoint.parse(cluster.endpoints[n]) for n in order}
            with closing(Members(PLAIN, endpoints, {}, "right", KNOWN)) as members:
                for _ in range(2):
                    found = members.observe()
                    assert members.report(found, diagnose_pods(SPEC, found, endpoints))
                    assert [m.name for m in found.members if m.status] == ["m1", "m2"]
                    assert found.members[0].cause is Cause.CREDENTIALS and not members.is_rejected
        with closing(Members(PLAIN, endpoints, {}, "wrong", KNOWN)) as members:
            members.observe()
            assert members.is_rejected
