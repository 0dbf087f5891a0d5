"""The console on PostgreSQL: TLS, poolers, encodings, and two processes on one database."""

from __future__ import annotations

import json
import os
import secrets
import shlex
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import quote

import psycopg
import pytest
import requests

from kvserver.client import Client
from kvserver.testing.ports import free_ports
from tests.console.support.admin_session import csrf_token
from tests.console.support.pages import states
from tests.console.support.postgres import Postgres, running_postgres
from tests.console.support.previews import effect, fields_of
from tests.console.support.serving import SECONDS_MAX, ServeProcess
from tests.console.support.store import Store
from tests.console.support.webhook import running_webhook
from tests.support.members.servers import PROGRAMS, ServerProcess, wait_until
from tests.support.programs.etcd_binaries import REPOSITORY
from tests.support.programs.tools import system_program

pytestmark = pytest.mark.system("host")


LONG_AGO = "now() - interval '1 hour'"


class Admin(requests.Session):
    def page(self, console: ServeProcess, path: str) -> requests.Response:
        return self.get(console.base + path, timeout=SECONDS_MAX)

    def submit(
        self, console: ServeProcess, path: str, files: Any = None, **form: str
    ) -> requests.Response:
        form["csrfmiddlewaretoken"] = csrf_token(self)
        return self.post(console.base + path, form, files=files, timeout=SECONDS_MAX)


def metric(console: ServeProcess, name: str) -> float | None:
    try:
        text = requests.get(f"{console.base}/metrics", timeout=SECONDS_MAX).text
    except requests.ConnectionError:
        return None
    return float(text.partition(f"\nkeydeck_console_{name} ")[2].split()[0])


def wait_until_serving(console: ServeProcess) -> None:
    console.wait_until(lambda: metric(console, "database_up") == 1)


def console_on(url: str, server: ServerProcess, data: Path) -> ServeProcess:
    flags = ["--no-member", f"--endpoints={server.client_url}"]
    return ServeProcess(data, flags=flags, environment={"KEYDECK_DATABASE_URL": url})


@pytest.fixture(scope="module")
def postgres() -> Iterator[Postgres]:
    with running_postgres() as one:
        yield one


@pytest.fixture(scope="module")
def consoles(
    postgres: Postgres, server: ServerProcess, tmp_path_factory
) -> Iterator[list[ServeProcess]]:
    """Two processes that start together on an empty database and an empty data directory."""
    shared, both = tmp_path_factory.mktemp("shared"), []
    with ExitStack() as stack:
        for _ in range(2):
            data = tmp_path_factory.mktemp("console") / "data"  # each has its log next to it
            data.symlink_to(shared)
            both.append(console_on(postgres.url, server, data))
            both[-1].spawn()
            stack.callback(both[-1].stop)
        for console in both:
            wait_until_serving(console)
        yield both


@contextmanager
def signed_in(console: ServeProcess, postgres: Postgres, url: str) -> Iterator[Admin]:
    output = subprocess.check_output(
        [sys.executable, "manage.py", "reset-password", f"--data-dir={console.data_dir}"],
        cwd=REPOSITORY,
        env=os.environ | {"KEYDECK_DATABASE_URL": url},
        text=True,
    )
    postgres.query("UPDATE console_account SET must_change_password = false", url=url)
    with Admin() as session:
        session.headers["Connection"] = "close"
        session.page(console, "/login")
        password = output.splitlines()[0].split()[-1]
        assert session.submit(console, "/login", username="admin", password=password).ok
        yield session


@pytest.fixture(scope="module")
def admin(postgres: Postgres, consoles: list[ServeProcess]) -> Iterator[Admin]:
    with signed_in(consoles[0], postgres, postgres.url) as session:
        yield session


class Setup:
    """A process that prepares the database as a starting console does, and runs `after` then."""

    def __init__(
        self,
        url: str,
        data: Path,
        after: str = "",
        *,
        before: str = "",
        prefix=(),
        **variables: str,
    ) -> None:
        (data / "console").mkdir(parents=True, exist_ok=True)
        code = (
            "import django; django.setup()\n"
            "from django.db import connection\n"
            "from console.serving import console\n"
            f"{before}\nconsole.prepare()\n{after}"
        )
        variables |= {"KEYDECK_DATABASE_URL": url, "KEYDECK_DATA_DIR": str(data)}
        variables |= {"DJANGO_SETTINGS_MODULE": "console.settings"}
        variables |= {"KEYDECK_ENCRYPTION_KEY": "A" * 43 + "="}
        self.log = data / "output"
        with self.log.open("wb") as log:
            self.process = subprocess.Popen(
                [*prefix, sys.executable, "-c", code],
                cwd=REPOSITORY,
                env=os.environ | variables,
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
            )

    def wait_for(self, text: str) -> None:
        wait_until(lambda: text in self.log.read_text(), SECONDS_MAX, text)

    def finish(self, status: int = 0) -> str:
        """Close the process's input, wait for its exit, and return its output."""
        try:
            self.process.communicate(timeout=SECONDS_MAX)
        finally:
            self.process.kill()
        assert self.process.returncode == status, self.log.read_text()
        return self.log.read_text()


