"""A backup is written only to the place that a person has prepared."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvserver.backup import (
    NotInitialized,
    Runner,
    Source,
    TargetError,
    init_backup,
    is_initialized,
    open_target,
    read_catalog,
)
from kvserver.client import Client
from tests.backup.helpers import (
    QUICK,
    SECONDS_MAX,
    UnreliableSource,
    backing_up,
    client_of,
    files_in,
    wait_restorable,
)
from tests.support.members.clusters import running_cluster
from tests.support.members.servers import KEYDECK, wait_until
from tests.tools.cli.calling import call


@pytest.fixture(scope="module")
def client(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Client]:
    with (
        running_cluster(KEYDECK, tmp_path_factory.mktemp("member")) as [server],
        client_of(server) as client,
    ):
        yield client


def unmount(directory: Path) -> None:
    directory.rename(directory.with_name("disk"))
    directory.mkdir()


def test_init_needs_no_cluster_and_succeeds_only_once(tmp_path: Path) -> None:
    init = ("backup", "init", str(tmp_path / "new" / "backup"), "--endpoints=127.0.0.1:1")
    assert call(*init).code == 0
    assert is_initialized(open_target(init[2]))
    files = files_in(tmp_path)
    again = call(*init)
    assert again.code == 1 and "already initialized" in again.err
    assert files_in(tmp_path) == files


def test_backup_without_a_marker_counts_as_initialized(tmp_path: Path) -> None:
    root = shutil.copytree(Path(__file__).with_name("format-1"), tmp_path / "backup")
    files = files_in(root)
    assert not init_backup(open_target(str(root)))
    assert files_in(root) == files


@pytest.mark.integration
def test_runner_refuses_an_empty_mount_point(client: Client, tmp_path: Path) -> None:
    runner = Runner(Source(client), open_target(str(tmp_path)), QUICK)
    with pytest.raises(NotInitialized, match="kvctl backup init"):
        runner.run()
    assert not any(tmp_path.iterdir())


def test_disk_unmounted_before_the_first_write_stops_the_runner(client, tmp_path: Path) -> None:
    class Unmounting(UnreliableSource):
        def check_access(self, sample) -> None:
            unmount(root)

    init_backup(open_target(str(root := tmp_path / "mounted")))
    with pytest.raises(TargetError, match="unmounted"):
        Runner(Unmounting(client), open_target(str(root)), QUICK).run()
    assert not any(root.iterdir())


@pytest.mark.integration
def test_backup_without_a_marker_resumes_and_waits_for_its_disk(client, tmp_path: Path) -> None:
    root = tmp_path / "mounted"
    with backing_up(client, open_target(str(root))):
        pass
    shutil.rmtree(root / "init")
    with backing_up(client, open_target(str(root))) as runner:
        root.rename(tmp_path / "disk")
        revision = client.put("k", "while the disk is away").header.revision
        wait_until(lambda: "unmounted" in runner.progress.error, SECONDS_MAX, "the error")
        assert not root.exists()
        (tmp_path / "disk").rename(root)
        wait_restorable(runner)
    [period] = read_catalog(open_target(str(root))).periods
    assert period.last_revision == revision
    assert not (root / "init").exists()
