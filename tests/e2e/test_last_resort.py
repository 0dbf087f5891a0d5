"""A member's own database is restored when its log is lost and there is no backup."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from kvserver.app.recovery.remedy import SALVAGE
from kvserver.tools.kvutl.main import run as kvutl
from tests.support.members.clusters import SECONDS_MAX, cluster_of
from tests.support.members.servers import KEYDECK_COMMAND, PROGRAMS


def test_database_of_a_member_with_a_damaged_wal_can_be_restored(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with cluster_of(tmp_path, KEYDECK_COMMAND) as cluster:
        member, process = cluster[0], cluster[0].process
        for number in range(40):
            member.put(b"k%d" % number, bytes(5000))
        before = member.hash_kv()
        process.terminate()
        (segment,) = process.data_dir.glob("member/wal/*.wal")
        with segment.open("r+b") as file:
            file.seek(100)
            file.write(b"\xff" * 4)
        for damage in (lambda: None, segment.unlink):
            damage()
            process.log_path.unlink()
            process.spawn()
            assert process.wait_exit(SECONDS_MAX) == 1
            assert SALVAGE.text in process.log()

        copy = shutil.copy(process.data_dir / "member/snap/db", tmp_path / "copy.db")
        assert kvutl(["snapshot", "status", str(copy)]) == 0
        assert capsys.readouterr().out.split(", ")[1:3] == ["41", "40"]
        process.data_dir = tmp_path / "restored"
        restore = [
            "snapshot", "restore", str(copy), f"--data-dir={process.data_dir}",
            f"--name={process.name}", f"--initial-cluster={process.initial_cluster}",
            f"--initial-advertise-peer-urls={process.peer_url}",
        ]  # fmt: skip
        assert kvutl(restore) == 1
        assert "--skip-hash-check" in capsys.readouterr().err
        assert kvutl([*restore, "--skip-hash-check", "--keep-revisions"]) == 0
        process.start()
        assert member.hash_kv() == before

    # Use a separate process: reading beyond the end of a mapped file causes SIGBUS.
    size = os.path.getsize(copy)
    os.truncate(copy, size // 2)
    for _ in range(2):
        status = [PROGRAMS / "kvutl", "snapshot", "status", copy]
        assert subprocess.run(status, timeout=SECONDS_MAX).returncode == 1
        os.truncate(copy, size)