def test_tls_is_used_although_the_home_directory_is_inaccessible(tmp_path: Path) -> None:
    """With ProtectHome, systemd mounts a directory of mode 000 on /home."""
    (tmp_path / "home").mkdir(mode=0)
    home = str(tmp_path / "home/keydeck-console")
    without_capabilities = [system_program("setpriv"), "--bounding-set=-all", "--inh-caps=-all"]
    show = "print('TLS:', connection.cursor().connection.pgconn.ssl_in_use)"
    with running_postgres() as postgres:
        postgres.offer_tls()
        for url in (postgres.url, f"{postgres.url}?sslmode=require"):
            setup = Setup(url, tmp_path / "data", show, prefix=without_capabilities, HOME=home)
            assert "TLS: True" in setup.finish()

        # In an accessible home, libpq still finds the client's certificate.
        (tmp_path / ".postgresql").mkdir()
        (tmp_path / ".postgresql/postgresql.crt").write_text("damaged")
        output = Setup(url, tmp_path / "data", HOME=str(tmp_path)).finish(1)
        assert ".postgresql/postgresql.crt" in output


def test_restart_behind_a_pooler_leaves_no_lock(postgres: Postgres, tmp_path: Path) -> None:
    direct = postgres.create_database()
    with postgres.pooler(direct, connections=1) as url, psycopg.connect(direct) as old_release:
        old_release.execute("SELECT pg_advisory_lock(hashtext('keydeck setup'))")
        locks = "SELECT pid FROM pg_locks WHERE locktype = 'advisory'"
        for _ in range(2):
            Setup(url, tmp_path).finish()
            assert postgres.query(locks) == [(old_release.info.backend_pid,)]


def test_two_consoles_behind_a_pooler_migrate_one_after_the_other(postgres, tmp_path) -> None:
    direct = postgres.create_database()
    name = direct.rpartition("/")[2]
    postgres.query(f"ALTER DATABASE {name} SET default_transaction_isolation = 'repeatable read'")
    pause = (
        "import sys; migrate = console.migrate\n"
        "console.migrate = lambda: (migrate(), print('paused', flush=True), sys.stdin.read())"
    )
    with postgres.pooler(direct, connections=2) as url:
        first = Setup(url, tmp_path / "first", before=pause)
        first.wait_for("paused")
        second = Setup(url, tmp_path / "second")
        second.wait_for("Waiting for another console")
        assert "First start" in first.finish()
        assert "First start" not in second.finish()


def test_url_with_several_hosts_selects_the_writable_server(postgres, tmp_path: Path) -> None:
    [unused_port] = free_ports(1)
    with running_postgres() as standby:
        url = postgres.create_database()
        standby.query(f"CREATE DATABASE {url.rpartition('/')[2]}")
        standby.configure(default_transaction_read_only="on")
        others = f"@127.0.0.1:{unused_port},127.0.0.1:{standby.port},"
        Setup(url.replace("@", others), tmp_path).finish()
    assert postgres.query("SELECT username FROM console_account", url=url) == [("admin",)]


def test_error_names_the_cause_for_each_of_several_hosts(postgres, tmp_path: Path) -> None:
    [unused_port] = free_ports(1)
    server, _, _ = postgres.create_database().rpartition("/")
    output = Setup(f"{server},127.0.0.1:{unused_port}/absent", tmp_path).finish(1)
    assert 'database "absent" does not exist' in output
    assert "Connection refused" in output


def test_url_with_a_socket_directory_is_used(postgres: Postgres, tmp_path: Path) -> None:
    url = postgres.create_database()
    Setup(url.replace("127.0.0.1", quote(str(postgres.directory), safe="")), tmp_path).finish()
    assert postgres.query("SELECT username FROM console_account", url=url) == [("admin",)]


def test_empty_database_without_utf8_is_refused_with_a_command_that_works(
    postgres: Postgres, tmp_path: Path
) -> None:
    url = postgres.create_database("SQL_ASCII")
    output = Setup(url, tmp_path).finish(1)
    assert "has the encoding SQL_ASCII" in output
    assert postgres.query("SELECT 1 FROM pg_tables WHERE schemaname = 'public'", url=url) == []
    subprocess.run([*shlex.split(output.splitlines()[-1]), f"--maintenance-db={url}"], check=True)
    assert "First start" in Setup(f"{url}_utf8", tmp_path).finish()


