"""The checks and the files of the commands, without a running member."""

from __future__ import annotations

import io
import json
import os
import re
import shutil
import socket
import time
from dataclasses import replace
from functools import partial

import pytest

from console.main import MACHINE_COMMANDS
from kvserver.backup import TargetError
from kvserver.client import CallFailed
from kvserver.errors import Code
from kvserver.machine import backups, cluster, join, learner, services
from kvserver.machine.backups import warn_of_missing_room
from kvserver.machine.certificates import read_files, renew_certificates
from kvserver.machine.init import fitting_quota_bytes
from kvserver.machine.leave import check_removal
from kvserver.machine.main import keydeck, run_keydeck
from kvserver.machine.restore import Copy, describe_losses, require_lost
from kvserver.machine.restore_sources import own_revision
from kvserver.machine.state import Authorities, Settings, decrypt, encrypt, newest
from kvserver.machine.system import System
from kvserver.storage.datadir import BBOLT_MAGIC, BBOLT_MAGIC_OFFSET
from kvserver.tls.authority import new_authority
from kvserver.tools.cli.arguments import CommandFailed
from kvserver.tools.cli.environment_files import parse_variables, with_variables
from kvserver.tools.kvctl.cluster.doctor import check_refresh
from tests.machine.local_system import LocalSystem
from tests.support.members.observations import health_of, responding, silent
from tests.support.members.servers import keydeck_server, running

SETTINGS = Settings(
    1, 100.0, ["10.0.0.1"], "10.0.0.1", {"BACKUP_URL": "s3://b", "AWS_SECRET_ACCESS_KEY": "hidden"}
)


def new_authorities() -> Authorities:
    return Authorities(new_authority("client", time.time()), new_authority("peer", time.time()))


def test_every_command_is_listed_and_has_a_dry_run() -> None:
    assert list(keydeck.commands) == list(MACHINE_COMMANDS)
    for command in keydeck.commands.values():
        assert any("--dry-run" in option.opts for option in command.params)


def test_dry_run_of_init_creates_nothing(m1: LocalSystem, tmp_path) -> None:
    before = m1.fingerprint()
    assert "Start the backup" in m1.keydeck(f"init {m1.address} --backup {tmp_path}/b --dry-run")
    assert m1.fingerprint() == before and not (tmp_path / "b").exists()


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        ("init", "needs this machine's IP address"),
        ("init 0.0.0.0", "is not an IP address at which"),
        ("init {address} --name a,b", "not a valid name"),
        ("init {address} --backup ''", "--backup is empty"),
        ("init {address} --backup {root}/unmounted/backup", "mount the backup's storage"),
        ("init {address} --backup {root}", "has other files"),
        ("init {address} --backup /etc/backup", "is a system directory"),
        ("init {address} --alias etcd:2379", "not a valid alias"),
        ("init {address} --at yesterday", "need --from"),
        ("init {address} --from {root}/missing.db", "doesn't exist"),
        ("leave", "this machine isn't a member"),
        ("join", "the invitation is empty"),
        ("invite", "this machine isn't a member"),
        ("restore", "add --invitation"),
        ("restore ''", "is empty"),
    ],
)
def test_mistake_on_an_empty_machine_changes_nothing(m1, line: str, reason: str) -> None:
    m1.refuses(line.format(address=m1.address, root=m1.root), reason)


def test_init_refuses_a_used_port_and_settings_that_a_person_wrote(m1: LocalSystem) -> None:
    with socket.create_server((m1.address, 2380)):
        m1.refuses(f"init {m1.address}", "another program uses port 2380")
    m1.machine.set_variables("server", {"ETCD_NAME": "own"})
    m1.refuses(f"init {m1.address}", "already has a member's data or settings")


@pytest.mark.integration
def test_join_refuses_a_cut_invitation_and_a_slow_clock(installed, systems) -> None:
    m2 = systems[1]
    m2.refuses("join", "the invitation is damaged", installed.invitation()[:-20])
    m2.clock_offset_seconds = -3600
    m2.refuses("join", "this machine's clock shows", installed.invitation())


@pytest.mark.integration
def test_saved_invitation_does_not_choose_the_backup(installed, systems) -> None:
    systems[1].refuses("restore --invitation -", "it was: s3://b", installed.invitation())


