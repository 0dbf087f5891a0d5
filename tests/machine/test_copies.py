"""Rehearsals, partitions and other cases with two clusters. The members are real."""

from __future__ import annotations

import errno
import io
import re
import shutil
import signal
from dataclasses import replace

import pytest

from kvserver.admin.health.cluster_checks import check_second_cluster
from kvserver.admin.health.second_cluster import find_second_cluster
from kvserver.client import CallFailed, Client
from kvserver.machine.backups import chosen_backup
from kvserver.machine.discovery import root_config, running_members
from kvserver.machine.join import invite, join_steps
from kvserver.machine.services import BACKUP, MEMBER, start
from kvserver.machine.state import SETTINGS_KEY, encrypt
from kvserver.storage.temporary import NoRoom
from kvserver.tools.cli.arguments import CommandFailed
from kvserver.tools.kvctl.cluster.doctor import check_backup
from tests.machine.local_system import LocalSystem, members, put, value, wait_for_backup
from tests.machine.production_guide import section
from tests.support.members.clusters import running_cluster
from tests.support.members.servers import ETCD, wait_until

pytestmark = pytest.mark.integration


def second_cluster(system: LocalSystem) -> str:
    state = system.machine.state
    former = system.machine.variables("kvctl").get("KEYDECK_FORMER_ENDPOINTS", "")
    config = root_config(state.authorities, state.settings.addresses)
    found = find_second_cluster(config, state.settings.cluster_id, filter(None, former.split(",")))
    return "".join(finding.summary for finding in check_second_cluster(found))


def test_restore_in_a_partition_leaves_the_majority_alone(systems) -> None:
    m1, m2, m3, spare = systems
    m1.keydeck(f"init {m1.address}")
    for system in (m2, m3):
        system.keydeck("join", m1.invitation())
    put(m1, "common")
    for system in (m1, m2, m3):
        system.power_off()
    lost = f"--lost {m2.address},{m3.address}"
    m1.refuses("restore --local --yes", lost)
    m1.refuses(f"restore --local --yes --lost {m2.address}", lost)
    m2.refuses("leave", "no quorum of the cluster responds")

    m2.start(MEMBER)  # without a quorum, it opens only its peer port
    authorities = m1.machine.state.authorities
    wait_until(lambda: running_members(authorities, [m2.address]), 120, "the peer port")
    m1.refuses(f"restore --local --yes {lost}", f"members still run at {m2.address}")
    m2.power_off()
    m1.keydeck(f"restore --local --yes {lost}")
    assert not second_cluster(m1)
    m3.refuses("join", "make a new invitation there", m2.invitation())

    before = m2.fingerprint()
    assert "doesn't start" in m2.keydeck("refresh --boot")
    assert MEMBER in m2.cancelled and m2.fingerprint() == before
    m2.start(MEMBER)
    start(m3.machine, MEMBER)
    old_id = m2.machine.state.settings.cluster_id
    with m3.client() as client:  # as `kvctl import` from the restored cluster would
        client.put(SETTINGS_KEY, encrypt(m1.machine.state.settings, authorities))
    for system in (m2, m3):
        system.keydeck("refresh")
        assert system.machine.state.settings.cluster_id == old_id and MEMBER in system.started
    revision = put(m2, "of the majority")
    m1.keydeck("refresh")
    assert put(m2, "of the majority") == revision + 1
    assert f"{old_id:x} at {m2.address}, {m3.address}." in second_cluster(m1)
    assert f" at {m1.address}." in second_cluster(m2)

    m2.refuses("join --discard-writes", "Decide which cluster to keep", m1.invitation())
    m2.power_off()
    m2.refuses("join", f"to {revision + 1})", m1.invitation())
    start(m2.machine, MEMBER)
    m1.stop(MEMBER)
    m1.refuses("join --replace m1", "--discard-writes", m2.invitation())
    m1.keydeck("leave --force --yes")
    m1.refuses("join --replace m1", "--discard-writes", m2.invitation())
    m1.keydeck("join --replace m1 --discard-writes", m2.invitation())
    assert value(m1) == "of the majority" and not second_cluster(m2)

    # The abandoned cluster is the newer one, but its settings don't hide the kept cluster.
    invitation = m2.invitation()
    for system in systems:
        system.power_off()
    abandoned = max(m1.machine.old_data.iterdir())
    restore = f"restore {abandoned} --invitation - --yes --lost {m1.address}"
    spare.refuses(restore, f"--lost {m1.address},{m2.address},{m3.address}", invitation)


