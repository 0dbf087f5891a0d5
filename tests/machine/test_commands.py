"""The commands with real members and backups, and without root."""

from __future__ import annotations

import json
import re
import shutil
import ssl
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest

from kvserver.backup import format, open_target, read_catalog
from kvserver.client.tls import connect_tls, tls_context
from kvserver.machine import backups
from kvserver.machine.addresses import client_endpoint, client_urls
from kvserver.machine.cluster import Cluster
from kvserver.machine.discovery import root_config
from kvserver.machine.init import DEFAULT_VARIABLES
from kvserver.machine.refresh import refresh
from kvserver.machine.services import BACKUP, CONSOLE, MEMBER, shared_server_variables
from kvserver.machine.state import SETTINGS_KEY
from kvserver.machine.steps import NotYet
from kvserver.tools.kvctl.cluster.doctor import check_backup
from tests.machine.local_system import LocalSystem, members, put, value, wait_for_backup
from tests.support.members.servers import wait_until
from tests.support.programs import s3

pytestmark = pytest.mark.integration


def test_killed_init_continues_and_never_founds_a_second_cluster(m1, tmp_path) -> None:
    m1.keydeck_with_kills(f"init {m1.address} --backup {tmp_path}/backup")
    wait_for_backup(tmp_path / "backup")
    put(m1, "kept")
    assert "password" not in m1.keydeck(f"init {m1.address}")
    assert value(m1) == "kept"
    state = m1.machine.state
    assert m1.machine.member_record().cluster_id == state.settings.cluster_id
    with m1.client() as client, pytest.raises(NotYet, match="another machine is changing"):
        Cluster(state.authorities, state.settings)._store(client, state.settings, mod_revision=1)

    m1.power_off()
    shutil.rmtree(m1.machine.data)
    m1.start(MEMBER)
    wait_until(lambda: m1.has_exited(MEMBER), 120, "the member refuses to start")
    m1.refuses(f"init {m1.address}", "has no data")


def test_failed_join_leaves_no_learner_and_killed_join_continues(systems) -> None:
    m1, m2, *_ = systems
    m1.keydeck(f"init {m1.address}")
    put(m1, "kept")
    m2.clock_offset_seconds = 600
    m2.refuses("join", "the clocks of this machine and m1", m1.invitation())
    m2.clock_offset_seconds = 0

    m1.machine.set_variables("server", {"ETCD_QUOTA_BACKEND_BYTES": "much"})
    code, output = m2.attempt("join", m1.invitation())
    assert code and "much" in output
    assert members(m1) == ["m1"] and MEMBER not in m2.started

    m1.machine.set_variables("server", {"ETCD_QUOTA_BACKEND_BYTES": "9000000"})
    m2.keydeck_with_kills("join", m1.invitation())
    assert "Keep the member" in m2.keydeck("join", m1.invitation())
    assert members(m1) == ["m1", "m2"] and value(m2) == "kept"
    assert "ETCD_INITIAL_CLUSTER" not in m2.machine.variables("server")
    with m2.client() as client:
        assert client.status().dbSizeQuota == 9000000
    m2.refuses("init", f"`keydeck init --backup URL` on {m1.address}")
    m2.refuses("join --backup /mnt/backup", "omit --backup", m1.invitation())


def test_successor_of_a_running_first_machine_continues_a_later_backup(systems, tmp_path) -> None:
    m1, m2, *_ = systems
    m1.keydeck(f"init {m1.address}")
    saved = m1.invitation()
    m1.keydeck(f"init --backup {tmp_path}/backup")
    m1.machine.set_variables("backup", {"BACKUP_KEEP": "720h"})
    with m1.client() as client:
        client.put(SETTINGS_KEY, "made up by a client")
    m1.keydeck("refresh")
    # As in a larger cluster, the old backup continues after its member has been removed.
    m1.machine.set_variables("backup", {"ETCDCTL_ENDPOINTS": client_urls([m1.address, m2.address])})
    m1.run("systemctl", "try-restart", BACKUP)

    m2.keydeck(f"init {m2.address}")  # by mistake
    m2.refuses("join --replace m1", "member of another cluster", saved)
    m2.stop(MEMBER)
    m2.refuses("join --replace m1", "add --discard-writes", saved)

    def run_timer_of_m1() -> None:
        wait_until(lambda: re.search("Waiting|is a member", m2.output.getvalue()), 200, "the join")
        refresh(m1.machine)

    with ThreadPoolExecutor(1) as thread:
        thread.submit(run_timer_of_m1)
        output = m2.keydeck("join --replace m1 --discard-writes", saved)
    assert "password" in output and "has no alert recipients" in output
    assert members(m2) == ["m2"]
    assert m2.machine.variables("backup")["BACKUP_KEEP"] == "720h"
    assert list(m2.root.glob("etc/keydeck.until-*/machine.json"))
    assert not m1.started & {BACKUP, CONSOLE} and not m2.has_exited(BACKUP)
    m1.refuses("init", "no longer a member")
    assert "Remove" not in m1.keydeck("leave --yes")
    wait_for_backup(tmp_path / "backup")


