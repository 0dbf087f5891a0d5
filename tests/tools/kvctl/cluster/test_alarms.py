"""`kvctl alarm disarm` on a cluster whose members may have different data."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from kvserver.admin.health.hashes import MemberHash
from kvserver.proto import rpc_pb2
from tests.support.members.servers import ServerProcess

pytestmark = pytest.mark.integration


@pytest.fixture
def alarms(server: ServerProcess) -> Iterator[None]:
    with server.client() as client:
        for kind in (rpc_pb2.CORRUPT, rpc_pb2.NOSPACE):
            request = rpc_pb2.AlarmRequest(action="ACTIVATE", memberID=1, alarm=kind)
            client.write(lambda stubs: stubs.maintenance.Alarm, request, 60)
        yield


def test_corrupt_is_disarmed_if_the_hashes_are_equal(alarms, done) -> None:
    assert "CORRUPT" in done("alarm", "disarm")
    assert done("alarm", "list") == ""


@pytest.mark.parametrize(
    ("third", "reason"), [(8, "The data of m3 differs"), (None, "2 of 3 members returned a hash")]
)
def test_corrupt_stays_unless_all_hashes_are_equal(
    alarms, kvctl, done, monkeypatch, third, reason
) -> None:
    hashes = [MemberHash("m1", 7, 0), MemberHash("m2", 7, 0), MemberHash("m3", third, 0)]
    monkeypatch.setattr("kvserver.admin.health.hashes.current_hashes", lambda *_: hashes)
    result = kvctl("alarm", "disarm")
    assert result.code == 1 and reason in result.err and "--force" in result.err
    assert result.out.split() == ["memberID:1", "alarm:NOSPACE"]
    assert done("alarm", "list").split() == ["memberID:1", "alarm:CORRUPT"]
    assert "CORRUPT" in done("alarm", "disarm", "--force")