def test_join_after_a_forced_leave_names_the_writes_that_were_set_aside(systems, tmp_path) -> None:
    m1, m2, *_ = systems
    m1.keydeck(f"init {m1.address}")
    m2.keydeck("join", m1.invitation())
    with m1.client() as client, open(tmp_path / "early.db", "wb") as file:
        client.snapshot(file)
    revision = put(m2, "only on m2")
    m2.stop(MEMBER)
    m1.power_off()
    shutil.rmtree(m1.machine.data / "member")
    m1.keydeck(f"restore {tmp_path}/early.db --yes")

    m2.keydeck("leave --force --yes")
    m2.refuses("join", f" to {revision})", m1.invitation())
    [certificate] = m2.machine.old_data.glob("*/peer-ca.crt")
    certificate.unlink()  # earlier releases didn't write it
    m2.refuses("join", f"keep the data in {certificate.parent}", m1.invitation())
    m2.keydeck("join --discard-writes", m1.invitation())
    assert members(m1) == ["m1", "m2"]


def test_restore_is_refused_if_the_cluster_returns_during_the_question(systems) -> None:
    m1, m2, *_ = systems
    m1.keydeck(f"init {m1.address}")
    m2.keydeck("join", m1.invitation())

    class SlowAnswer(io.StringIO):
        def readline(self, size: int = -1) -> str:
            m2.signal(MEMBER, signal.SIGCONT)
            wait_until(lambda: "weren't" not in m2.keydeck("refresh"), 120, "a quorum")
            put(m1, "acknowledged")
            m2.power_off()
            return "y\n"

    m2.signal(MEMBER, signal.SIGSTOP)
    code, output = m1.attempt("restore --local", SlowAnswer())
    assert code and "has received writes meanwhile" in output and not m1.machine.new_data.exists()
    m1.power_off()
    m1.keydeck("restore --local --yes")
    assert value(m1) == "acknowledged"


def test_rehearsal_only_reads_the_backup(systems, tmp_path, monkeypatch) -> None:
    m1, m2, *_ = systems
    backup = tmp_path / "backup"
    m1.keydeck(f"init {m1.address} --backup {backup} --alias etcd.example.com")
    early = put(m1, "early")
    put(m1, "late")
    wait_for_backup(backup)
    invitation = m1.invitation()
    restore = f"restore {backup} --invitation - --lost {m1.address} --yes"
    m2.refuses(restore, "keydeck init ADDRESS --from SOURCE", invitation)
    with monkeypatch.context() as isolation:
        isolation.setattr("kvserver.machine.restore.running_members", lambda *_: {})
        m2.refuses(f"{restore} --backup {tmp_path}/drill", "is still writing to", invitation)
        elsewhere = invitation.replace(str(backup), f"{tmp_path}/other-mount")
        m2.refuses(restore, "is still writing to", elsewhere)
    settings = m1.machine.state.settings
    restored = replace(settings, cluster_id=1, replaced_revisions={f"{settings.cluster_id:x}": 1})
    with pytest.raises(CommandFailed, match="two-clusters"):
        chosen_backup(m2.machine, restored)
    m2.refuses(f"init {m2.address} --from {backup} --backup {backup}", "of another cluster")

    m1.stop(BACKUP)
    files = {path: path.stat().st_ctime_ns for path in backup.rglob("*")}
    m2.keydeck_with_kills(f"init {m2.address} --from {backup} --rev {early}")
    m2.keydeck("refresh")
    assert files == {path: path.stat().st_ctime_ns for path in backup.rglob("*")}
    assert value(m2) == "early" and value(m1) == "late"
    copied = m2.machine.state.settings
    assert not (copied.backup or copied.aliases or copied.former_addresses)
    assert "another cluster" in check_backup(str(backup), copied.cluster_id).summary


