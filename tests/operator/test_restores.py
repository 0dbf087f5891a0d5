"""An EtcdRestore runs once, keeps the volumes that it replaces, and checks its result."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from kvserver.backup import open_target, save_snapshot
from kvserver.client import Client
from kvserver.operator.manifests import CLUSTER, MANAGED
from kvserver.operator.restores import REPLACED_BY, restore_task
from kvserver.operator.tasks import FOR_BACKUPS
from kvserver.testing import running_member
from tests.backup.helpers import write_series
from tests.operator.fake_api import RESTORED_ID, TARGET, FakeApi
from tests.operator.samples import SPEC
from tests.support.members.servers import keydeck_server, running

OLD = ["one-a", "one-b"]
RESTORE = {"name": "one", "backup": "good", "cluster": {"image": "i"}}


def deleted_cluster() -> FakeApi:
    """Return an API server with a backup and the volumes of the deleted cluster `one`."""
    api = FakeApi()
    spec = api.add_cluster("one")
    for name in OLD:
        api.add_volume(spec, name)
    del api.stored["EtcdCluster", "one"]
    api.add("PersistentVolumeClaim", "backups", {FOR_BACKUPS: "true"})
    status = {"phase": "Completed", "file": "good.db", "hash": "abc"}
    api.add("EtcdBackup", "good", spec={"cluster": "one", "target": TARGET}, status=status)
    return api


def advance(api: FakeApi, name: str = "r", hash: int = 0xABC) -> Any:
    """Reconcile until the restore waits for its cluster or has failed; return its status."""
    for _ in range(5):
        api.reconcile_requests()
        api.finish_pods(hash)
        if api.stored.get(("EtcdCluster", "one"), {}).get("spec", {}).get("paused") is False:
            assert len(volumes(api)) == 1, "the cluster may start with old volumes"
    return api.status("EtcdRestore", name)


def volumes(api: FakeApi, label: str = CLUSTER) -> list[str]:
    return [
        name
        for name in api.names("PersistentVolumeClaim")
        if label in api.stored["PersistentVolumeClaim", name]["metadata"]["labels"]
    ]


@pytest.mark.integration
def test_restore_under_the_old_name_replaces_the_volumes_although_any_write_fails() -> None:
    for writes in count():
        api = deleted_cluster()
        api.add("EtcdRestore", "r", spec=RESTORE)
        api.writes_left = writes
        status = advance(api)
        (new,) = volumes(api)
        assert volumes(api, REPLACED_BY) == OLD and new not in OLD
        assert "ownerReferences" not in api.stored["PersistentVolumeClaim", new]["metadata"]
        assert api.stored["EtcdCluster", "one"]["spec"] == {"image": "i", "paused": False}
        assert (status["phase"], status["keys"], status["clusterID"]) == ("Running", 2, RESTORED_ID)
        if api.writes_left >= 0:
            break


def test_restore_takes_no_volumes_from_a_cluster_that_the_user_has_started() -> None:
    api = deleted_cluster()
    api.add("EtcdRestore", "r", spec=RESTORE)
    while ("EtcdCluster", "one") not in api.stored:
        api.finish_pods()
        api.reconcile_requests()
    api.stored["EtcdCluster", "one"]["spec"]["paused"] = False
    api.reconcile_requests()
    assert (volumes(api), api.status("EtcdRestore", "r")["phase"]) == (OLD, "Failed")


@pytest.mark.parametrize("phase", ["Completed", "Failed"])
def test_restore_is_completed_only_if_the_cluster_has_the_restored_id(phase: str) -> None:
    api = deleted_cluster()
    api.add("EtcdRestore", "r", spec=RESTORE)
    restored = advance(api)["clusterID"]
    status = {"clusterID": restored if phase == "Completed" else "123", "readyReplicas": 1}
    api.stored["EtcdCluster", "one"]["status"] = status
    assert advance(api)["phase"] == phase


@pytest.mark.parametrize("was_refused", [False, True])
def test_restore_that_is_deleted_and_applied_again_changes_no_volume(was_refused: bool) -> None:
    api = deleted_cluster()
    if was_refused:
        api.add_cluster("one")
    api.add("EtcdRestore", "r", spec=RESTORE)
    assert advance(api)["phase"] == ("Failed" if was_refused else "Running")
    before = volumes(api)
    del api.stored["EtcdCluster", "one"], api.stored["EtcdRestore", "r"]
    api.add("EtcdRestore", "r", spec=RESTORE)
    status = advance(api)
    assert status["phase"] == "Failed" and ", ".join(before) in status["message"]
    assert volumes(api) == before and not api.names("EtcdCluster")

    api.add("EtcdRestore", "second", spec=RESTORE)
    assert advance(api, "second")["phase"] == "Running"


def test_restore_is_not_repeated_if_its_cluster_is_deleted_before_it_completes() -> None:
    api = deleted_cluster()
    api.add("EtcdRestore", "r", spec=RESTORE)
    advance(api)
    del api.stored["EtcdCluster", "one"]
    assert advance(api)["phase"] == "Failed" and not api.names("EtcdCluster")


def test_cluster_that_is_applied_during_the_restore_keeps_its_volumes() -> None:
    api = deleted_cluster()
    api.add("EtcdRestore", "r", spec=RESTORE)
    api.reconcile_requests()
    api.add_cluster("one")
    assert "EtcdCluster one exists" in advance(api)["message"]
    assert volumes(api) == OLD


def test_restore_of_a_replaced_file_fails_and_keeps_the_volumes() -> None:
    api = deleted_cluster()
    api.add("EtcdRestore", "r", spec=RESTORE)
    status = advance(api, hash=0xBAD)
    assert status["phase"] == "Failed" and "good.db has been replaced" in status["message"]
    assert volumes(api) == OLD


def test_restore_waits_until_the_old_pods_are_deleted() -> None:
    api = deleted_cluster()
    api.add("Pod", "one-a", {CLUSTER: "one", **MANAGED})
    api.add("EtcdRestore", "r", spec=RESTORE)
    assert advance(api)["phase"] == "Pending" and volumes(api) == OLD
    del api.stored["Pod", "one-a"]
    assert advance(api)["phase"] == "Running"


def test_restore_with_an_invalid_cluster_fails_without_affecting_another() -> None:
    api = deleted_cluster()
    api.add("EtcdRestore", "a", spec={**RESTORE, "name": "invalid"})
    api.add("EtcdRestore", "r", spec=RESTORE)
    api.rejected["invalid"] = 422
    assert advance(api)["phase"] == "Running"
    status = api.status("EtcdRestore", "a")
    assert (status["phase"], status["message"]) == ("Failed", "invalid is rejected")


def test_restore_fails_if_its_cluster_has_an_unknown_field() -> None:
    api = deleted_cluster()
    cluster = {"image": "i", "storage": {"size": "1Gi", "unknown": "fast"}}
    cluster["podTemplate"] = {"tolerations": [{"key": "a"}, {"unknown": "b"}]}
    api.add("EtcdRestore", "r", spec={**RESTORE, "cluster": cluster})
    status = advance(api)
    assert status["phase"] == "Failed" and "spec.cluster.storage.unknown" in status["message"]
    assert "spec.cluster.podTemplate.tolerations[1].unknown" in status["message"]
    assert volumes(api) == OLD


def test_restore_with_authentication_waits_for_the_password() -> None:
    api = deleted_cluster()
    cluster = {"image": "i", "auth": {"rootSecret": "root"}}
    api.add("EtcdRestore", "r", spec={**RESTORE, "cluster": cluster})
    assert "Secret root needs" in advance(api)["message"] and not api.names("EtcdCluster")
    api.add("Secret", "root", {CLUSTER: "one"}, data={"password": "cHBw" * 25})
    assert "up to 72 bytes" in advance(api)["message"]
    api.stored["Secret", "root"]["data"] = {"password": "cA=="}
    assert advance(api)["phase"] == "Running"


def test_restore_shows_its_report_while_it_waits_for_the_cluster() -> None:
    api = deleted_cluster()
    api.add("EtcdRestore", "r", spec=RESTORE)
    advance(api)
    api.stored["EtcdRestore", "r"]["status"]["report"] = "The pod's log has a new password."
    assert "a new password" in advance(api)["message"]


def run_script(url: str, directory: Path, **source: object) -> Any:
    """Run the script of a restore's pod, and return the status that it reports."""
    restore = {"metadata": {"uid": "12345"}, "spec": {"name": "c"}}
    task = restore_task(restore, SPEC, {**TARGET, **source})
    variables = {**task.variables, "URL": url, "TMPDIR": str(directory)}
    variables |= {"DATA": str(directory / "data"), "RESULT": str(directory / "result")}
    variables["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    subprocess.run(["sh", "-euc", task.script], env=os.environ | variables, check=True)
    return json.loads((directory / "result").read_text().partition("\n")[0])


@pytest.mark.integration
def test_source_must_choose_among_several_timelines(tmp_path: Path) -> None:
    target = open_target(str(tmp_path / "backup"))
    write_series(target, 1000, range(7, 8), [7])
    write_series(target, 2000, range(2, 3), [2], timeline=2)
    with pytest.raises(subprocess.CalledProcessError):
        run_script(target.url, tmp_path)
    assert run_script(target.url, tmp_path, timeline=1)["revision"] == 7


@pytest.mark.integration
def test_source_with_a_revision_restores_it_and_reports_the_cluster_id(tmp_path: Path) -> None:
    target = open_target(str(tmp_path / "backup"))
    with running_member() as member, Client(member.endpoint) as client:
        for key in ("wanted", "too late"):
            client.put(key, "v")
            save_snapshot(client, target)
    reported = run_script(target.url, tmp_path, revision=2)
    assert reported["revision"] == 2
    with running(keydeck_server(tmp_path / "data")) as server, server.client() as client:
        header = client.status().header
    assert f"{header.cluster_id:x}" == reported["clusterID"] and header.revision > 10**12
