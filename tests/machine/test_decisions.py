"""The checks and the files of the commands, without a running member."""

from __future__ import annotations

import re
import socket
import time
from dataclasses import replace

import pytest

from console.main import MACHINE_COMMANDS
from kvserver.machine import services
from kvserver.machine.certificates import read_files, renew_certificates
from kvserver.machine.main import keydeck
from kvserver.machine.restore import describe_losses, refuse_working_cluster
from kvserver.machine.restore_sources import Contents
from kvserver.machine.state import Authorities, Settings, State, decrypt, encrypt, newest
from kvserver.tls.authority import new_authority
from kvserver.tools.cli.arguments import CommandFailed
from kvserver.tools.cli.environment_files import parse_variables, with_variables
from tests.machine.local_system import LocalSystem
from tests.support.members.observations import health_of, responding, silent

SETTINGS = Settings(1, 100.0, [], "", {"BACKUP_URL": "s3://b", "AWS_SECRET_ACCESS_KEY": "hidden"})


def new_authorities() -> Authorities:
    return Authorities(new_authority("client", time.time()), new_authority("peer", time.time()))


@pytest.fixture
def installed(m1: LocalSystem) -> LocalSystem:
    """A machine with all files except for the member's data."""
    settings = replace(SETTINGS, addresses=[m1.address], console_address=m1.address)
    state = State(new_authorities(), settings, "m1", m1.address, "init", is_finished=True)
    services.install(m1.machine, state).run()
    return m1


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


def test_join_refuses_a_cut_invitation_and_a_slow_clock(installed, systems) -> None:
    m2 = systems[1]
    m2.refuses("join", "the invitation is damaged", installed.invitation()[:-20])
    m2.clock_offset_seconds = -3600
    m2.refuses("join", "this machine's clock shows", installed.invitation())


def test_saved_invitation_does_not_choose_the_backup(installed, systems) -> None:
    systems[1].refuses("restore --invitation -", "it was: s3://b", installed.invitation())


def test_invitation_omits_the_settings_of_one_member(installed: LocalSystem) -> None:
    own = {"ETCD_FORCE_NEW_CLUSTER": "true", "ETCD_WAL_DIR": "/wal", "ETCD_INITIAL_CLUSTER": "a=b"}
    installed.machine.set_variables("server", own | {"ETCD_MAX_TXN_OPS": "5"})
    assert services.shared_server_variables(installed.machine) == {"ETCD_MAX_TXN_OPS": "5"}


def test_other_users_can_read_no_secret(installed: LocalSystem) -> None:
    files = [path for path in installed.root.glob("etc/**/*") if path.is_file()]
    secret = [path for path in files if re.search("PRIVATE KEY|hidden", path.read_text())]
    assert secret and not [path for path in secret if path.stat().st_mode & 0o007]


@pytest.mark.parametrize(("days", "count"), [(240, 0), (245, 5), (400, 5), (-1, 5)])
def test_certificates_are_renewed_when_old_or_invalid_and_keep_their_keys(installed, days, count):
    before = read_files(installed.machine.etc / "peer")
    installed.clock_offset_seconds = days * 86400
    assert len(renew_certificates(installed.machine)) == count
    assert renew_certificates(installed.machine) == []
    assert read_files(installed.machine.etc / "peer")["tls.key"] == before["tls.key"]


def test_refresh_keeps_an_edit_of_the_backup_while_the_cluster_is_down(installed) -> None:
    installed.machine.set_variables("backup", {"BACKUP_KEEP": "720h"})
    installed.keydeck("refresh")
    assert installed.machine.variables("backup")["BACKUP_KEEP"] == "720h"
    assert installed.started == {services.TIMER}


def test_stored_settings_need_the_keys_of_the_same_cluster() -> None:
    ours = new_authorities()
    value = encrypt(SETTINGS, ours)
    assert decrypt(value, ours) == SETTINGS
    assert decrypt(value, new_authorities()) is None
    assert decrypt(b"\xff", ours) is None


def test_settings_of_a_restored_cluster_win_over_later_changes_of_the_old_one() -> None:
    restored = replace(SETTINGS, cluster_id=2, founded_at=200.0)
    assert newest(replace(SETTINGS, version=9), None, restored) == restored


@pytest.mark.parametrize("leader_id", [1, 0], ids=["quorum", "election"])
def test_restore_is_refused_while_a_majority_runs(leader_id: int) -> None:
    running = [responding(number, leader_id=leader_id) for number in (1, 2)]
    with pytest.raises(CommandFailed, match="on m1, m2, and repeat"):
        refuse_working_cluster(health_of([*running, silent(3)]))
    refuse_working_cluster(health_of([running[0], silent(2), silent(3)]))


def test_losses_name_only_copies_with_later_writes() -> None:
    contents = Contents("a file", [], revision=10, key_count=1, settings_value=b"")
    text = "\n".join(describe_losses(contents, {"m2": 10, "m3": 12}, is_own=False))
    assert "m3 has later writes, up to revision 12" in text and "m2" not in text
    assert "another cluster" in text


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