def test_recipe_for_moving_from_etcd_keeps_keys_leases_and_users(systems, tmp_path, monkeypatch):
    m1, m2, *_ = systems
    monkeypatch.chdir(tmp_path)
    with running_cluster(ETCD, tmp_path / "etcd") as [etcd], Client(etcd.client_url) as client:
        lease = client.grant_lease(600).ID
        client.put("/shop/lock", "held", lease=lease)
        client.add_user("shop", "secret")
        client.add_role("team")
        client.grant_permission("team", "readwrite", "/shop/", prefix=True)
        client.grant_role("shop", "team")
        with open("etcd.db", "wb") as file:
            client.snapshot(file)

    steps = section("migration", "copy-the-data-into-a-new-cluster")
    [recipe] = re.findall(r"(?m)^keydeck (init .*)", steps)
    m1.keydeck(recipe.replace("10.0.0.1", m1.address).replace("/mnt/backup", str(tmp_path)))
    m2.keydeck("join", m1.invitation())
    m2.keydeck("certificate shop")
    files = {"ca_file": "shop/ca.crt", "cert_file": "shop/tls.crt", "key_file": "shop/tls.key"}
    with Client(f"https://{m2.address}:2379", user="shop", password="secret", **files) as shop:
        assert shop.get("/shop/lock").lease == lease
        with pytest.raises(CallFailed, match="permission denied"):
            shop.put("/other", "")


