"""The commands of the units in deploy/systemd start with the units' variables.

systemd itself isn't run, so the units' restrictions aren't tested.
"""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.docs.runner import run_page
from tests.support.members.servers import PROGRAMS
from tests.support.programs.etcd_binaries import REPOSITORY
from tests.support.programs.restricted import check_requirements

UNITS = REPOSITORY / "deploy/systemd"
PAGE = """
<!-- test: keeps running as server -->
```sh
{server}
```
<!-- test: keeps running as console -->
```sh
{console}
```
```text
... with the password ... Ctrl-C stops it.
```
<!-- test: keeps running as backup -->
```sh
{backup}
```
<!-- test: repeat -->
```sh
kvctl backup list keydeck/backup
kvctl put greeting hello
curl -f http://127.0.0.1:8000/healthz
test -d keydeck/server/member -a -d keydeck/console/console
```
"""


def script(unit: str, variables: str = "") -> str:
    """The unit's command as a shell script that uses the current directory for /var/lib."""
    text = (UNITS / unit).read_text().replace("/var/lib/", "").replace("/opt/keydeck/bin/", "")
    (defaults,), (command,) = (
        re.findall(f"^{name}=(.*)", text, re.MULTILINE) for name in ("Environment", "ExecStart")
    )
    return f"set -a\n{defaults}\n{variables}\n{command}"


@pytest.mark.system("guides")
def test_commands_of_the_units_start_a_member_its_console_and_its_backup(tmp_path: Path) -> None:
    check_requirements()
    server = script("keydeck.service", (UNITS / "server.env").read_text())
    page = tmp_path / "units"
    console, backup = (
        script("keydeck-console.service"),
        script("keydeck-backup.service", "TMPDIR=."),
    )
    page.write_text(PAGE.format(server=server, console=console, backup=backup))
    run_page(page, PROGRAMS)


def test_units_run_as_permanent_users() -> None:
    """With DynamicUser, systemd bypasses or refuses a disk that is mounted for the data."""
    units = "".join(unit.read_text() for unit in UNITS.glob("*.service"))
    assert "DynamicUser" not in units
    created = re.findall(r"(?m)^u (\S+)", (UNITS / "sysusers.conf").read_text())
    assert sorted(re.findall("(?m)^User=(.*)", units)) == sorted(created)


def test_units_restart_after_sighup() -> None:
    """It ends the programs, and systemd doesn't count that as a failure."""
    for unit in UNITS.glob("*.service"):
        assert re.search("(?m)^Restart(=always|ForceExitStatus=SIGHUP)$", unit.read_text()), unit
