"""Starts that would destroy or split a running cluster (spec/cluster.md §2.1, §2.4)."""

from __future__ import annotations

import hashlib
import shutil
from pathlib import Path

import pytest

from tests.support.members.clusters import cluster_of
from tests.support.members.servers import ETCD, KEYDECK_COMMAND, program, refusal, wait_until


def files_of(directory: Path) -> dict[Path, bytes]:
    return {
        path: hashlib.sha1(path.read_bytes()).digest()
        for path in directory.rglob("*")
        if path.is_file() and path.suffix not in (".tmp", ".lock")
    }


@pytest.mark.parametrize(("kind", "size"), [("keydeck", 2), (ETCD, 3)])
def test_forgotten_force_new_cluster_is_refused_and_changes_no_data(
    tmp_path: Path, kind: str, size: int
) -> None:
    commands = [program(kind)] * size
    with cluster_of(tmp_path, *commands, flags=["--peer-auto-tls"], scheme="https") as cluster:
        process = cluster[0].process
        cluster[0].put(b"k", b"v")
        process.terminate()
        process.command = KEYDECK_COMMAND
        before = files_of(process.data_dir)
        assert "--force-new-cluster is refused" in refusal(process, "--force-new-cluster")
        marker = process.data_dir / "member" / "forced"
        marker.unlink()
        assert files_of(process.data_dir) == before
        for record in process.data_dir.glob("member/keydeck.member*"):
            record.unlink()  # a restored directory has none
        assert "--force-new-cluster is refused" in refusal(process, "--force-new-cluster")
        process.start()
        assert cluster[0].get(b"k") == b"v"
        assert len(cluster[0].members()) == size


def test_refused_flag_stays_refused_when_the_other_members_stop(tmp_path: Path) -> None:
    with cluster_of(tmp_path, *[KEYDECK_COMMAND] * 3) as cluster:
        process = cluster[0].process
        process.terminate()
        assert "enough members for a quorum" in refusal(process, "--force-new-cluster")
        for other in cluster.members[1:]:
            other.process.kill()
        assert "also set at the previous start" in refusal(process, "--force-new-cluster")


def test_members_that_are_forced_together_form_at_most_one_cluster(tmp_path: Path) -> None:
    with cluster_of(tmp_path, *[KEYDECK_COMMAND] * 3) as cluster:
        processes = [member.process for member in cluster.members]
        for process in processes:
            process.kill()
        for process in processes:
            process.flags = (*process.flags, "--force-new-cluster")
            process.spawn()
        for process in processes:
            wait_until(lambda p=process: not p.running() or p.answers(), 60, "it serves or exits")
        refused = [process for process in processes if not process.running()]
        assert len(refused) >= 2
        assert all("--force-new-cluster is refused" in process.log() for process in refused)


def test_only_member_that_is_always_forced_keeps_its_last_write(tmp_path: Path) -> None:
    with cluster_of(tmp_path, KEYDECK_COMMAND, flags=["--force-new-cluster"]) as cluster:
        cluster[0].put(b"k", b"v")
        cluster[0].process.kill()
        cluster[0].process.start()
        assert cluster[0].get(b"k") == b"v"


def test_empty_member_founds_nothing_next_to_a_running_cluster(tmp_path: Path) -> None:
    flags = ["--strict-reconfig-check=false"]
    with cluster_of(tmp_path, KEYDECK_COMMAND, KEYDECK_COMMAND, flags=flags) as cluster:
        remaining, replaced = cluster.members
        process = replaced.process
        cluster.lead(remaining)
        remaining.remove(replaced.status().header.member_id)
        process.kill()
        shutil.rmtree(process.data_dir)
        remaining.add(replaced.peer_url)

        assert "has removed" in refusal(process)
        assert "belongs to the cluster" in refusal(process, "--initial-cluster-token=other")
        assert not process.data_dir.exists()
        process.flags = (*process.flags, "--initial-cluster-state=existing")
        process.start()


def test_member_without_fast_checksums_starts_only_as_a_test_fixture(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hide_extension = "import sys; sys.modules['google_crc32c._crc32c'] = None"
    (tmp_path / "sitecustomize.py").write_text(hide_extension)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    with cluster_of(tmp_path, KEYDECK_COMMAND, starts=False) as cluster:
        process = cluster[0].process
        last_line = refusal(process)
        assert "google-crc32c" in last_line and "apk add" in last_line
        process.flags = (*process.flags, "--unsafe-no-fsync")
        process.start()
        assert cluster[0].put(b"k", b"v") == 2
