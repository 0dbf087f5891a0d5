"""The console's first start keeps the rows in the databases of all releases."""

from __future__ import annotations

import os
import signal
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from tests.console.support.postgres import Postgres, running_postgres
from tests.fixtures.releases import PASSWORD, releases, releases_since, unpack, unpack_data
from tests.support.programs.etcd_binaries import REPOSITORY

EARLY_RELEASES = {"e3f63ad7", "48ab9e6", "b4e59db1", "a0b638f2"}
DROPPED_COLUMNS = {"reported_problem", "has_failed", "removed_at", "threshold_percent", "ended_at"}
JOB_TABLES = {"console_job", "console_jobbatch", "console_prefixsize"}
START = """
from console.encryption import decrypt
from console.models import Account, Cluster
from console.serving.console import prepare

prepare()
other = Cluster.objects.get(slug="other")
print(decrypt(other.etcd_password_encrypted), decrypt(other.tls_key_encrypted), sep=", ")
"""
KILL_BEFORE_COMMIT = """
import os
from console.serving import early_databases

convert = early_databases._convert
early_databases._convert = lambda *arguments: (convert(*arguments), os.kill(os.getpid(), 9))
"""
NEW_ACCOUNT = "from console.models import Account; print(Account.objects.create('new', None).pk)"
SECRETS = f"{PASSWORD}, example key"

Tables = dict[str, list[dict[str, Any]]]


def manage(directory: Path, *arguments: str, code: int = 0, **environment: str) -> str:
    done = subprocess.run(
        [sys.executable, "manage.py", *arguments, "--verbosity=0"],
        cwd=REPOSITORY,
        env=os.environ | {"KEYDECK_DATA_DIR": str(directory / "data")} | environment,
        capture_output=True,
        text=True,
    )
    assert done.returncode == code, done.stderr
    return done.stdout.strip()


def start(directory: Path, **environment: str) -> str:
    return manage(directory, "shell", "--command", START, **environment)


def database_in(directory: Path, suffix: str = "") -> Path:
    return directory / "data" / "console" / f"console.sqlite3{suffix}"


def query(path: Path, statement: str, *values: str) -> list[dict[str, Any]]:
    with closing(sqlite3.connect(path)) as database, database:
        database.row_factory = sqlite3.Row
        return [dict(row) for row in database.execute(statement, values)]


def tables_of(path: Path) -> Tables:
    names = query(path, "SELECT name FROM sqlite_master WHERE type = 'table'")
    return {row["name"]: query(path, f"SELECT * FROM {row['name']}") for row in names}


def schema_of(path: Path) -> list[dict[str, Any]]:
    """Return all columns and named indexes."""
    statement = """
        SELECT m.name AS object, c.name, c.type, c."notnull"
        FROM sqlite_master m LEFT JOIN pragma_table_info(m.name) c
        WHERE m.sql IS NOT NULL ORDER BY 1, 2"""
    return query(path, statement)


def assert_rows_are_kept(before: Tables, after: Tables) -> None:
    dropped = JOB_TABLES if "console_jobbatch" in before else set()
    for table, rows in before.items():
        if table.startswith(("console_", "django_session")) and table not in dropped:
            assert len(after[table]) == len(rows), table
            for old, new in zip(rows, after[table], strict=True):
                columns = old.keys() - DROPPED_COLUMNS
                assert {c: new[c] for c in columns} == {c: old[c] for c in columns}, table


@pytest.fixture(scope="module")
def current_schema(tmp_path_factory: pytest.TempPathFactory) -> list[dict[str, Any]]:
    directory = tmp_path_factory.mktemp("new")
    database_in(directory).parent.mkdir(parents=True)
    manage(directory, "migrate")
    return schema_of(database_in(directory))


@pytest.mark.parametrize("release", releases("data"))
def test_first_start_keeps_all_rows_and_secrets(
    release: str, tmp_path: Path, current_schema: list[dict[str, Any]]
) -> None:
    unpack_data(release, tmp_path)
    before = tables_of(database_in(tmp_path))
    assert start(tmp_path) == SECRETS
    assert_rows_are_kept(before, tables_of(database_in(tmp_path)))
    assert schema_of(database_in(tmp_path)) == current_schema
    original = database_in(tmp_path, ".original")
    assert original.exists() == (release in EARLY_RELEASES)
    if original.exists():
        assert original.stat().st_mode & 0o777 == 0o600
        assert tables_of(original) == before


@pytest.mark.parametrize("release", releases_since("0.3.0", "data"))
def test_damaged_backups_leader_transfers_and_audit_ids_keep_their_meaning(
    release: str, tmp_path: Path
) -> None:
    damaged = unpack_data(release, tmp_path).get("damaged_object")
    script = """
from console.backups.continuous_backup import met_losses
from console.models import AuditRow, Snapshot
admin = Account.objects.get(username="admin")
print(other.snapshots.get(state=Snapshot.State.DAMAGED).file, other.leader_transfers.get().member)
print(AuditRow.objects.get(account_uid=admin.uid, cluster_uid=other.uid).target)
print([loss.object_name for loss in met_losses(other)])
"""
    printed = manage(tmp_path, "shell", "--command", START + script)
    losses = [damaged] if damaged else []
    assert printed.splitlines()[1:] == ["other/damaged.db abc", "greeting", str(losses)]


