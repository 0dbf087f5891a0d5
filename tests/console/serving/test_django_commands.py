"""Django's usual commands, with a data directory that doesn't exist yet."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from django.core.management import call_command

from console.main import manage
from console.serving.ports import accepts
from tests.console.support.admin_session import AdminSession
from tests.console.support.serving import SECONDS_MAX, ServeProcess
from tests.support.members.servers import wait_until
from tests.support.programs.etcd_binaries import REPOSITORY

pytestmark = pytest.mark.integration

PASSWORD = "a long password"


def test_collectstatic_copies_the_files(settings, tmp_path: Path) -> None:
    assert settings.STATIC_ROOT
    settings.STATIC_ROOT = tmp_path
    call_command("collectstatic", interactive=False, verbosity=0)
    assert (tmp_path / "console.css").exists()


@pytest.mark.parametrize(
    "command", ["manage.py runserver --noreload {}", "-m daphne -p {} console.asgi:application"]
)
def test_command_starts_pages_websockets_and_background_tasks(
    command: str, server, store, prefix: bytes, tmp_path: Path, monkeypatch
) -> None:
    console = ServeProcess(tmp_path / "data")  # only for its address and database
    console.password = PASSWORD
    monkeypatch.chdir(REPOSITORY)
    monkeypatch.setenv("KEYDECK_DATA_DIR", str(console.data_dir))
    monkeypatch.setenv("DJANGO_SUPERUSER_PASSWORD", PASSWORD)
    connect = f"Cluster.objects.create(slug='local', name='local', endpoints={server.client_url!r})"
    for arguments in (
        ["migrate"],
        ["createsuperuser", "--noinput", "--username=admin"],
        ["shell", "--command", connect],
    ):
        subprocess.run([sys.executable, "manage.py", *arguments], check=True)

    def count(rows: str) -> int:
        with console.database() as database:
            return database.execute(f"SELECT count(*) FROM {rows}").fetchone()[0]

    process = subprocess.Popen([sys.executable, *command.format(console.console_port).split()])
    try:
        succeeded = "console_heartbeat WHERE task = 'scheduler' AND succeeded_at IS NOT NULL"
        wait_until(lambda: count(succeeded) == 1, SECONDS_MAX, "the scheduler has run")
        wait_until(lambda: accepts("127.0.0.1", console.console_port), SECONDS_MAX, "it listens")
        with AdminSession(console) as session, session.watch(prefix.decode()) as socket:
            for path in ("/healthz", "/accounts", "/static/console.css"):
                assert session.get(console.base + path, timeout=SECONDS_MAX).ok, path
            store.put(prefix + b"watched", b"1")
            while "/watched" not in socket.recv(SECONDS_MAX):
                socket.send('{"ack": 1}')
    finally:
        process.terminate()
        process.wait(SECONDS_MAX)
    assert count("console_backgroundlease") == 0, "the next process can take over at once"


def test_consoles_have_separate_cookies_and_can_be_imported_in_an_event_loop(
    settings, tmp_path: Path, monkeypatch
) -> None:
    monkeypatch.setenv("KEYDECK_DATA_DIR", str(tmp_path))
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "another_project.settings")
    script = """if True:
        import asyncio
        async def load():
            from console.asgi import settings
            print(settings.SESSION_COOKIE_NAME, settings.CSRF_COOKIE_NAME)
        asyncio.run(load())
    """
    output = subprocess.check_output([sys.executable, "-c", script], cwd=REPOSITORY, text=True)
    assert "keydeck_session" in output
    assert settings.SESSION_COOKIE_NAME not in output and settings.CSRF_COOKIE_NAME not in output


def test_process_that_adopts_another_secret_key_also_adopts_its_cookie_names(
    settings, tmp_path: Path, monkeypatch
) -> None:
    """Two processes that start together each draw a key, but only one of them stores its key."""
    monkeypatch.setenv("KEYDECK_DATA_DIR", str(tmp_path))
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "console.settings")
    script = """if True:
        import sys
        from console.serving.data_directory import create_files, settings
        settings.CONSOLE_DIR.mkdir()
        settings.SECRET_KEY_FILE.write_text(sys.argv[1])
        create_files(settings.DATA_DIR, settings.CONSOLE_DIR)
        print(settings.SESSION_COOKIE_NAME, settings.CSRF_COOKIE_NAME)
    """
    command = [sys.executable, "-c", script, settings.SECRET_KEY]
    names = subprocess.check_output(command, cwd=REPOSITORY, text=True).split()
    assert names == [settings.SESSION_COOKIE_NAME, settings.CSRF_COOKIE_NAME]


def test_djangos_test_command_names_make_test(monkeypatch) -> None:
    monkeypatch.setattr(sys, "argv", ["manage.py", "test"])
    with pytest.raises(SystemExit, match="make test"):
        manage()
