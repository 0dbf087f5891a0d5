"""What root accepts from shared settings, from a later version, and from the services' files."""

from __future__ import annotations

import json
import os
import pwd
import shutil
import tempfile
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
from cryptography import x509

from kvserver.backup import open_target
from kvserver.machine import backups, founding, services
from kvserver.machine.machine import CONSOLE_USER, CONSOLE_USER_ID, SERVER_USER
from kvserver.machine.state import _cipher, decrypt, encrypt, parse_invitation, to_json
from kvserver.machine.steps import run_steps
from kvserver.machine.system import System
from kvserver.tools.cli.arguments import CommandFailed
from tests.backup.helpers import write_series
from tests.machine.local_system import LocalSystem
from tests.support.tiers import require_root

pytestmark = pytest.mark.integration

S3 = {"BACKUP_URL": "s3://b"}
FORGERIES = {
    "line in a unit": {"backup": {"BACKUP_URL": "/mnt/b\nExecStop=+touch /x"}},
    "second path in a unit": {"backup": {"BACKUP_URL": '/mnt/b" "/etc'}},
    "system directory": {"backup": {"BACKUP_URL": "/etc/cron.d"}},
    "parent of one": {"backup": {"BACKUP_URL": "/var/lib"}},
    "root directory": {"backup": {"BACKUP_URL": "/"}},
    "detour": {"backup": {"BACKUP_URL": "/mnt/../etc"}},
    "two slashes": {"backup": {"BACKUP_URL": "//etc"}},
    "option": {"backup": {"BACKUP_URL": "--help"}},
    "line in a value": {"backup": S3 | {"AWS_REGION": "a\nPYTHONPATH=/mnt/b"}},
    "address": {"addresses": ["fe80::1%\nPYTHONPATH=x"]},
    "former address": {"former_addresses": ["\nPYTHONPATH=x"]},
    "console address": {"console_address": "; reboot"},
    "alias": {"aliases": ["a b"]},
    "wrong type": {"backup": ["s3://b"]},
}
UNSHARED_VARIABLES = {
    "profile that an earlier release stored": ("backup", {"AWS_PROFILE": "default"}),
    "proxy that an earlier release stored": ("server_variables", {"HTTPS_PROXY": "http://proxy"}),
    "library for the backup": ("backup", {"LD_PRELOAD": "/mnt/b/x"}),
    "file for root to send": ("backup", {"AWS_WEB_IDENTITY_TOKEN_FILE": "/etc/shadow"}),
    "command for root to run": ("backup", {"AWS_PAGER": "sh"}),
    "line in a name": ("server_variables", {"ETCD_A=\nPYTHONPATH": "/mnt/b"}),
    "modules for the server": ("server_variables", {"PYTHONPATH": "/mnt/b"}),
    "data directory": ("server_variables", {"ETCD_DATA_DIR": "/etc"}),
}


@pytest.mark.parametrize("forgery", FORGERIES.values(), ids=FORGERIES)
def test_forged_settings_are_rejected_in_invitations_and_in_the_cluster(installed, forgery):
    state = installed.machine.state
    invitation = json.loads(installed.invitation())
    invitation["settings"] |= forgery
    with pytest.raises(CommandFailed):
        parse_invitation(json.dumps(invitation))
    stored = _cipher(state.authorities).encrypt(json.dumps(invitation["settings"]).encode())
    assert decrypt(stored, state.authorities) is None


@pytest.mark.parametrize(("field", "added"), UNSHARED_VARIABLES.values(), ids=UNSHARED_VARIABLES)
def test_stored_variables_that_may_not_be_shared_are_ignored(installed, capsys, field, added):
    def with_variable(text: str) -> dict:
        values = json.loads(text)
        values["settings"][field] |= added
        return values

    state = installed.machine.state
    invitation = with_variable(installed.invitation())
    assert parse_invitation(json.dumps(invitation)).settings == state.settings
    stored = _cipher(state.authorities).encrypt(json.dumps(invitation["settings"]).encode())
    assert decrypt(stored, state.authorities) == state.settings
    assert not capsys.readouterr().err
    path = installed.machine.etc / "machine.json"
    path.write_text(json.dumps(with_variable(path.read_text())))
    assert installed.machine.state == state


def test_other_variables_stay_on_their_machine(installed: LocalSystem) -> None:
    machine = installed.machine
    for program in ("server", "backup"):
        machine.set_variables(program, {"HTTPS_PROXY": "http://proxy"})
    assert "HTTPS_PROXY" not in installed.invitation()
    services.save_state(machine, machine.state)
    assert "HTTPS_PROXY" in machine.variables("backup")


