"""A majority goes back to earlier copies of its data directories (spec/raft.md §5)."""

from __future__ import annotations

import shutil
from pathlib import Path

from kvserver.raft.errors import DIVERGED
from kvserver.testing.process import start_together
from tests.support.members.clusters import cluster_of
from tests.support.members.servers import program


def test_intact_member_stays_stopped_with_its_data_while_the_others_serve(tmp_path: Path) -> None:
    with cluster_of(tmp_path, *[program("keydeck")] * 3) as cluster:
        intact, *others = servers = [member.process for member in cluster.members]
        for server in servers:
            server.kill()
            shutil.copytree(server.data_dir, f"{server.data_dir}.past")
        start_together(servers)
        for member in cluster.members * 3:  # raises the term
            cluster.lead(member)
        cluster[0].put(b"k", b"acknowledged")
        intact.terminate()
        for server in others:
            server.kill()
            shutil.rmtree(server.data_dir)
            shutil.move(f"{server.data_dir}.past", server.data_dir)
        start_together(others)
        for _ in range(50):
            cluster[1].put(b"k", b"other")

        intact.spawn()
        assert intact.wait_exit(60) > 0 and DIVERGED in intact.log()
        cluster[1].put(b"k", b"still served")
        for server in others:
            server.kill()
        intact.spawn()  # a leader might now send its database, without any comparison
        assert intact.wait_exit(30) > 0
        intact.flags = [*intact.flags, "--force-new-cluster"]
        intact.start()
        assert cluster[0].get(b"k") == b"acknowledged"
