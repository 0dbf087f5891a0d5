"""One run of the takeover matrix for each release; `make takeover` runs new seeds."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvserver.proto import rpc_pb2 as rpc
from tests.support.members.clusters import CALL_SECONDS_MAX, cluster_of
from tests.support.members.servers import KEYDECK_COMMAND
from tests.support.takeover.plan import plan_of
from tests.support.takeover.run import command_of, take_over

pytestmark = pytest.mark.system("old-etcd")

SEEDS = {
    "3.4 restored, with a Keydeck learner": 76,
    "3.5.16 with promoted learners and a changed URL": 1825,
    "3.6 with a removed member, back by a downgrade": 714,
    "3.7 restored, with snapshots": 1195,
}


@pytest.mark.parametrize("name", SEEDS)
def test_replacing_etcd_with_keydeck_loses_no_member_and_no_write(
    name: str, tmp_path: Path
) -> None:
    plan = plan_of(SEEDS[name])
    assert plan.release == name.split()[0]
    take_over(plan, tmp_path)


def test_learner_that_etcd_lists_as_a_voter_does_not_count_for_the_quorum(tmp_path: Path) -> None:
    with cluster_of(tmp_path, command_of("3.5.16"), flags=("--snapshot-count=1",)) as cluster:
        member = cluster[0]
        learner = member.add("http://127.0.0.1:1", is_learner=True).member.ID
        update = rpc.MemberUpdateRequest(ID=learner, peerURLs=["http://127.0.0.1:2"])
        member.cluster.MemberUpdate(update, timeout=CALL_SECONDS_MAX)
        assert not any(listed.isLearner for listed in member.members())
        for _ in range(5):
            member.put(b"k", b"a snapshot")
        member.process.terminate()
        member.process.command = KEYDECK_COMMAND
        cluster.start()
        member.put(b"k", b"alone")