def test_restores_in_any_order_raise_the_revision_and_keep_old_data(systems, tmp_path) -> None:
    m1, m2, *_ = systems
    backup = tmp_path / "backup"
    m1.keydeck(f"init {m1.address} --backup {tmp_path}/abandoned")
    saved = tmp_path / "invitation.json"
    saved.write_text(m1.invitation())
    m1.keydeck(f"init --backup {backup}")
    first = put(m1, "first")
    m1.machine.set_variables("backup", {"BACKUP_KEEP": "720h"})
    m1.machine.set_variables(
        "server", {"ETCD_MAX_TXN_OPS": "5"} | dict.fromkeys(DEFAULT_VARIABLES, "")
    )
    m1.keydeck("refresh")
    second = put(m1, "second")
    wait_for_backup(backup)
    m1.refuses("restore --yes", "still has a quorum")
    m1.stop(BACKUP)
    m1.power_off()

    m2.refuses(f"restore {backup} --invitation {saved} --rev {first}", f"up to revision {second}")
    m2.keydeck(f"restore {backup} --invitation {saved} --rev {first} --lost {m1.address}", "y\n")
    assert value(m2) == "first"
    assert m2.machine.variables("backup")["BACKUP_KEEP"] == "720h"
    assert shared_server_variables(m2.machine) == {"ETCD_MAX_TXN_OPS": "5"}

    third = put(m2, "third")
    wait_for_backup(backup)
    assert check_backup(str(backup)).id == "backup"
    m2.stop(BACKUP)
    m2.power_off()
    m2.keydeck(f"restore --rev {second} --yes")
    assert value(m2) == "second"
    assert second < third < put(m2, "fourth")

    [set_aside] = m2.machine.old_data.iterdir()
    m2.stop(BACKUP)
    m2.power_off()
    m2.keydeck(f"restore {set_aside} --yes")
    assert value(m2) == "third"


def test_backup_whose_clock_was_ahead_is_restored_if_revisions_rise(m1, tmp_path) -> None:
    backup = tmp_path / "backup"
    m1.keydeck(f"init {m1.address} --backup {backup}")
    before = put(m1, "kept")
    wait_for_backup(backup)
    m1.stop(BACKUP)
    m1.power_off()
    target = open_target(str(backup))
    series = read_catalog(target).newest().series[-1]
    head = replace(series.head, time=series.head.time + 7200, is_stopped=False)

    format.write_head(target, series.origin, replace(head, revision=2**50))
    m1.refuses(f"restore --rev {before} --yes", "but the backup ends")

    format.write_head(target, series.origin, head)
    m1.keydeck("restore --yes")
    assert value(m1) == "kept"
    assert put(m1, "later") > before


def accepts_name(system: LocalSystem, name: str) -> bool:
    context = tls_context(root_config(system.machine.state.authorities, [system.address]))
    try:
        connect_tls(context, client_endpoint(system.address), name, 30).close()
    except ssl.SSLCertVerificationError:
        return False
    return True


def test_killed_restore_of_local_data_keeps_the_last_write_and_the_aliases(systems) -> None:
    m1, m2, *_ = systems
    m1.keydeck(f"init {m1.address} --alias etcd.example.com --alias old.example.com")
    m2.keydeck("join", m1.invitation())
    m2.keydeck("alias 192.0.2.1")
    m2.keydeck("alias --remove Old.example.com")
    m1.keydeck("refresh")
    assert accepts_name(m1, "192.0.2.1") and not accepts_name(m1, "old.example.com")
    put(m1, "kept")
    m2.power_off()
    m1.power_off()
    m2.keydeck_with_kills("restore --local --yes")
    assert members(m2) == ["m2"] and value(m2) == "kept"

    m1.keydeck("join", m2.invitation())
    assert value(m1) == "kept"
    for name in ("etcd.example.com", "192.0.2.1", "m1.example.com"):
        assert accepts_name(m1, name)


