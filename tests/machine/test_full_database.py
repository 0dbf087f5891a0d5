"""Every way back works with a database at 90 % of its quota, on the disks that `sizing.md` asks for
and with less memory than the database has.

`KEYDECK_TEST_QUOTA_MIB=2048` gives the default quota. With `-s`, the test prints the times."""

from __future__ import annotations

import os
import shutil
import subprocess
import time
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from kvserver.backup import open_target, read_catalog
from tests.machine.containers import SECONDS_MAX, Container, Site
from tests.machine.local_system import wait_for_backup
from tests.machine.production_guide import Reader
from tests.support.chaos.disks import unmount
from tests.support.members.servers import wait_until

pytestmark = pytest.mark.system("first-year")

QUOTA_BYTES = int(os.environ.get("KEYDECK_TEST_QUOTA_MIB", "512")) * 2**20
DATA_DISK_BYTES = 5 * QUOTA_BYTES + 10**9
VAR_TMP_BYTES = 2 * QUOTA_BYTES + 200 * 10**6
MEMORY_KIB = 400 * 1024
KEYS = int(0.9 * QUOTA_BYTES) // (20 * 49_152) * 20
BACKUP = "/mnt/backup/keydeck"
STOP = "systemctl disable --now keydeck"
FILL = f"""/opt/keydeck/bin/python - <<'END'
import os
from kvserver.client import Client, Put
os.chdir("/etc/keydeck/root")
files = dict(ca_file="ca.crt", cert_file="tls.crt", key_file="tls.key")
with Client("https://10.0.0.1:2379", timeout_seconds=60, **files) as client:
    for first in range(0, {KEYS}, 20):
        client.txn([], [Put(f"/shop/{{first + n:06}}", os.urandom(49_000)) for n in range(20)])
END"""


def small_machine(site: Site, number: int, var_tmp_bytes: int, mounts: ExitStack) -> Container:
    machine = site.new_machine(number)
    machine.power_off()
    for name, size_bytes in {"var/lib/keydeck": DATA_DISK_BYTES, "var/tmp": var_tmp_bytes}.items():
        image = machine.directory / f"{Path(name).name}.img"
        with image.open("wb") as file:
            file.truncate(size_bytes)
        (machine.root / name).mkdir(exist_ok=True)
        subprocess.run(["mkfs.ext4", "-q", "-m", "0", image], check=True)
        subprocess.run(["mount", "-o", "loop", image, machine.root / name], check=True)
        mounts.callback(unmount, machine.root / name)
    machine.boot()
    machine.run("chmod 1777 /var/tmp; mount -o remount,size=16M /tmp")
    return machine


def limited(machine: Container, command: str) -> str:
    """Run a command with limited memory. The limit also counts the threads' whole stacks."""
    started = time.monotonic()
    output = machine.run(f"ulimit -s 1024 -d {MEMORY_KIB}; {command}")
    print(f"Time: {time.monotonic() - started:.0f} s for {command}")
    return output


def expect_refusal_for_room(machine: Container, directory: str, command: str) -> None:
    free_bytes = shutil.disk_usage(f"{machine.root}{directory}").free
    machine.run(f"fallocate -l {free_bytes - QUOTA_BYTES // 2} {directory}/ballast")
    done = machine.attempt(command)
    error = done.stdout.partition("Error: ")[2]
    assert f"too little space in {directory}" in error and " MB there" in error, done.stdout
    assert "--discard-writes" not in error
    machine.run(f"rm {directory}/ballast")


def expect_keys(machine: Container) -> None:
    assert f'"Count" : {KEYS}' in machine.run("kvctl get /shop/ --prefix --count-only -w fields")


def test_recovery_fits_a_small_machine(tmp_path: Path) -> None:
    with closing(Site(tmp_path)) as site, ExitStack() as mounts:
        Reader().install(site)
        m1 = small_machine(site, 1, VAR_TMP_BYTES, mounts)
        m2 = small_machine(site, 2, 16 * 2**20, mounts)
        m1.run("keydeck init 10.0.0.1")
        m1.run(f"echo ETCD_QUOTA_BACKEND_BYTES={QUOTA_BYTES} >> /etc/keydeck/server.env")
        m1.run("systemctl restart keydeck")
        m1.run(FILL)
        m1.run(f"keydeck init --backup {BACKUP}; kvctl put /last write")
        target = open_target(str(site.storage / "keydeck"))
        wait_until(lambda: read_catalog(target).periods, SECONDS_MAX, "the first snapshot", 1)
        wait_for_backup(site.storage / "keydeck")

        expect_refusal_for_room(m1, "/var/tmp", f"kvctl backup verify {BACKUP}")
        limited(m1, f"kvctl backup verify {BACKUP}")
        limited(m1, f"kvctl export /shop/000001 --backup {BACKUP} -o key.ndjson")
        limited(m1, f"kvctl backup download {BACKUP} saved.db")

        rehearse = f"keydeck init 10.0.0.2 --from {BACKUP}"
        expect_refusal_for_room(m2, "/var/lib/keydeck", f"{rehearse} --dry-run")
        limited(m2, rehearse)
        expect_keys(m2)
        m2.run("keydeck leave --yes")
        m1.run("keydeck invite | ssh 10.0.0.2 keydeck join")
        for machine in (m2, m1):
            machine.run(STOP)

        for source in ("", "--local", "saved.db"):
            expect_refusal_for_room(m1, "/var/lib/keydeck", f"keydeck restore {source} --dry-run")
        assert "can't be" not in limited(m1, "TMPDIR=/tmp keydeck restore --yes")
        expect_keys(m1)
        m1.run(STOP)
        undo = "TMPDIR=/tmp keydeck restore /var/lib/keydeck/server/set-aside/* --yes"
        assert "can't be" not in limited(m1, undo)
        expect_keys(m1)

        m1.run("keydeck invite | ssh 10.0.0.2 'cat > invitation.json'")
        expect_refusal_for_room(m2, "/var/lib/keydeck", "keydeck join --dry-run < invitation.json")
        limited(m2, "keydeck join < invitation.json")
        expect_keys(m2)
        assert len(list(m1.root.glob("var/lib/keydeck/server/set-aside/*/member/snap/db"))) == 2