def test_shells_proxy_is_kept_only_for_a_backup_in_s3(installed: LocalSystem, monkeypatch) -> None:
    machine = installed.machine
    monkeypatch.setenv("https_proxy", "http://proxy")
    services.save_settings(machine, replace(machine.state.settings, backup={}))
    assert "https_proxy" not in machine.variables("kvctl")
    backup = {"BACKUP_URL": "s3://bucket/folder"}
    services.save_settings(machine, replace(machine.state.settings, backup=backup))
    for program in ("kvctl", "console", "backup"):
        assert machine.variables(program)["https_proxy"] == "http://proxy"

    monkeypatch.delenv("https_proxy")  # as sudo does
    installed.keydeck("leave --force --dry-run")
    assert "http://proxy" not in installed.invitation()
    assert os.environ["https_proxy"] == "http://proxy"


def test_services_can_enter_a_directory_of_settings_made_by_hand(installed: LocalSystem) -> None:
    machine = installed.machine
    machine.etc.chmod(0o750)
    run_steps([services.install(machine, machine.state)])
    assert machine.etc.stat().st_mode & 0o777 == 0o751


def test_shared_location_without_a_backup_is_not_given_to_the_service(installed, tmp_path) -> None:
    settings = replace(installed.machine.state.settings, backup={"BACKUP_URL": f"{tmp_path}/.ssh"})
    with pytest.raises(CommandFailed, match="can't resume the cluster's backup"):
        backups.chosen_backup(installed.machine, settings)
    services.save_settings(installed.machine, settings)
    installed.keydeck("refresh")
    assert not (installed.machine.units / services.BACKUP_DROP_IN).exists()


def test_shared_location_never_changes_its_owner(installed, tmp_path, monkeypatch) -> None:
    machine = installed.machine
    backup = {"BACKUP_URL": f"{tmp_path}/planted"}
    write_series(open_target(backup["BACKUP_URL"]), 1000, range(7, 8), [7])
    services.save_settings(machine, replace(machine.state.settings, backup=backup))
    monkeypatch.setattr(installed, "owner_id", lambda path: 0)
    with pytest.raises(CommandFailed, match="doesn't belong to the backup's user"):
        backups.chosen_backup(machine, machine.state.settings)

    handed_over = []
    monkeypatch.setattr(machine, "hand_over", lambda path, user: handed_over.append(path))
    monkeypatch.setattr(installed, "start", installed.started.add)
    monkeypatch.setattr(services, "retry", lambda *_: None)
    run_steps(backups.initialization_steps(machine, backup, ""))
    run_steps(services.console_machine_steps(machine, backup))
    assert not handed_over
    run_steps(backups.initialization_steps(machine, backup, backup["BACKUP_URL"]))
    assert handed_over == [tmp_path / "planted"]


def test_shared_settings_do_not_redirect_a_running_backup(installed: LocalSystem) -> None:
    own = installed.machine.state.settings
    forged = replace(own, backup={"BACKUP_URL": "/var/run/shm"})
    assert backups.configured_backup(installed.machine, forged) == own.backup


def test_link_does_not_lead_the_backup_into_a_system_directory(m1, tmp_path) -> None:
    (tmp_path / "link").symlink_to("/dev")
    m1.refuses(f"init {m1.address} --backup {tmp_path}/link/b --dry-run", "a system directory")


def test_linked_data_directory_is_no_state_directory(installed: LocalSystem, tmp_path) -> None:
    machine = installed.machine
    machine.data.parent.mkdir(parents=True)
    machine.data.symlink_to(tmp_path)
    services.install(machine, machine.state).run()
    assert "StateDirectory=\n" in (machine.units / services.MEMBER_DROP_IN).read_text()


def test_unknown_fields_are_kept(installed: LocalSystem) -> None:
    def with_new_fields(text: str) -> dict:
        values = json.loads(text)
        for record in (values, values["settings"], values["authorities"]):
            record |= {"zone": {"name": "west"}, "unknown": 1}
        return values

    invitation = with_new_fields(installed.invitation())
    assert json.loads(to_json(parse_invitation(json.dumps(invitation)))) == invitation

    machine = installed.machine
    path = machine.etc / "machine.json"
    planted = with_new_fields(path.read_text())
    path.write_text(json.dumps(planted))
    authorities = machine.state.authorities
    settings = decrypt(encrypt(machine.state.settings, authorities), authorities)
    machine.save(machine.new_state(authorities, settings, "m1", installed.address, "init"))
    assert json.loads(path.read_text()) == planted | {"is_finished": False}


@pytest.mark.parametrize(
    ("prefix", "trusted"),
    [("ETCD_PEER_", {"peer"}), ("ETCD_", {"server", "root", "console", "backup"})],
)
def test_each_port_requires_certificates_of_its_own_ca(installed, prefix, trusted) -> None:
    variables = installed.machine.variables("server")
    assert variables[f"{prefix}CLIENT_CERT_AUTH"] == "true"
    [ca] = x509.load_pem_x509_certificates(Path(variables[f"{prefix}TRUSTED_CA_FILE"]).read_bytes())
    issuers = {
        path.parent.name: x509.load_pem_x509_certificate(path.read_bytes()).issuer
        for path in installed.machine.etc.glob("*/tls.crt")
    }
    assert {name for name, issuer in issuers.items() if issuer == ca.subject} == trusted