def test_invitation_omits_the_settings_of_one_member(installed: LocalSystem) -> None:
    own = {"ETCD_FORCE_NEW_CLUSTER": "true", "ETCD_WAL_DIR": "/wal", "ETCD_INITIAL_CLUSTER": "a=b"}
    installed.machine.set_variables("server", own | {"ETCD_MAX_TXN_OPS": "5"})
    assert services.shared_server_variables(installed.machine) == {"ETCD_MAX_TXN_OPS": "5"}


@pytest.mark.integration
def test_other_users_can_read_no_secret(installed: LocalSystem) -> None:
    files = [path for path in installed.root.glob("etc/**/*") if path.is_file()]
    secret = [path for path in files if re.search("PRIVATE KEY|hidden", path.read_text())]
    assert secret and not [path for path in secret if path.stat().st_mode & 0o007]


@pytest.mark.integration
@pytest.mark.parametrize(("days", "count"), [(240, 0), (245, 5), (400, 5), (-1, 5)])
def test_certificates_are_renewed_when_old_or_invalid_and_keep_their_keys(installed, days, count):
    before = read_files(installed.machine.etc / "peer")
    installed.clock_offset_seconds = days * 86400
    assert len(renew_certificates(installed.machine)) == count
    assert renew_certificates(installed.machine) == []
    assert read_files(installed.machine.etc / "peer")["tls.key"] == before["tls.key"]


@pytest.mark.integration
def test_refresh_keeps_an_edit_of_the_backup_while_the_cluster_is_down(installed) -> None:
    installed.machine.set_variables("backup", {"BACKUP_KEEP": "720h"})
    installed.keydeck("refresh")
    assert installed.machine.variables("backup")["BACKUP_KEEP"] == "720h"
    assert installed.started == {services.TIMER}


@pytest.mark.integration
def test_refresh_does_not_put_back_a_removed_server_variable(installed) -> None:
    machine = installed.machine
    machine.set_variables("server", {"ETCD_GATEWAY_CERT_AUTH": "", "ETCD_LISTEN_METRICS_URLS": ""})
    before = machine.variables("server")
    installed.keydeck("refresh")
    assert machine.variables("server") == before


@pytest.mark.integration
@pytest.mark.parametrize(("stored", "expected"), [("", "true"), ("false", "false")])
def test_refresh_completes_the_server_variables_of_an_earlier_release_once(
    installed, stored: str, expected: str
) -> None:
    machine = installed.machine
    path = machine.etc / "machine.json"
    state = json.loads(path.read_text())
    state.pop("has_later_variables", None)
    path.write_text(json.dumps(state))
    machine.set_variables("server", {"ETCD_GATEWAY_CERT_AUTH": stored})
    assert ("Added ETCD_GATEWAY_CERT_AUTH" in installed.keydeck("refresh")) == (not stored)
    assert machine.variables("server")["ETCD_GATEWAY_CERT_AUTH"] == expected

    machine.set_variables("server", {"ETCD_GATEWAY_CERT_AUTH": ""})
    installed.keydeck("refresh")
    assert "ETCD_GATEWAY_CERT_AUTH" not in machine.variables("server")


def test_stored_settings_need_the_keys_of_the_same_cluster() -> None:
    ours = new_authorities()
    value = encrypt(SETTINGS, ours)
    assert decrypt(value, ours) == SETTINGS
    assert decrypt(value, new_authorities()) is None
    assert decrypt(b"\xff", ours) is None


def test_settings_of_a_restored_cluster_win_over_later_changes_of_the_old_one() -> None:
    restored = replace(SETTINGS, cluster_id=2, founded_at=200.0)
    assert newest(replace(SETTINGS, version=9), None, restored) == restored


@pytest.mark.parametrize(
    ("voter_lists", "required"),
    [
        (["a"], ""),
        (["ab", ""], ""),
        (["b"], "b"),
        (["abc"], "bc"),
        (["a", "abcd"], "bcd"),
        (["ade", "abc"], "bcde"),
    ],
)
def test_silent_majority_must_be_named_as_lost(voter_lists: list[str], required: str) -> None:
    require_lost(voter_lists, "a", list(required))
    if required:
        with pytest.raises(CommandFailed, match=f"`--lost {','.join(required)}`"):
            require_lost(voter_lists, "a", list(required[1:]))


def test_losses_name_only_copies_with_other_writes() -> None:
    settings = replace(SETTINGS, replaced_revisions={"2": 5})
    copies = [Copy("same", 1, 10), Copy("later", 1, 12), Copy("old", 2, 5), Copy("parallel", 2, 6)]
    assert describe_losses(10, settings, copies)[1:] == [
        "  later has later writes, up to revision 12.",
        "  parallel has the writes of the cluster 2, up to revision 6.",
    ]
    assert "another cluster" in describe_losses(10, None, copies)[-1]


