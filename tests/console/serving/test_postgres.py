"""Two console processes on one PostgreSQL database, while processes and the database restart."""

from __future__ import annotations

import json
import os
import secrets
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import psycopg
import pytest
import requests

from tests.console.support.admin_session import csrf_token
from tests.console.support.pages import states
from tests.console.support.postgres import Postgres, running_postgres
from tests.console.support.previews import effect, fields_of
from tests.console.support.serving import SECONDS_MAX, ServeProcess
from tests.console.support.store import Store
from tests.console.support.webhook import running_webhook
from tests.support.members.servers import ServerProcess
from tests.support.programs.etcd_binaries import REPOSITORY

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


def console_on(postgres: Postgres, server: ServerProcess, data: Path) -> ServeProcess:
    flags = ["--no-member", f"--endpoints={server.client_url}"]
    return ServeProcess(data, flags=flags, environment={"KEYDECK_DATABASE_URL": postgres.url})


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
            both.append(console_on(postgres, server, data))
            both[-1].spawn()
            stack.callback(both[-1].stop)
        for console in both:
            wait_until_serving(console)
        yield both


@pytest.fixture(scope="module")
def admin(postgres: Postgres, consoles: list[ServeProcess]) -> Iterator[Admin]:
    output = subprocess.check_output(
        [sys.executable, "manage.py", "reset-password", f"--data-dir={consoles[0].data_dir}"],
        cwd=REPOSITORY,
        env=os.environ | {"KEYDECK_DATABASE_URL": postgres.url},
        text=True,
    )
    postgres.query("UPDATE console_account SET must_change_password = false")
    with Admin() as session:
        session.headers["Connection"] = "close"
        session.page(consoles[0], "/login")
        password = output.splitlines()[0].split()[-1]
        assert session.submit(consoles[0], "/login", username="admin", password=password).ok
        yield session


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
    stranger = console_on(postgres, server, tmp_path / "data")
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