def test_restore_of_local_data_needs_no_backup_storage(m1, tmp_path, monkeypatch) -> None:
    backup = tmp_path / "backup"
    m1.keydeck(f"init {m1.address} --backup {backup}")
    m1.stop(BACKUP)
    put(m1, "kept")
    m1.power_off()
    unmounted = backup.rename(tmp_path / "unmounted")
    assert "not running" in m1.keydeck("restore --local --yes")
    m1.refuses("init", "Mount the storage")
    backup.mkdir()  # the empty mount point
    m1.refuses(f"init --backup {backup}", "mount its storage")
    m1.start(BACKUP)
    wait_until(lambda: m1.has_exited(BACKUP), 120, "the backup refuses to start")
    m1.stop(BACKUP)
    backup.rmdir()  # fails if anything was written

    m1.power_off()
    has_returned = threading.Event()
    with monkeypatch.context() as hanging:
        hanging.setattr(backups, "STORAGE_SECONDS", 0.1)
        hanging.setattr(backups, "read_catalog", lambda target: has_returned.wait(300))
        assert "hasn't responded" in m1.keydeck("restore --local --yes")
    has_returned.set()
    assert value(m1) == "kept" and not backup.exists()

    unmounted.rename(backup)
    m1.machine.set_variables("backup", {"BACKUP_KEEP": "720h"})
    m1.keydeck("init")
    assert check_backup(str(backup), m1.machine.state.settings.cluster_id).id == "backup"
    assert m1.machine.variables("backup")["BACKUP_KEEP"] == "720h"


def test_backup_in_s3_survives_a_replacement_and_a_revoked_key(systems, tmp_path, monkeypatch):
    m1, m2, m3, _ = systems
    with s3.running_s3(tmp_path) as server:
        url = server.url("keydeck")
        with monkeypatch.context() as shell:
            for name, secret in s3.variables(s3.WRITER).items():
                shell.setenv(name, secret)
            m1.keydeck(f"init {m1.address} --backup {url}")
        put(m1, "kept")
        m1.stop(BACKUP)
        m2.keydeck("join --replace m1", m1.invitation())
        saved = json.loads(m2.invitation())
        m2.stop(BACKUP)
        m1.power_off()
        m2.power_off()

        # The shell's credentials don't override this token, just as an IAM role overrides no key.
        saved["settings"]["backup"] |= {
            "AWS_ACCESS_KEY_ID": "revoked",
            "AWS_SESSION_TOKEN": "revoked",
        }
        for name, secret in s3.variables(s3.WRITER).items():
            monkeypatch.setenv(name, secret)
        m3.keydeck(f"restore {url} --invitation - --lost {m2.address} --yes", json.dumps(saved))
        assert value(m3) == "kept" and "revoked" not in m3.invitation()
        assert check_backup(url, m3.machine.state.settings.cluster_id).id == "backup"


def test_damaged_snapshot_is_refused_and_one_without_users_is_secured(m1, tmp_path) -> None:
    m1.keydeck(f"init {m1.address}")
    put(m1, "kept")
    path = tmp_path / "backup.db"
    with m1.client() as client, path.open("wb") as file:
        client.disable_auth()
        client.delete_user("root")
        client.add_user("backup", "of another team")
        client.delete(SETTINGS_KEY)
        client.snapshot(file)
    m1.power_off()
    (tmp_path / "damaged.db").write_bytes(path.read_bytes().replace(b"kept", b"lost"))
    m1.refuses(f"restore {tmp_path}/damaged.db --yes", "sha256")
    m1.refuses(f"restore {path} --at yesterday --yes", "need a continuous backup")
    m1.clock_offset_seconds = -3600
    m1.refuses(f"restore {path} --yes", "this machine's clock shows")
    m1.clock_offset_seconds = 0
    m1.keydeck(f"restore {path} --yes")
    assert value(m1) == "kept"
    with m1.client() as client:
        assert not client.get_user("backup").roles