def copy_database(source: str, target: str) -> None:
    dump = subprocess.check_output(["pg_dump", "--encoding=UTF8", source])
    subprocess.run(["psql", "--quiet", "--set=ON_ERROR_STOP=1", target], input=dump, check=True)


@pytest.mark.parametrize(
    ("encoding", "unstorable", "audited"),
    [
        ("SQL_ASCII", "日" * 80, "é日"),  # too long, because lengths are counted in bytes
        ("LATIN1", "日", r"é\xe6\x97\xa5"),
    ],
    ids=["SQL_ASCII", "LATIN1"],
)
def test_used_database_without_utf8_finishes_jobs_and_explains_refused_text(
    postgres: Postgres, tmp_path: Path, encoding: str, unstorable: str, audited: str
) -> None:
    source, direct = postgres.create_database(), postgres.create_database(encoding)
    Setup(source, tmp_path / "earlier").finish()
    copy_database(source, direct)

    def wait_until_done() -> None:
        jobs = "SELECT state, detail FROM console_job ORDER BY id DESC LIMIT 1"
        console.wait_until(lambda: postgres.query(jobs, url=direct)[0][0] != "running")
        [(state, detail)] = postgres.query(jobs, url=direct)
        assert state == "done", detail

    with ExitStack() as stack:
        url = stack.enter_context(postgres.pooler(direct, connections=3))
        member = [str(PROGRAMS / "kvserver"), "--unsafe-no-fsync"]
        console = ServeProcess(
            tmp_path / "data", member=member, environment={"KEYDECK_DATABASE_URL": url}
        )
        console.start()
        stack.callback(console.stop)
        admin = stack.enter_context(signed_in(console, postgres, url))
        client = stack.enter_context(Client(console.client_url))

        # From revision 1,000 on, the job's text has a no-break space.
        for number in range(1010):
            client.put("/counter", str(number))
        [row] = client.list_members().members
        form = {"revision": "1005", "defragment": "on", "members": f"{row.ID:x}"}
        assert "/jobs/" in admin.submit(console, "/c/local/maintenance/free-space", **form).url
        wait_until_done()

        # The job records the name of a key that it skips, because the key has changed.
        keys = "".join(json.dumps({"key": key, "value": "v"}) + "\n" for key in ("/a", "/é日"))
        plan = admin.submit(console, "/c/local/keys/import", {"file": ("keys.ndjson", keys)})
        client.put("/é日", "changed")
        admin.submit(console, plan.url.removeprefix(console.base), **fields_of(plan.text))
        wait_until_done()
        steps = "SELECT steps -> 0 -> 'skipped' FROM console_job WHERE kind = 'import'"
        assert postgres.query(steps, url=direct) == [([f"/{audited}"],)]

        assert admin.page(console, "/c/local/key?key=/é日").ok
        assert admin.page(console, "/c/local/key/raw?key=/é日").text == "changed"
        targets = postgres.query("SELECT target FROM console_auditrow", url=direct)
        assert (f"/{audited}",) in targets

        with running_webhook() as hook:
            recipient = {"address": hook.url, "level": "2"}
            assert admin.submit(console, "/alerts/recipients", name="Zoë", **recipient).ok
            refused = admin.submit(console, "/alerts/recipients", name=unstorable, **recipient)
        assert refused.status_code == 400 and f"its encoding is {encoding}" in refused.text

    converted = postgres.create_database()  # as the guide describes
    copy_database(direct, converted)
    assert postgres.query("SELECT name FROM console_notificationtarget", url=converted) == [
        ("Zoë",)
    ]


def test_processes_share_sessions_and_one_runs_the_background_tasks(consoles, admin: Admin) -> None:
    assert [admin.page(one, "/audit").url for one in consoles] == [
        f"{one.base}/audit" for one in consoles
    ]
    consoles[0].wait_until(lambda: sum(metric(one, "background_leader") for one in consoles) == 1)


def test_input_that_postgresql_cannot_store_is_no_server_error(
    consoles, admin: Admin, store: Store, prefix: bytes
) -> None:
    key = prefix.decode() + secrets.token_urlsafe(2400)  # too long for an index
    store.put(key.encode(), b"value")
    assert admin.page(consoles[0], f"/c/local/key?key={key}").ok
    assert admin.submit(consoles[0], f"/c/local/key/favourite?key={key}").status_code == 400
    assert admin.submit(consoles[0], "/login", username="a\0b", password="x").status_code == 422


def test_process_with_another_secret_key_is_rejected(consoles, postgres, server, tmp_path) -> None:
    stranger = console_on(postgres.url, server, tmp_path / "data")
    stranger.spawn()
    try:
        assert stranger.wait() == 1
    finally:
        stranger.stop()
    assert "KEYDECK_DATA_DIR" in stranger.output()