def test_recipe_for_leaked_ca_keys_ends_their_access(systems, tmp_path, monkeypatch) -> None:
    m1, m2, *_ = systems
    m1.keydeck(f"init {m1.address}")
    m2.keydeck("join", m1.invitation())
    put(m1, "kept")
    leaked = m1.machine.state.authorities
    assert f"run `keydeck init` on {m2.address}" in m1.keydeck_with_kills("leave --yes")
    assert members(m2) == ["m2"] and not m1.started and not list(m1.machine.etc.iterdir())
    assert "password for admin" in m2.keydeck("init")
    m2.refuses("leave", "This is the last member")

    recipe = section("production", "replace-the-cas")
    recipe = recipe.replace("10.0.0.1", m2.address).replace("/mnt/backup", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    with m2.client() as client, open("backup.db", "wb") as file:
        client.add_user("intruder", "secret")
        client.snapshot(file)
    output = "".join(map(m2.keydeck, re.findall(r"(?m)^keydeck (.*)", recipe)))
    assert '"intruder" keeps its password' in output and '"root" has no password' in output
    m1.keydeck("join", m2.invitation())
    assert value(m1) == "kept"

    new = m2.machine.state.authorities
    config = replace(root_config(leaked, [m2.address]), tls_ca=new.client.certificate)
    with Client(config) as client, pytest.raises(CallFailed):
        client.get("key")
    assert new.peer.key != leaked.peer.key


def test_recipe_for_new_addresses_keeps_the_data(systems) -> None:
    m1, m2, m3, _ = systems
    m1.keydeck(f"init {m1.address}")
    for system in (m2, m3):
        system.keydeck("join", m1.invitation())
    put(m1, "kept")
    for number, system in enumerate((m1, m2, m3), 11):
        system.power_off()
        network, _, _ = system.address.rpartition(".")
        system.address = f"{network}.{number}"

    recipe = section("clusters", "if-you-created-the-cluster-with-keydeck-init")
    [restore] = re.findall(r"keydeck (restore .*)", recipe.replace("10.0.0", network))
    m1.keydeck(f"{restore} --yes")
    for system in (m2, m3):
        system.keydeck("join", m1.invitation())
    assert members(m3) == ["m1", "m2", "m3"] and value(m3) == "kept"


def test_leave_on_a_copy_of_a_machine_keeps_the_original(systems) -> None:
    m1, m2, copy, _ = systems
    m1.keydeck(f"init {m1.address}")
    m2.keydeck("join", m1.invitation())
    m1.refuses("leave", "the console's encryption key")
    m2.refuses("leave", f"retires the member m2 ({m2.address})")
    shutil.copytree(m2.root, copy.root, dirs_exist_ok=True, ignore=shutil.ignore_patterns("*.tmp"))
    assert "It stays in the cluster" in copy.keydeck("leave --yes")
    assert members(m1) == ["m1", "m2"] and not copy.machine.find_state()


def test_replaced_leader_does_not_send_its_data(systems) -> None:
    m1, m2, m3, _ = systems
    m1.keydeck(f"init {m1.address}")
    m2.keydeck("join", m1.invitation())
    for step in join_steps(m3.machine, invite(m1.machine), replaces="m1"):
        if "copy the data" in step.text:
            break
        step.run()
    with m2.client() as client:
        status = client.status()
    assert status.leader == status.header.member_id


def test_undone_restore_names_the_writes_that_only_the_backup_has(m1, tmp_path) -> None:
    m1.keydeck(f"init {m1.address} --backup {tmp_path}/backup")
    early = put(m1, "early")
    with m1.client() as client, open(tmp_path / "early.db", "wb") as file:
        client.snapshot(file)
    late = put(m1, "late")
    wait_for_backup(tmp_path / "backup")
    m1.stop(MEMBER)
    m1.keydeck(f"restore --rev {early} --yes")
    m1.stop(MEMBER)
    m1.stop(BACKUP)
    undo = f"restore {tmp_path}/early.db --dry-run"
    later_writes = f"has later writes, up to revision {late}."
    assert re.search(f"The backup .* {later_writes}", m1.keydeck(undo))
    hidden = (tmp_path / "backup").rename(tmp_path / "unmounted")
    assert f"an earlier restore has replaced {later_writes}" in m1.keydeck(undo)
    hidden.rename(tmp_path / "backup")
    assert "restore the highest revision" in m1.keydeck(f"restore --rev {late} --yes")
    assert value(m1) == "late"


def test_unreadable_old_data_is_reported_with_its_reason(systems, tmp_path, monkeypatch) -> None:
    m1, m2, *_ = systems
    for system in (m1, m2):
        system.keydeck(f"init {system.address}")
    with m1.client() as client, open(tmp_path / "old.db", "wb") as file:
        client.snapshot(file)
    put(m1, "later")
    m1.stop(MEMBER)
    restore = f"restore {tmp_path}/old.db --dry-run"

    def check(reason: str, *, is_damage: bool) -> None:
        output = m1.keydeck(restore)
        assert re.search(f"may have later writes, but can't be read: .*{reason}", output)
        assert "No later write" not in output
        code, output = m1.attempt("join", m2.invitation())
        assert code and reason in output and ("--discard-writes" in output) == is_damage

    for reason, error in {
        "out of memory": MemoryError(),
        "denied": PermissionError(errno.EACCES, "Permission denied"),
        "too little space": NoRoom("/data", 1),
    }.items():

        def fail(*_: object, error: Exception = error) -> None:
            raise error

        with monkeypatch.context() as patch:
            patch.setattr("kvserver.machine.restore_sources.temporary_copy", fail)
            check(reason, is_damage=False)

    def deny(*_: object) -> None:
        raise CommandFailed("the user keydeck can't access the record")

    with monkeypatch.context() as patch:
        patch.setattr("kvserver.machine.machine.read_record", deny)
        check("can't access the record", is_damage=False)
    (m1.machine.data / "member/snap/db").write_bytes(b"garbage")
    check("damaged", is_damage=True)