def test_killed_conversion_changes_nothing_and_a_finished_one_is_not_repeated(
    tmp_path: Path,
) -> None:
    unpack_data("48ab9e6", tmp_path)
    before = tables_of(database_in(tmp_path))
    manage(tmp_path, "shell", "--command", KILL_BEFORE_COMMIT + START, code=-signal.SIGKILL)
    assert tables_of(database_in(tmp_path)) == before
    for _ in range(2):
        assert start(tmp_path) == SECRETS
        assert_rows_are_kept(before, tables_of(database_in(tmp_path)))
        assert tables_of(database_in(tmp_path, ".original")) == before


def test_database_that_got_later_migrations_before_its_conversion_is_converted(
    tmp_path: Path, current_schema: list[dict[str, Any]]
) -> None:
    unpack_data("a0b638f2", tmp_path)
    manage(tmp_path, "migrate", "console", "0002")
    before = tables_of(database_in(tmp_path))
    assert start(tmp_path) == SECRETS
    assert_rows_are_kept(before, tables_of(database_in(tmp_path)))
    assert schema_of(database_in(tmp_path)) == current_schema


def test_values_in_the_audit_log_of_the_first_release_are_hidden(tmp_path: Path) -> None:
    unpack_data("e3f63ad7", tmp_path)
    command = 'etcdctl txn <<\'END\'\n\nput "password" "{}"\n\n\nEND'
    update = "UPDATE console_auditrow SET command = ? WHERE target = 'greeting'"
    query(database_in(tmp_path), update, command.format("hunter\\x32"))
    start(tmp_path)
    rows = tables_of(database_in(tmp_path))["console_auditrow"]
    assert command.format("... 7 bytes ...") in [row["command"] for row in rows]


@pytest.fixture(scope="module")
def postgres() -> Iterator[Postgres]:
    with running_postgres() as server:
        yield server


def load_dump(postgres: Postgres, release: str, directory: Path) -> str:
    """Create the release's data directory and its database, and return the database's URL."""
    unpack_data(release, directory)
    unpack("postgres", release, directory)
    url = postgres.create_database()
    psql = ["psql", "--quiet", "--set=ON_ERROR_STOP=1", f"--file={directory}/dump.sql"]
    subprocess.run([*psql, url], check=True)
    return url


def postgres_tables(postgres: Postgres, url: str, prefix: str = "") -> Tables:
    names = postgres.query("SELECT tablename FROM pg_tables WHERE schemaname = 'public'", url=url)
    select = "SELECT to_jsonb(t) FROM {} t ORDER BY to_jsonb(t) -> 'id'"
    return {
        name.removeprefix(prefix): [row for (row,) in postgres.query(select.format(name), url=url)]
        for (name,) in names
        if name.startswith(f"{prefix}console_")
    }


def postgres_schema(postgres: Postgres, url: str) -> set[tuple[Any, ...]]:
    """Return all columns, indexes and constraints."""
    statements = (
        """SELECT table_name, column_name, data_type, character_maximum_length, is_nullable
        FROM information_schema.columns WHERE table_schema = 'public'""",
        "SELECT indexdef FROM pg_indexes WHERE schemaname = 'public'",
        "SELECT conrelid::regclass::text, pg_get_constraintdef(oid) FROM pg_constraint",
    )
    return {row for statement in statements for row in postgres.query(statement, url=url)}


@pytest.fixture(scope="module")
def current_postgres_schema(postgres: Postgres, tmp_path_factory) -> set[tuple[Any, ...]]:
    url = postgres.create_database()
    manage(tmp_path_factory.mktemp("new"), "migrate", KEYDECK_DATABASE_URL=url)
    return postgres_schema(postgres, url)


@pytest.mark.parametrize("release", releases_since("0.2.0", "postgres"))
def test_first_start_on_postgresql_keeps_all_rows_and_secrets(
    release: str, postgres: Postgres, current_postgres_schema: set[tuple[Any, ...]], tmp_path: Path
) -> None:
    url = load_dump(postgres, release, tmp_path)
    before = postgres_tables(postgres, url)
    assert len(before["console_account"]) == 2 and before["console_job"]
    assert start(tmp_path, KEYDECK_DATABASE_URL=url) == SECRETS
    assert_rows_are_kept(before, postgres_tables(postgres, url))
    assert postgres_schema(postgres, url) == current_postgres_schema
    assert manage(tmp_path, "shell", "--command", NEW_ACCOUNT, KEYDECK_DATABASE_URL=url) == "3"


@pytest.mark.system("host")
@pytest.mark.parametrize("release", sorted(EARLY_RELEASES & set(releases("postgres"))))
def test_early_postgresql_database_is_converted(
    release: str, postgres: Postgres, tmp_path: Path
) -> None:
    url = load_dump(postgres, release, tmp_path)

    def tables(prefix: str = "") -> Tables:
        return postgres_tables(postgres, url, prefix)

    before = tables()
    killed = KILL_BEFORE_COMMIT + START
    manage(tmp_path, "shell", "--command", killed, code=-signal.SIGKILL, KEYDECK_DATABASE_URL=url)
    assert (tables(), tables("original_")) == (before, {})
    assert start(tmp_path, KEYDECK_DATABASE_URL=url) == SECRETS
    assert_rows_are_kept(before, tables())
    assert tables("original_") == before
    assert manage(tmp_path, "shell", "--command", NEW_ACCOUNT, KEYDECK_DATABASE_URL=url) == "3"