@pytest.mark.integration
@pytest.mark.parametrize(
    ("line", "reason"),
    [
        ("init --from backup.db", "needs a machine without a cluster"),
        ("init --name other", "is already the member m1"),
        ("init", "has no data"),
        ("restore --local", "has no data"),
        ("restore backup.db --local", "can't be combined"),
        ("alias --remove etcd.example.com", "is not an alias"),
        ("leave", "To go ahead, answer y"),
    ],
)
def test_mistake_on_a_member_changes_nothing(installed, line: str, reason: str) -> None:
    installed.refuses(line, reason)


@pytest.mark.integration
def test_new_member_reloads_the_console_and_other_changes_restart_it(installed) -> None:
    machine = installed.machine

    def console_action(**changes: object) -> str | None:
        state = replace(machine.state, settings=replace(machine.state.settings, **changes))
        return services.save_state(machine, state).get(services.CONSOLE)

    assert console_action(addresses=[installed.address, "10.0.0.2"]) == services.RELOAD
    assert machine.variables("console")["KEYDECK_ENDPOINTS"].endswith("https://10.0.0.2:2379")
    assert console_action() is None
    assert console_action(addresses=[installed.address], cluster_id=2) == services.RESTART


@pytest.mark.integration
def test_restore_refuses_without_a_source_and_with_moved_files(installed: LocalSystem) -> None:
    machine = installed.machine
    services.save_settings(machine, replace(machine.state.settings, backup={}))
    installed.refuses("restore", "no backup is known")
    machine.set_variables("server", {"ETCD_WAL_DIR": "/wal"})
    installed.refuses("restore", "sets ETCD_WAL_DIR")
    installed.refuses("restore", "move its files back")


@pytest.mark.integration
def test_half_replaced_data_is_used_only_on_request(installed: LocalSystem) -> None:
    machine = installed.machine
    machine.update(command="join", is_finished=False)
    installed.refuses("init", "`keydeck join` hasn't finished")
    machine.update(command="restore")
    (machine.new_data / "1/member").mkdir(parents=True)
    installed.refuses("restore --local", "has already replaced this machine's data")
    machine.write(machine.data / "member/wal/0.wal", "")
    installed.refuses("init", "`keydeck restore` hasn't finished")


def test_data_directory_of_etcd_is_refused(m1: LocalSystem, tmp_path) -> None:
    (tmp_path / "etcd/member/snap").mkdir(parents=True)
    (tmp_path / "etcd/member/snap/db").write_bytes(bytes(BBOLT_MAGIC_OFFSET) + BBOLT_MAGIC)
    m1.refuses(f"init {m1.address} --from {tmp_path}/etcd", "etcdctl snapshot save")


@pytest.mark.integration
def test_unusable_invitations_and_states_are_refused(installed, systems) -> None:
    m2 = systems[1]
    invitation = json.loads(installed.invitation())
    m2.refuses("join", "no member responds", json.dumps(invitation))
    m2.refuses("join", "a newer Keydeck", json.dumps(invitation | {"format": 2}))
    invitation["authorities"]["peer"]["key"] = invitation["authorities"]["client"]["key"]
    m2.refuses("join", "the invitation is damaged", json.dumps(invitation))
    (installed.machine.etc / "machine.json").write_text("{}")
    installed.refuses("refresh", "machine.json is damaged")


@pytest.mark.parametrize(
    ("command", "stream", "reason"),
    [("invite", "stdout", "isn't printed"), ("join", "stdin", "expected an invitation")],
)
def test_invitation_never_passes_a_terminal(installed, capsys, command, stream, reason) -> None:
    class Terminal(io.StringIO):
        def isatty(self) -> bool:
            return True

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(f"sys.{stream}", Terminal())
        assert run_keydeck([command], installed)
    assert reason in capsys.readouterr().err


