"""The first year of a cluster, on machines with real systemd, while an application writes.

Whatever operates the cluster is a command of the production guide. Other commands only cause
faults, make mistakes, or check results."""

from __future__ import annotations

import json
import re
import shutil
import sqlite3
import time
from contextlib import closing
from pathlib import Path

import pytest

from kvserver import __version__
from kvserver.backup import open_target, read_catalog, time_text
from kvserver.machine.certificates import LIFETIME_SECONDS
from kvserver.machine.state import parse_invitation
from kvserver.tls.authority import KeyPair, issue
from tests.console.support.nginx import guide_block
from tests.console.support.pages import states, texts
from tests.machine import writer
from tests.machine.containers import Container, Site, browse, wait
from tests.machine.production_guide import (
    NEXT_VERSION,
    OTHER_BUILD,
    Reader,
    block_with,
    replace_with_other_build,
)

pytestmark = pytest.mark.system("first-year")

STOP = "systemctl disable --now keydeck"


def refused(machine: Container, command: str, reason: str) -> None:
    done = machine.attempt(command)
    print(f"{machine.name}# {command}\n{done.stdout}")
    assert done.returncode and reason in done.stdout, done.stdout


def problems(machine: Container) -> list[str]:
    """Return the problems that `doctor` finds, except for the slow disk of a busy test machine."""
    findings = json.loads(machine.attempt("kvctl doctor -w json").stdout)
    return [f["id"] for f in findings if f["severity"] != "ok" and "slow" not in f["id"]]


def console_column(machine: Container, query: str) -> list[str]:
    """Return the result of a query for one column of the console's database."""
    path = machine.root / "var/lib/keydeck/console/console/console.sqlite3"
    with closing(sqlite3.connect(path)) as database:
        return [value for (value,) in database.execute(query)]


def fired_alerts(machine: Container) -> list[str]:
    return console_column(machine, "SELECT kind FROM console_alert WHERE fired_at IS NOT NULL")


def test_cluster_survives_its_first_year(tmp_path: Path) -> None:
    with closing(Site(tmp_path)) as site:
        year = Year(site)
        year.reader.install(site)
        year.set_up()
        year.add_application()
        year.add_alias()
        year.use_console()
        year.publish_console()
        year.reboot()
        year.renew_certificates()
        year.upgrade()
        year.restore_keys()
        year.rehearse()
        year.restore_in_a_partition()
        year.lose_data_of_a_member()
        year.lose_first_machine()
        year.lose_quorum()
        year.restore_twice()
        year.lose_all_machines()
        year.retire_console_machine()
        assert not year.reader.untyped