def test_shared_variables_cannot_turn_off_client_certificates(installed: LocalSystem) -> None:
    state = installed.machine.state
    settings = replace(state.settings, server_variables={"ETCD_PEER_CLIENT_CERT_AUTH": "false"})
    services.install(installed.machine, replace(state, settings=settings)).run()
    assert installed.machine.variables("server")["ETCD_PEER_CLIENT_CERT_AUTH"] == "true"


def test_server_can_read_no_key_of_a_user(installed: LocalSystem) -> None:
    readable = [path for path, group in installed.groups.items() if group == SERVER_USER]
    assert {path.parent.name for path in readable} == {"server", "peer"}
    for path in readable:
        subject = x509.load_pem_x509_certificate(path.with_name("tls.crt").read_bytes()).subject
        assert "CN=member m1" in subject.rfc4514_string()


@pytest.mark.parametrize(
    ("users", "reason"),
    [
        ({"webapp": CONSOLE_USER_ID}, "would own the cluster's backup"),
        ({CONSOLE_USER: 998}, "the same number on all machines"),
    ],
)
def test_backup_belongs_to_the_same_user_on_all_machines(installed, systems, users, reason) -> None:
    assert f"u {CONSOLE_USER} {CONSOLE_USER_ID} " in (services.UNITS / "sysusers.conf").read_text()
    m2 = systems[1]
    m2.users = users
    m2.refuses(f"init {m2.address}", reason)
    m2.refuses("join", reason, installed.invitation())


class SystemWithUsers(LocalSystem):
    """A machine on which `nobody` is the server's user. Needs root."""

    def __init__(self, root: Path) -> None:
        super().__init__(root, "127.0.0.1")
        self.users = {SERVER_USER: pwd.getpwnam("nobody").pw_uid}

    def acting_as(self, user: str):
        return super().acting_as("nobody")

    def run(self, *command, variables=None) -> str:
        if command[0] == "chown":
            return System.run(self, *command[:-2], "nobody:", command[-1])
        return ""


@pytest.mark.system("host")
class TestLinksOfAService:
    @pytest.fixture
    def system(self) -> Iterator[SystemWithUsers]:
        """A machine whose administrator has linked the data directory to another disk."""
        require_root("other users")
        with tempfile.TemporaryDirectory() as directory:
            os.chmod(directory, 0o755)
            system = SystemWithUsers(Path(directory))
            (system.root / "private").mkdir(mode=0o700)
            (system.root / "disk").mkdir()
            system.machine.data.parent.mkdir(parents=True)
            system.machine.data.symlink_to(system.root / "disk")
            self.prepare(system)
            [prepared] = system.machine.new_data.glob("*/member")
            prepared.rename(system.machine.data / "member")
            shutil.rmtree(system.machine.new_data)
            yield system

    def prepare(self, system: LocalSystem) -> None:
        cluster = founding.new_cluster("m1", system.address)
        founding.preparation_step(system.machine, cluster, None).run()

    def test_root_writes_nothing_through_a_link(self, system: SystemWithUsers) -> None:
        private = system.root / "private"
        system.machine.new_data.symlink_to(private)
        system.machine.old_data.symlink_to(private)
        with pytest.raises(CommandFailed, match="can't access"):
            self.prepare(system)
        with pytest.raises(CommandFailed, match="can't access"):
            system.machine.set_data_aside()
        assert private.owner() == "root" and not list(private.iterdir())

    def test_root_reads_nothing_through_a_link(self, system: SystemWithUsers, m1) -> None:
        m1.users = system.users
        m1.acting_as = system.acting_as
        command = f"init {m1.address} --dry-run --from"
        m1.keydeck(f"{command} {system.machine.data}")
        database = system.machine.data / "member/snap/db"
        database.symlink_to(database.rename(system.root / "private/db"))
        for source in (system.machine.data, database):
            code, output = m1.attempt(f"{command} {source}")
            assert code and "Verified" not in output
        assert "can't access" in output

    def test_backup_is_not_put_behind_a_link(self, system: SystemWithUsers, m1) -> None:
        m1.users = system.users
        m1.acting_as = system.acting_as
        (system.root / "empty").mkdir()
        for link in (system.root / "disk/link", system.root / "link"):
            link.symlink_to(system.root / "empty")
            os.lchown(link, system.users[SERVER_USER], -1)
        for path in ("disk/link/backup", "link", "link/backup"):
            m1.refuses(f"init {m1.address} --backup {system.root / path}", "other than root")
        system.machine.hand_over(system.root / "link", SERVER_USER)
        assert (system.root / "empty").owner() == "root"
