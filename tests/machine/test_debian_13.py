"""The production guide on Debian 13, for an account that has umask 027 and sudo with a password."""

from __future__ import annotations

import secrets
import shlex
import sys
from contextlib import closing
from pathlib import Path

import pytest

from tests.machine.containers import Container, Site
from tests.machine.production_guide import (
    NEXT_VERSION,
    block_with,
    recipe,
    replace_with_other_build,
)
from tests.support.members.servers import wait_until
from tests.support.programs.checkout import run
from tests.support.programs.installation import CONSTRAINTS, source_wheel
from tests.support.programs.tools import debian_13_files

pytestmark = pytest.mark.system("first-year")

PASSWORD = secrets.token_hex(8)
CREATE_ACCOUNT = f"""useradd --create-home --shell /bin/bash --groups sudo admin
echo admin:{PASSWORD} | chpasswd
echo 'Defaults umask=0027' > /etc/sudoers.d/umask"""
TERMINAL = f"""
import contextlib, os, pty, sys
pid, terminal = pty.fork()
if not pid:
    os.execvp("runuser", ["runuser", "--login", "admin", "--session-command", sys.argv[1]])
with contextlib.suppress(OSError):
    while output := os.read(terminal, 65536):
        os.write(1, output)
        if b"[sudo] password" in output:
            os.write(terminal, b"{PASSWORD}\\n")
sys.exit(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
"""


def type_as_admin(machine: Container, script: str) -> str:
    """Run a script in a terminal of the account, and enter the password when sudo asks."""
    return machine.run(shlex.join(["python3", "-c", TERMINAL, f"set -e; umask 027\n{script}"]))


def type_in_root_shell(machine: Container, script: str) -> str:
    return type_as_admin(machine, shlex.join(["sudo", "bash", "-ec", script]))


def test_account_with_sudo_installs_joins_and_upgrades(tmp_path: Path) -> None:
    with closing(Site(tmp_path, debian_13_files())) as site:
        model = site.new_machine(99)
        model.run(CREATE_ACCOUNT)
        options = ["--python-version=3.13", "--only-binary=:all:", f"--constraint={CONSTRAINTS}"]
        options.append(f"--dest={model.root}/home/admin/wheels")
        package = f"{source_wheel(tmp_path / 'wheel')}[backup]"
        run(sys.executable, "-m", "pip", "download", *options, package, directory=tmp_path)
        type_in_root_shell(model, block_with("python3 -m venv"))
        site.make_image(model)
        m1, m2 = site.new_machine(1), site.new_machine(2)
        for machine in (m1, m2):
            machine.run("cp -r .ssh /home/admin; chown -R admin: /home/admin/.ssh; rm -r .ssh")

        m1.run("chmod 750 /opt/keydeck")
        refusal = m1.attempt("keydeck init 10.0.0.1").stdout
        assert "no permission to enter /opt/keydeck" in refusal
        m1.run(refusal.split("`")[1])
        type_as_admin(m1, "sudo keydeck init 10.0.0.1 --backup /mnt/backup/keydeck")
        commands = "\n".join(recipe("Use sudo"))
        output = type_as_admin(m1, f"{commands}\ntest -r shop/tls.key")
        assert "m2 is a member" in output and "PRIVATE KEY" not in output
        assert not any((machine.root / "home/admin/join.json").exists() for machine in (m1, m2))
        assert "with sudo" in type_as_admin(m2, "! kvctl doctor")

        replace_with_other_build(m2.root / "home/admin/wheels", NEXT_VERSION)
        type_in_root_shell(m2, block_with("--force-reinstall").replace("kvctl doctor", ""))
        upgraded = f"m2 runs Keydeck {NEXT_VERSION}"
        wait_until(lambda: upgraded in m2.attempt("kvctl doctor").stdout, 120, upgraded, 1)
        type_as_admin(m2, "sudo kvctl put /shop/key value")