def schedule_backups(console: ServeProcess, admin: Admin) -> None:
    """Turn on daily backups. The first one is due at once."""
    form = {"is_on": "on", "every": "1", "unit": "days", "keep_count": "7", "keep_days": "0"}
    assert admin.submit(console, "/c/local/maintenance/snapshots/settings", days="7", **form).ok


def test_background_work_recovers_from_a_database_restart_and_runs_once(
    consoles: list[ServeProcess], postgres: Postgres, admin: Admin
) -> None:
    first = consoles[0]
    first.wait_until(lambda: bool(postgres.query("SELECT 1 FROM console_sample")))
    postgres.stop()
    try:
        assert admin.page(first, "/healthz").status_code == 503
        assert metric(first, "database_up") == 0
        assert states(admin.page(first, "/audit").text) == ["setup-database"]
    finally:
        postgres.start()
    [(restarted,)] = postgres.query("SELECT now()")
    schedule_backups(first, admin)

    snapshots = "SELECT state FROM console_snapshot"
    first.wait_until(lambda: ("verified",) in postgres.query(snapshots))
    samples = "SELECT 1 FROM console_sample WHERE second > %s"
    first.wait_until(lambda: bool(postgres.query(samples, restarted.timestamp())))
    assert postgres.query(snapshots) == [("verified",)]
    assert admin.page(first, "/healthz").json()["status"] == "ok"


def test_alert_is_sent_once_and_retried_across_a_restart(consoles, postgres, admin: Admin) -> None:
    first = consoles[0]
    with running_webhook() as working, running_webhook(503) as failing:
        for name, hook in (("working", working), ("failing", failing)):
            assert admin.submit(first, "/alerts/recipients", name=name, address=hook.url, level="2")
        postgres.query(f"INSERT INTO console_heartbeat (task, due_at) VALUES ('old', {LONG_AGO})")
        attempted = "SELECT 1 FROM console_delivery WHERE state = 'delivered' OR error != ''"
        first.wait_until(lambda: len(postgres.query(attempted)) >= 2)
        for console in consoles:
            console.stop()
        failures, failing.statuses = len(failing.received), [200]
        postgres.query("DELETE FROM console_heartbeat")
        for console in consoles:
            console.spawn()
        for console in consoles:
            wait_until_serving(console)
        first.wait_until(
            lambda: all(("resolved",) in h.values("state") for h in (working, failing))
        )
    expected = [("console-stalled", "firing"), ("console-stalled", "resolved")]
    assert working.values("kind", "state") == failing.values("kind", "state")[failures:] == expected


def test_job_is_interrupted_only_when_its_process_dies_and_can_be_resumed(
    consoles: list[ServeProcess], postgres: Postgres, admin: Admin, store: Store, prefix: bytes
) -> None:
    first, second = consoles
    keys = [f"{prefix.decode()}{number:03}" for number in range(300)]
    file = ("keys.ndjson", "".join(json.dumps({"key": key, "value": "v"}) + "\n" for key in keys))
    plan = admin.submit(first, "/c/local/keys/import", {"file": file})
    before = store.revision()
    with psycopg.connect(postgres.url) as blocker:
        # The job writes its first batch, and then waits to record it.
        blocker.execute("LOCK TABLE console_authorship IN SHARE MODE")
        started = admin.submit(first, plan.url.removeprefix(first.base), **fields_of(plan.text))
        path = started.url.removeprefix(first.base)
        first.wait_until(lambda: store.revision() > before)
        second.stop()
        second.spawn()
        wait_until_serving(second)
        beats = "SELECT 1 FROM console_job WHERE kind = 'import' AND heartbeat_at > %s"
        [(restarted,)] = postgres.query("SELECT now()")
        first.wait_until(lambda: bool(postgres.query(beats, restarted)))
        assert "running" in states(admin.page(second, path).text)
        first.kill()
        postgres.query("SELECT pg_terminate_backend(pid) FROM pg_locks WHERE NOT granted")

    # Skip the timeouts.
    postgres.query(f"UPDATE console_job SET heartbeat_at = {LONG_AGO}")
    postgres.query(f"UPDATE console_backgroundlease SET renewed_at = {LONG_AGO}")
    second.wait_until(lambda: "interrupted" in states(admin.page(second, f"{path}/live").text))
    rest = admin.page(second, f"{path}/resume")
    started = admin.submit(second, rest.url.removeprefix(second.base), **fields_of(rest.text))
    live = started.url.removeprefix(second.base) + "/live"
    second.wait_until(lambda: "done" in states(admin.page(second, live).text))
    assert effect(admin.page(second, live).text) == "Created 172 keys"
    assert store.revision() == before + 3
    assert store.get(keys[-1].encode()).value == b"v"