def test_init_refuses_an_early_clock_and_a_hidden_backup(m1, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(m1, "why_hidden", System().why_hidden)
    m1.refuses(f"init {m1.address} --backup {tmp_path}/backup", "services can't use")
    m1.clock_offset_seconds = 1_000_000 - time.time()
    m1.refuses(f"init {m1.address}", "Keydeck's revisions begin")


def test_unsuitable_system_is_refused(m1: LocalSystem, monkeypatch) -> None:
    monkeypatch.setattr(m1, "why_hidden", lambda path: "hidden")
    monkeypatch.setattr(m1, "is_root", lambda: False)
    with pytest.raises(CommandFailed, match="needs root"):
        System.check(m1)
    monkeypatch.setattr(m1, "is_root", lambda: True)
    with pytest.raises(CommandFailed, match="doesn't run systemd"):
        System.check(m1)
    (m1.root / "run/systemd/system").mkdir(parents=True)
    with pytest.raises(CommandFailed, match="install Keydeck in /opt"):
        System.check(m1)


def test_backup_refuses_credentials_that_expire(installed: LocalSystem, tmp_path) -> None:
    settings = replace(SETTINGS, backup=SETTINGS.backup | {"AWS_SESSION_TOKEN": "for an hour"})
    with pytest.raises(CommandFailed, match="AWS_SESSION_TOKEN is set"):
        backups.chosen_backup(installed.machine, settings, f"{tmp_path}/backup")


def test_stored_key_gives_way_to_the_role_of_the_machine(installed, monkeypatch) -> None:
    def read_with_role(machine, backup, waits):
        if backups.credentials_in(backup):
            raise TargetError("InvalidAccessKeyId")

    monkeypatch.setattr(backups, "catalog_of", read_with_role)
    for name in backups.credentials_in(os.environ):
        monkeypatch.delenv(name)
    find = partial(backups.find_credentials, installed.machine, SETTINGS.backup, may_be_empty=True)
    assert find()[0] == {"BACKUP_URL": "s3://b"}
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "wrong")
    with pytest.raises(TargetError, match=r"stored credentials: Invalid.*this shell's: Invalid"):
        find()


def test_backup_does_not_start_while_another_machine_writes(installed, monkeypatch) -> None:
    monkeypatch.setattr(backups, "is_being_recorded", lambda *_: True)
    monkeypatch.setattr(services, "FIRST_BACKUP_SECONDS", 0)
    with pytest.raises(CommandFailed, match="another machine still writes"):
        services.start_backup(installed.machine)
    assert services.BACKUP not in installed.started


def test_join_refuses_a_closed_peer_port_and_ends_a_stalled_copy(installed, monkeypatch) -> None:
    machine = installed.machine
    member = replace(responding(1), peer_urls=(f"https://{installed.address}:2380",))
    with pytest.raises(CommandFailed, match="Open ports 2379 and 2380"):
        join._check_peer(machine, cluster.Cluster(new_authorities(), SETTINGS), member)
    monkeypatch.setattr(services, "check_alive", lambda *_: None)
    with pytest.raises(CommandFailed, match="no data has arrived"):
        learner._wait_for_data(machine, total_bytes=1, timeout_seconds=0)


@pytest.mark.integration
def test_cluster_is_not_changed_without_a_fit_member(installed, monkeypatch) -> None:
    def observed(*members, **fields) -> cluster.Cluster:
        monkeypatch.setattr(cluster, "observe", lambda *_: replace(health_of(members), **fields))
        return cluster.Cluster(new_authorities(), SETTINGS)

    with pytest.raises(CommandFailed, match="no quorum"):
        observed(responding(1), silent(2), has_quorum=False).health()
    with pytest.raises(CommandFailed, match="no voter responds"):
        observed(silent(1), responding(2, is_learner=True), has_quorum=True).publish()
    with pytest.raises(CommandFailed, match="take over as the leader"):
        observed(responding(1), silent(2), has_quorum=True).remove_member(1)
    observed(responding(1), alarms=("NOSPACE",))
    installed.refuses("alias etcd.example.com", "an alarm blocks all writes")


def test_failures_of_programs_routes_and_requests_end_a_command(installed, monkeypatch) -> None:
    with pytest.raises(CommandFailed, match="`false` failed"):
        System().run("false")
    with pytest.raises(CommandFailed, match="no route"):
        System().address_towards("127.255.255.255")

    def time_out(machine) -> None:
        raise CallFailed(Code.DEADLINE_EXCEEDED, "", "m1", was_sent=True)

    monkeypatch.setattr("kvserver.machine.main.refresh", time_out)
    installed.refuses("refresh", "Check the cluster with `kvctl doctor`")


def test_timer_does_nothing_during_another_command(installed: LocalSystem) -> None:
    installed.clock_offset_seconds = 400 * 86400
    with installed.machine.locked():
        assert installed.keydeck("refresh --no-wait") == ""


