"""Asking for the authentication status during an upgrade from etcd 3.4."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from kvserver.backup.users import NO_USERS, read_version
from kvserver.errors import BackupError
from tests.support.members.clusters import SECONDS_MAX, cluster_of
from tests.support.members.servers import program, wait_until

pytestmark = pytest.mark.system("old-etcd")


def test_cluster_is_asked_only_after_its_last_member_has_left_etcd_3_4(tmp_path: Path) -> None:
    new, old = program("etcd-3.5"), program("etcd-3.4")
    with cluster_of(tmp_path, new, new, old) as cluster:
        first, _, last = cluster.members
        with closing(first.process.client()) as client:

            def is_asked() -> bool:
                try:
                    return read_version(client) == NO_USERS
                except BackupError:
                    return False

            assert not is_asked()
            first.put(b"key", b"value")
            assert last.get(b"key") == b"value"
            last.process.kill()
            last.process.command = new
            last.process.start()
            wait_until(is_asked, SECONDS_MAX, "the cluster's version is 3.5")