class Year:
    def __init__(self, site: Site) -> None:
        self.site = site
        self.m = site.machines
        self.reader = Reader()
        self.type = self.reader.type
        self.invitation = ""
        self.password = ""
        self.lost: set[str] = set()
        """The acknowledged keys that a restore has given up."""

    # Checks

    def acknowledged(self) -> dict[str, int]:
        """Return the revision of each key that the application has written, in order."""
        lines = (self.m[9].root / "root/writes").read_text().split("\n")[:-1]
        return {key: int(revision) for key, revision in map(str.split, lines)}

    def keys(self, machine: Container) -> set[str]:
        return set(machine.attempt("kvctl get /shop/orders/ --prefix --keys-only").stdout.split())

    def check(self, console: Container, members: int = 3) -> None:
        """Check the application's writes, the members, the backup and the console."""
        count = len(self.acknowledged())
        wait(lambda: len(self.acknowledged()) > count + 2, "the application writes")
        written = self.acknowledged()
        revisions = list(written.values())
        assert revisions == sorted(set(revisions)) and revisions[-1] < 10**14
        assert written.keys() - self.lost <= self.keys(console)
        wait(lambda: console.succeeds("kvctl endpoint health --cluster"), "healthy members")
        assert console.run("kvctl member list").count(", false") == members
        assert "Status: true" in console.run("kvctl auth status")
        self.backed_up_time()
        wait(lambda: console.succeeds("systemctl is-active keydeck-console"), "the console")

    def backed_up_time(self) -> str:
        """Return a restorable time between the writes before and after this call."""
        second = int(time.time()) + 2
        target = open_target(str(self.site.storage / "keydeck"))
        wait(lambda: read_catalog(target).newest().end > second + 2, "the backup is current")
        return time_text(second)

    def join(self, member: Container, *numbers: int) -> None:
        for number in numbers:
            if number not in self.m:
                self.site.new_machine(number)
            self.type(member, f"keydeck invite | ssh 10.0.0.{number} keydeck join")

    def restore(self, machine: Container, command: str, kept: set[str]) -> None:
        """Restore a cluster that has no quorum, and expect at least the keys `kept`."""
        before = set(self.acknowledged())
        assert "will be lost" in self.type(machine, command, answer="y\n")
        found = self.keys(machine)
        assert kept <= found
        self.lost = before - found
        self.check(machine, members=1)

    # Events

    def set_up(self) -> None:
        m1, m2, _ = map(self.site.new_machine, (1, 2, 3))
        refused(m1, "keydeck init 10.0.0.2", "this machine has 10.0.0.1")
        output = self.reader.type_block(m1, "keydeck init")
        [self.password] = re.findall(r"password for admin: (\S+)", output)
        journal = m1.attempt("journalctl").stdout
        assert self.password not in journal and "with the password" not in journal
        assert not problems(m1)
        self.reader.untyped.remove("kvctl doctor")
        self.type(m1, "keydeck invite > invitation.json")
        self.invitation = (m1.root / "root/invitation.json").read_text()
        assert m1.run("stat -c %a invitation.json") == "600\n"
        refused(m1, "script -qec 'keydeck invite' /dev/null", "isn't printed to a terminal")
        refused(m2, "keydeck init 10.0.0.2", "already a member")
        for user in ("keydeck", "keydeck-console"):
            for file in ("machine.json", "root/tls.key"):
                refused(m1, f"runuser -u {user} cat /etc/keydeck/{file}", "Permission denied")

    def add_application(self) -> None:
        self.type(self.m[2], "keydeck certificate shop --prefix /shop/")
        shop = self.site.new_machine(9)
        shop.run("scp -r 10.0.0.2:shop .")
        shutil.copy(writer.__file__, shop.root / "root")
        endpoints = ",".join(f"10.0.0.{number}:2379" for number in range(1, 8))
        program = f"/opt/keydeck/bin/python writer.py {endpoints} shop"
        shop.run(f"touch writes; systemd-run --same-dir sh -c '{program} >> writes'")
        files = "--cacert shop/ca.crt --cert shop/tls.crt --key shop/tls.key"
        refused(shop, f"kvctl --endpoints 10.0.0.1:2379 {files} put /a b", "permission denied")
        self.check(self.m[1])

    def add_alias(self) -> None:
        self.type(self.m[2], "keydeck alias etcd.example.com")
        files = "--cacert shop/ca.crt --cert shop/tls.crt --key shop/tls.key"
        for name in ("m3.example.com", "etcd.example.com"):
            curl = f"curl -fsS {files} --resolve {name}:2379:10.0.0.3 https://{name}:2379/health"
            wait(lambda curl=curl: self.m[9].succeeds(curl), f"m3 has the name {name}")

    def use_console(self) -> None:
        """Turn authentication off and on again, and open the pages that change the members."""
        m1 = self.m[1]
        browse(m1, "/login", username="admin", password=self.password)
        browse(m1, "/password", new="correct-horse-9x", again="correct-horse-9x")
        users = m1.run("kvctl user list")
        m1.run("kvctl auth disable")
        wait(lambda: "auth-disabled" in fired_alerts(m1), "the console's alert")
        assert "Authentication is off" in browse(m1, "/c/local")
        enabled = browse(m1, "/c/local/auth/enable", reason="a mistake", confirm="Keydeck")
        assert "auth-on" in states(enabled)
        assert m1.run("kvctl user list") == users

        commands = texts(browse(m1, "/c/local/members/replace"), "main pre")
        assert [command.partition("--replace ")[2] for command in commands] == ["m1", "m2", "m3"]
        for line in m1.run("kvctl member list").splitlines():
            member_id, _, name, *_ = line.split(", ")
            for change in ("remove", "replace"):
                page = browse(m1, f"/c/local/members/{change}?member={member_id}")
                assert ("loses-console" in states(page)) == (name == "m1")
        self.check(m1)

    def publish_console(self) -> None:
        m1 = self.m[1]
        m1.run(
            "openssl req -x509 -newkey ed25519 -noenc -subj /CN=ops.example.com "
            "-keyout /etc/nginx/ops.key -out /etc/nginx/ops.crt\n"
            "cat /etc/nginx/ops.crt >> /etc/ssl/certs/ca-certificates.crt\n"
            "echo 10.0.0.1 ops.example.com >> /etc/hosts"
        )
        m1.run("cat > /etc/nginx/conf.d/keydeck.conf", guide_block("nginx"))
        m1.run("cat >> /etc/keydeck/console.env", guide_block("ini"))
        self.reader.type_block(m1, "nginx")

    def reboot(self) -> None:
        m1, m2, m3 = (self.m[number] for number in (1, 2, 3))
        for machine in (m1, m2, m3):
            machine.power_off()
        m1.boot(has_storage=False)
        m2.boot()
        m3.boot()
        wait(lambda: m1.succeeds("journalctl -u keydeck-backup | grep 'mount its'"), "a failure")
        refused(m1, "kvctl doctor", "/mnt/backup/keydeck")
        assert not list(m1.root.glob("mnt/backup/*"))
        m1.power_off()
        m1.boot()
        self.check(m1)

    def renew_certificates(self) -> None:
        """Give two machines certificates that are eleven months old, and wait for their timers."""
        authority = parse_invitation(self.invitation).authorities.client
        issued = time.time() - 335 * 86400
        for number in (1, 2):
            hosts = [f"10.0.0.{number}", f"m{number}", "127.0.0.1", "localhost"]
            path = self.m[number].root / "etc/keydeck/server/tls.crt"
            pair = KeyPair(path.read_bytes(), path.with_suffix(".key").read_bytes())
            old = issue(authority, "old", hosts, issued, LIFETIME_SECONDS, pair)
            path.write_bytes(old.certificate)
        lasts = (
            "for n in 1 2; do (openssl s_client -connect 10.0.0.$n:2379 || true) "
            f"| openssl x509 -checkend {300 * 86400}; done"
        )
        wait(lambda: self.m[3].succeeds(lasts), "the members present new certificates")
        self.check(self.m[1])

    def upgrade(self) -> None:
        """Upgrade m1, give m2 another build of the old version, and take m1 back."""
        m1, m2 = self.m[1], self.m[2]
        self.reader.type_block(m1, "before-upgrade.db")
        m1.run("cp -a wheels old-wheels")
        replace_with_other_build(m1.root / "root/wheels", NEXT_VERSION)
        assert OTHER_BUILD in self.install_wheels(m1)
        assert NEXT_VERSION in m1.attempt("curl 10.0.0.1:2381/metrics").stdout
        replace_with_other_build(m2.root / "root/wheels", __version__)
        assert OTHER_BUILD in self.install_wheels(m2)
        m1.run("rm -r wheels; mv old-wheels wheels")
        assert OTHER_BUILD not in self.install_wheels(m1)
        self.reader.type_block(m1, "console-after-upgrade")
        self.check(m1)

    def install_wheels(self, machine: Container) -> str:
        """Upgrade one machine, and return the description of its member's unit."""
        commands, doctor, _ = block_with("try-restart").partition("kvctl doctor")
        assert doctor
        self.type(machine, commands)
        wait(lambda: not problems(machine), "doctor finds no problem")
        return machine.run("systemctl show -P Description keydeck")

    def restore_keys(self) -> None:
        m1 = self.m[1]
        before = self.backed_up_time()
        m1.run("kvctl del /shop/orders/0000 --prefix")
        source = f'--backup /mnt/backup/keydeck --at "{before}"'
        m1.run(f"kvctl export /shop/ {source} -o shop.ndjson")
        # The orders are numbered from 0, like a list, and newer ones may have been added.
        m1.run("kvctl import shop.ndjson --yes --expect-deletions 0")
        self.check(m1)

    def rehearse(self) -> None:
        kept = self.keys(self.m[1])
        moment = self.backed_up_time()
        spare = self.site.new_machine(8)
        (spare.root / "root/invitation.json").write_text(self.invitation)
        spare.set_connected(False)
        restore = "keydeck restore /mnt/backup/keydeck --invitation invitation.json --yes"
        refused(spare, f"{restore} --backup /srv/drill", "is still writing to")
        spare.set_connected(True)
        self.type(spare, f'keydeck init 10.0.0.8 --from /mnt/backup/keydeck --at "{moment}"')
        assert kept <= self.keys(spare)
        self.type(spare, "keydeck leave", answer="y\n")
        spare.destroy()
        self.check(self.m[1])

    def restore_in_a_partition(self) -> None:
        """Wrongly give up the majority on the cut-off console machine, and then keep it."""
        m1, m2, m3 = (self.m[number] for number in (1, 2, 3))
        self.m[9].set_route(1, is_open=False)  # the application stays with the majority
        m1.set_connected(False)
        self.type(m1, STOP)
        refused(m1, "keydeck restore --local --yes", "--lost 10.0.0.2,10.0.0.3")
        m1.run("keydeck restore --local --yes --lost 10.0.0.2,10.0.0.3 --backup /srv/minority")
        m1.set_connected(True)
        for machine in (m1, m2, m3):
            machine.run("systemctl start keydeck-refresh; systemctl is-active keydeck")
            refused(machine, "kvctl doctor", "A second cluster")
        wait(lambda: "two-clusters" in fired_alerts(m1), "the console's alert")
        self.type(m1, STOP)
        join = "keydeck invite | ssh 10.0.0.1 keydeck join --replace m1"
        refused(m2, join, "--discard-writes")
        m2.run(f"{join} --discard-writes")
        self.m[9].set_route(1, is_open=True)
        self.check(m1)

    def lose_data_of_a_member(self) -> None:
        m3 = self.m[3]
        m3.run(
            "systemctl stop keydeck; echo ETCD_FORCE_NEW_CLUSTER=true >> /etc/keydeck/server.env"
        )
        refused(m3, "systemctl start keydeck", "failed")
        m3.run("systemctl stop keydeck; rm -r /var/lib/keydeck/server")
        refused(m3, "systemctl start keydeck", "failed")
        refused(m3, "keydeck init 10.0.0.3", "has no data")
        refused(self.m[2], "keydeck invite | ssh 10.0.0.3 keydeck join", "--replace m3")
        self.type(self.m[2], "keydeck invite | ssh 10.0.0.3 keydeck join --replace m3")
        self.check(self.m[1])

    def lose_first_machine(self) -> None:
        self.m[1].destroy()
        m4 = self.site.new_machine(4)
        restore = "keydeck restore /mnt/backup/keydeck --invitation - --yes"
        refused(m4, f"ssh 10.0.0.2 keydeck invite | {restore}", "a quorum")
        output = self.type(self.m[2], "keydeck invite | ssh 10.0.0.4 keydeck join --replace m1")
        assert "password for admin" in output
        self.check(m4)
        m4.run("kvctl backup verify /mnt/backup/keydeck --max-age 1m")

    def lose_quorum(self) -> None:
        m2 = self.m[2]
        kept = self.keys(m2)
        self.backed_up_time()
        self.m[3].destroy()
        self.m[4].destroy()
        command = "keydeck restore --local --lost 10.0.0.3,10.0.0.4"
        wait(lambda: m2.succeeds(f"{command} --dry-run"), "the quorum is gone")
        self.restore(m2, command, kept)
        console_process = m2.run("systemctl show -P MainPID keydeck-console")
        self.join(m2, 3, 5)
        self.check(m2)
        follows = "grep -q 10.0.0.5 /proc/$(systemctl show -P MainPID keydeck-backup)/environ"
        wait(lambda: m2.succeeds(follows), "the backup knows m5")
        endpoints = "SELECT endpoints FROM console_cluster"
        wait(lambda: "10.0.0.5" in console_column(m2, endpoints)[0], "the console knows m5")
        assert m2.run("systemctl show -P MainPID keydeck-console") == console_process
        self.check(m2)

    def restore_twice(self) -> None:
        """Go back too far, and then to a later time of the cluster that was replaced."""
        m2, m3, m5 = (self.m[number] for number in (2, 3, 5))
        early = self.keys(m2)
        self.type(m2, "kvctl snapshot save backup.db")
        m2.run("kvctl put /shop/orders/later paid")
        late = self.keys(m2)
        later = self.backed_up_time()
        m2.run("kvctl put /shop/orders/mistake paid")
        refused(m2, "keydeck restore --yes", "10.0.0.2, 10.0.0.3, 10.0.0.5")
        m3.power_off()
        m5.power_off()
        self.type(m2, STOP)
        self.restore(m2, "keydeck restore backup.db --lost 10.0.0.3,10.0.0.5", early)
        assert "/shop/orders/later" not in self.keys(m2)

        # The old members return, and could form a quorum.
        for machine in (m3, m5):
            machine.boot()
            machine.run("systemctl start keydeck-boot; journalctl --sync")  # waits for the check
            assert "doesn't start" in machine.run("journalctl --boot -u 'keydeck*'")
            assert "keydeck-boot" in machine.run("systemctl show -P After keydeck-refresh")
            machine.attempt("systemctl is-system-running --wait")
            machine.run("systemctl is-enabled keydeck")
            assert not machine.succeeds("journalctl --boot -u keydeck | grep 'restarting local'")
        self.type(m2, STOP)
        self.restore(m2, f'keydeck restore --at "{later}"', late)
        assert "/shop/orders/mistake" not in self.keys(m2)
        # These two may have had a write that didn't reach m2 before the power failed.
        for number in (3, 5):
            self.type(m2, f"keydeck invite | ssh 10.0.0.{number} keydeck join --discard-writes")
        assert list(m3.root.glob("var/lib/keydeck/server/set-aside/*/member/snap/db"))
        self.check(m2)

    def lose_all_machines(self) -> None:
        kept = self.keys(self.m[2])
        self.backed_up_time()
        for number in (2, 3, 5):
            self.m[number].destroy()
        m6 = self.site.new_machine(6)
        refused(m6, "keydeck init 10.0.0.6 --backup /mnt/backup/keydeck", "keydeck restore")
        (m6.root / "root/invitation.json").write_text(self.invitation)
        command = "keydeck restore /mnt/backup/keydeck --invitation invitation.json"
        self.restore(m6, f"{command} --lost 10.0.0.1,10.0.0.2,10.0.0.3,10.0.0.5", kept)
        self.type(m6, STOP)
        self.restore(m6, "keydeck restore", kept)
        self.type(m6, STOP)
        set_aside = m6.run("ls -d /var/lib/keydeck/server/set-aside/*").strip()
        self.restore(m6, f'keydeck restore "{set_aside}"', kept)
        self.join(m6, 1, 7)
        self.check(m6)

    def retire_console_machine(self) -> None:
        m1, m6 = self.m[1], self.m[6]
        assert "run `keydeck init` on 10.0.0.1" in self.type(m6, "keydeck leave", answer="y\n")
        assert not m6.succeeds("systemctl list-units --state=active | grep keydeck")
        assert not m6.succeeds("grep -r 'PRIVATE KEY' /etc/keydeck /var/lib/keydeck")
        wait(lambda: "backup-overdue" in m1.attempt("kvctl doctor -w json").stdout, "a finding")
        self.type(m1, "keydeck init")
        self.check(m1, members=2)

        # Root doesn't follow the console's link, and `doctor` notices a failing timer.
        database = "/var/lib/keydeck/console/console/console.sqlite3"
        m1.run(f"systemctl stop keydeck-console; mv {database}* .")
        m1.run(f"ln -s /root/console.sqlite3 {database}")
        assert not m1.succeeds("keydeck reset-password --data-dir /var/lib/keydeck/console")
        m1.run("echo BACKUP_URL=/etc >> /etc/keydeck/backup.env")
        refused(m1, "systemctl start keydeck-refresh", "failed")
        refused(m1, "kvctl doctor", "`keydeck refresh` on this machine has failed")