def test_console_avoids_a_used_port(installed: LocalSystem, monkeypatch) -> None:
    monkeypatch.setattr(installed, "is_port_free", lambda address, port: port != 8000)
    [step] = services.console_machine_steps(installed.machine, {})
    step.run()
    assert installed.machine.variables("console")["CONSOLE_PORT"] == "8001"


def test_quota_of_a_copy_exceeds_its_data() -> None:
    assert [fitting_quota_bytes(size) / 2**30 for size in (1000, 2**31 + 1)] == [2, 7]


def test_member_does_not_leave_while_the_quorum_needs_it() -> None:
    health = health_of([responding(1), responding(2), silent(3)])
    check_removal(health, health.rows[2])
    with pytest.raises(CommandFailed, match="would have no quorum"):
        check_removal(health, health.rows[1])


@pytest.mark.integration
def test_forced_leave_deletes_every_key_and_keeps_the_data(installed, systems) -> None:
    machine = installed.machine
    addresses = [system.address for system in systems]
    services.save_settings(machine, replace(machine.state.settings, addresses=addresses))
    machine.write(machine.console_data / "console/encryption-key", "hidden")
    machine.write(machine.data / "member/wal/0.wal", "")
    installed.refuses("leave --yes", "add --force")
    installed.refuses("leave --force", "the private keys of the CAs")
    installed.keydeck("leave --force", "y\n")
    files = [path for path in installed.root.rglob("*") if path.is_file()]
    assert {path.name for path in files} == {"0.wal", "peer-ca.crt", "keydeck.conf", "keydeck.lock"}
    installed.keydeck(f"init {installed.address} --dry-run")


def test_writes_use_a_follower_if_the_leader_is_unreachable(monkeypatch) -> None:
    followers = [replace(responding(n), reached_at=f"https://127.0.0.{n}:2379") for n in (2, 3)]
    health = replace(health_of([silent(1), *followers]), has_quorum=True)
    monkeypatch.setattr(cluster, "observe", lambda *_: health)
    with cluster.Cluster(new_authorities(), SETTINGS).client() as client:
        assert [endpoint.host for endpoint in client.config.endpoints] == ["127.0.0.2"]


@pytest.mark.parametrize(
    ("timer", "service", "count"),
    [("active", "inactive", 0), ("active", "failed", 1), ("inactive", "inactive", 1)],
)
def test_doctor_reports_a_refresh_that_does_not_work(timer: str, service: str, count: int) -> None:
    assert len(list(check_refresh(timer, service))) == count


def test_changing_variables_keeps_comments_and_other_lines() -> None:
    text = with_variables('# mine\nA="x y"\nB=1\nC=2\nB=3\n', {"B": "it's $4", "C": ""})
    assert text.startswith('# mine\nA="x y"\n')
    assert parse_variables(text) == {"A": "x y", "B": "it's $4"}


@pytest.mark.parametrize("unit", [services.MEMBER, services.CONSOLE, services.BACKUP])
def test_service_has_a_permanent_user_and_restarts_after_sighup(unit: str) -> None:
    """With DynamicUser, systemd bypasses or refuses a disk that is mounted for the data. SIGHUP
    ends the programs, and systemd doesn't count that as a failure."""
    fields = parse_variables((services.UNITS / unit).read_text())
    assert "DynamicUser" not in fields
    assert f"u {fields['User']} " in (services.UNITS / "sysusers.conf").read_text()
    assert fields["Restart"] == "always" or fields["RestartForceExitStatus"] == "SIGHUP"


def test_missing_room_for_the_backup_is_named_in_advance(m1, monkeypatch, capsys) -> None:
    usage = shutil.disk_usage(m1.root)._replace(free=10**9)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: usage)
    warn_of_missing_room(m1.machine, 3 * 10**8)
    assert not capsys.readouterr().out
    warn_of_missing_room(m1.machine, 10**9)
    data_disk, temporary = capsys.readouterr().out.splitlines()
    assert "about 1,290 MB" in data_disk and "var/tmp: free up about 34 MB" in temporary


@pytest.mark.integration
def test_own_revision_includes_a_write_that_is_only_in_the_log(m1: LocalSystem) -> None:
    m1.machine.data.parent.mkdir(parents=True, exist_ok=True)
    database = m1.machine.data / "member/snap/db"
    with running(keydeck_server(m1.machine.data)) as server, server.client() as client:
        client.put("key", "flushed")
    flushed = database.read_bytes()
    with running(server), server.client() as client:
        revision = client.put("key", "in the log").header.revision
        server.kill()
    database.write_bytes(flushed)  # as if the member was killed before its next flush
    assert own_revision(m1.machine) == revision
