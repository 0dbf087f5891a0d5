"""The `keydeck` command: its help, `reset-password`, and errors in the settings."""

from __future__ import annotations

import io
import os
import re
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest
from django.core.management import CommandError, call_command

from console.main import MACHINE_COMMANDS
from console.management.commands import reset_password
from console.models import Account, AuditRow
from console.serving.database_checks import ROLLBACK_GUIDE
from kvserver import __version__, guides
from kvserver.testing.ports import free_ports
from tests.console.support.accounts import browser_of, make_account

pytestmark = pytest.mark.integration

SERVE = ("serve", "--no-member", "--endpoints=http://127.0.0.1:1", "--console-port=0")


def keydeck(*arguments: str, before: str = "", **settings: str) -> tuple[int, str]:
    done = subprocess.run(
        [
            sys.executable,
            "-c",
            f"import sys, console.main\n{before}\nconsole.main.main()",
            *arguments,
        ],
        env=os.environ | settings,
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert "Traceback" not in done.stderr
    return done.returncode, done.stdout + done.stderr


def test_command_offers_nothing_of_django() -> None:
    assert keydeck("--version") == (0, f"keydeck {__version__}\n")
    assert re.findall(r"^    ([a-z-]+)", keydeck()[1], re.MULTILINE) == [
        "serve",
        "reset-password",
        *MACHINE_COMMANDS,
    ]
    assert keydeck("flush")[0] == 2
    status, output = keydeck("serve", "--help")
    assert status == 0 and "--endpoints" in output and "--settings" not in output


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("KEYDECK_DATABASE_URL", "postgresql://ann:hunter2@127.0.0.1:1/keydeck"),
        ("KEYDECK_DATABASE_URL", "postgresql://ann:hunter2/x@db/keydeck"),
        ("KEYDECK_BASE_PATH", "https://example.com/keydeck"),
        ("KEYDECK_TRUSTED_ORIGINS", "example.com"),
        ("KEYDECK_SESSION_HOURS", "ten"),
        ("KEYDECK_LOG_LEVEL", "loud"),
        ("KEYDECK_ENCRYPTION_KEY", "hunter2"),
        ("KEYDECK_DATA_DIR", "/proc/keydeck"),
    ],
)
def test_unusable_setting_is_named(tmp_path: Path, name: str, value: str) -> None:
    status, output = keydeck(*SERVE, **{"KEYDECK_DATA_DIR": str(tmp_path), name: value})
    assert status == 1 and name in output and "hunter2" not in output


def test_missing_driver_names_the_extra() -> None:
    url = "postgresql://db/keydeck"
    status, output = keydeck(
        *SERVE, before="sys.modules['psycopg'] = None", KEYDECK_DATABASE_URL=url
    )
    assert status == 1 and "[postgres]" in output


def test_reset_password_in_the_wrong_directory_creates_nothing(tmp_path: Path) -> None:
    status, output = keydeck("reset-password", "--data-dir", str(tmp_path))
    assert status == 1 and str(tmp_path) in output and "--data-dir" in output
    assert not any(tmp_path.iterdir())


def test_reset_password_changes_only_the_database_that_the_console_uses(tmp_path: Path) -> None:
    def start_console(**settings: str) -> None:
        code = "import django; django.setup(); import console.serving.console as c; c.prepare()"
        settings |= {"KEYDECK_DATA_DIR": str(data), "DJANGO_SETTINGS_MODULE": "console.settings"}
        subprocess.run([sys.executable, "-c", code], env=os.environ | settings, check=True)

    def resets(database: Path) -> int:
        with closing(sqlite3.connect(database)) as opened:
            return opened.execute("SELECT count(*) FROM console_auditrow").fetchone()[0]

    data = tmp_path / "data"
    (data / "console").mkdir(parents=True)
    leftover, current = data / "console/console.sqlite3", tmp_path / "current.sqlite3"
    url = f"sqlite:///{current}"
    start_console()
    start_console(KEYDECK_DATABASE_URL=url)
    status, output = keydeck("reset-password", f"--data-dir={data}")
    assert status == 1 and str(current) in output and "Temporary" not in output

    variables = tmp_path / "console.env"
    variables.write_text(f"KEYDECK_DATA_DIR={data}\nKEYDECK_DATABASE_URL='{url}'\n")
    service = f"console.main.SERVICE_VARIABLES = console.main.Path({str(variables)!r})"
    status, output = keydeck("reset-password", f"--data-dir={data}", before=service)
    assert status == 0, output
    assert (resets(leftover), resets(current)) == (0, 1)

    (data / "console/database-in-use").unlink()  # as before the first start of this version
    assert keydeck("reset-password", f"--data-dir={data}")[0] == 1
    explicit = f"import os; os.environ['KEYDECK_DATABASE_URL'] = {url!r}"
    assert keydeck("reset-password", f"--data-dir={tmp_path / 'typo'}", before=explicit)[0] == 1
    assert (resets(leftover), resets(current)) == (0, 1)


def test_every_command_refuses_the_database_of_a_later_release(tmp_path: Path) -> None:
    def manage(*arguments: str) -> tuple[int, str]:
        instead = "console.main.main = console.main.manage"
        return keydeck(*arguments, before=instead, KEYDECK_DATA_DIR=str(tmp_path))

    def record_migration(app: str) -> None:
        with closing(sqlite3.connect(tmp_path / "console/console.sqlite3")) as database, database:
            insert = "INSERT INTO django_migrations VALUES (NULL, ?, '0099_later', '2030-01-01')"
            database.execute(insert, [app])

    assert manage("shell", "-c", "from console.serving.console import prepare; prepare()")[0] == 0
    record_migration("sessions")  # from a later Django, which any release may be installed with
    assert keydeck("reset-password", f"--data-dir={tmp_path}")[0] == 0

    record_migration("console")
    client_port, peer_port = free_ports(2)
    with_member = ("serve", f"--client-port={client_port}", f"--peer-port={peer_port}", SERVE[-1])
    commands = (("reset-password",), (*SERVE, "--reload"), SERVE, with_member)
    results = [keydeck(*command, f"--data-dir={tmp_path}") for command in commands]
    for status, output in (*results, manage("migrate")):
        assert status == 1 and "0099_later" in output and "step 3" in output, output
        assert guides.command(ROLLBACK_GUIDE) in output
    assert {path.name for path in tmp_path.iterdir()} == {"console"}, "a member has started"


def test_reset_password_ends_sessions_and_is_audited(db, monkeypatch) -> None:
    monkeypatch.setattr(reset_password, "_require_existing_database", lambda: None)
    browser, output = browser_of(make_account("admin")), io.StringIO()
    assert browser.get("/password").status_code == 200
    call_command("reset_password", stdout=output)
    account = Account.objects.get()
    assert account.check_password(output.getvalue().splitlines()[0].split()[-1])
    assert account.must_change_password
    assert browser.get("/password").status_code == 302
    assert list(AuditRow.objects.values_list("action", "target")) == [("reset password", "admin")]
    Account.objects.update(identity="https://issuer subject")
    for name in ("admin", "nobody"):
        with pytest.raises(CommandError, match=name):
            call_command("reset_password", name)
