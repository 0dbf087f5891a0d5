"""`kvctl snapshot save` reports success only for current data, unless it is told otherwise."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvserver.proto import rpc_pb2
from tests.support.members.clusters import cluster_of
from tests.support.members.servers import kinds, program, wait_until
from tests.tools.cli.calling import call

pytestmark = pytest.mark.integration


def assert_needs_the_flag(url: str, path: Path) -> None:
    save = ("snapshot", "save", str(path), f"--endpoints={url}")
    refused = call(*save, "--command-timeout=2s")
    assert refused.code == 5 and "--allow-outdated" in refused.err
    assert not list(path.parent.glob(f"{path.name}*"))
    assert call(*save, "--allow-outdated").code == 0
    assert path.stat().st_size % 512 == 32


@pytest.mark.parametrize("kind", kinds())
def test_snapshot_without_a_quorum_needs_a_flag_but_a_full_database_does_not(
    kind: str, tmp_path: Path
) -> None:
    with cluster_of(tmp_path, *[program(kind)] * 2) as cluster:
        url = cluster[0].process.client_url
        cluster[0].put(b"k", b"v")
        member_id = cluster[0].status().header.member_id
        for alarm in ("NOSPACE", "CORRUPT"):
            request = rpc_pb2.AlarmRequest(action="ACTIVATE", memberID=member_id, alarm=alarm)
            cluster[0].maintenance.Alarm(request, timeout=60)
            saved = call("snapshot", "save", str(tmp_path / alarm), f"--endpoints={url}")
            assert saved.code == 0, saved
        cluster[1].process.kill()
        assert_needs_the_flag(url, tmp_path / "outdated.db")


@pytest.mark.parametrize("kind", kinds())
def test_snapshot_of_a_learner_needs_a_flag(kind: str, tmp_path: Path) -> None:
    with cluster_of(tmp_path, program(kind)) as cluster:
        learner = cluster.joiner("learner", program(kind))
        cluster[0].add(learner.peer_url, is_learner=True)
        learner.process.spawn()
        wait_until(lambda: all(m.name for m in cluster[0].members()), 60, "the learner runs")
        urls = f"--endpoints={learner.process.client_url},{cluster[0].process.client_url}"
        save = ("snapshot", "save", str(tmp_path / "voter.db"), urls)
        assert call(*save).code == 0
        assert "one member" in call(*save, "--allow-outdated").err
        assert_needs_the_flag(learner.process.client_url, tmp_path / "learner.db")
