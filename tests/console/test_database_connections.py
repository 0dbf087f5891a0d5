"""Which PostgreSQL server the console connects to, and which certificates it accepts."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path

import pytest
from django.db import OperationalError
from django.db.utils import ConnectionHandler

from console.config import database_from_url
from console.serving.database_record import record_database
from tests.console.support.postgres import Postgres, running_postgres
from tests.support.access.machine_trust import REFUSED_CHAINS, install_chain

pytestmark = pytest.mark.integration


@pytest.fixture(autouse=True)
def allow_connections(django_db_blocker, monkeypatch) -> Iterator[None]:
    monkeypatch.setattr("console.database.base._failed_at", {}, raising=False)
    with django_db_blocker.unblock():
        yield


@pytest.fixture(scope="module")
def first() -> Iterator[Postgres]:
    with running_postgres() as postgres:
        yield postgres


@pytest.fixture(scope="module")
def second() -> Iterator[Postgres]:
    with running_postgres() as postgres:
        yield postgres


@pytest.fixture
def silent() -> Iterator[socket.socket]:
    """A port that never responds. Its backlog records the connections."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        yield listener


def count_connections(listener: socket.socket) -> int:
    count = 0
    with suppress(BlockingIOError):
        while True:
            listener.accept()[0].close()
            count += 1
    return count


def url_of(*ports: int) -> str:
    servers = ",".join(f"127.0.0.1:{port}" for port in ports)
    return f"postgresql://keydeck@{servers}/postgres?connect_timeout=2"


def select(url: str, expression: str = "inet_server_port()") -> object:
    """Evaluate an expression in a new connection, as each request to the console has."""
    connections = ConnectionHandler({"default": database_from_url(url, Path())})
    with closing(connections["default"]) as connection, connection.cursor() as cursor:
        cursor.execute(f"SELECT {expression}")
        return cursor.fetchone()[0]


def make_standby(postgres: Postgres) -> None:
    postgres.stop()
    (postgres.directory / "data/standby.signal").touch()
    postgres.start()


def promote(postgres: Postgres) -> None:
    assert postgres.query("SELECT pg_promote()") == [(True,)]


def test_silent_server_is_tried_once_through_two_failovers(silent, first, second) -> None:
    url = url_of(silent.getsockname()[1], first.port, second.port)
    assert [select(url) for _ in range(3)] == [first.port] * 3

    make_standby(first)
    assert select(url) == second.port
    promote(first)
    assert select(url) == second.port
    assert count_connections(silent) == 1


def test_server_that_failed_is_used_again_when_the_other_fails(first, second) -> None:
    url = url_of(first.port, second.port)
    for stopped, remaining in ((first, second), (second, first)):
        stopped.stop()
        try:
            assert select(url) == remaining.port
        finally:
            stopped.start()


def test_standby_is_left_when_the_primary_returns_if_any_server_is_allowed(first, second) -> None:
    url = url_of(first.port, second.port) + "&target_session_attrs=any"
    make_standby(second)
    first.stop()
    try:
        assert select(url) == second.port
    finally:
        first.start()
        promote(second)
    assert select(url) == first.port


def test_silent_address_of_a_host_name_is_tried_once(first, monkeypatch) -> None:
    resolve = socket.getaddrinfo
    monkeypatch.setattr(
        "socket.getaddrinfo",
        lambda _, *arguments, **options: [
            *resolve("127.0.0.2", *arguments, **options),
            *resolve("127.0.0.1", *arguments, **options),
        ],
    )
    url = url_of(first.port).replace("127.0.0.1", "localhost")
    with socket.create_server(("127.0.0.2", first.port)) as silent:
        silent.setblocking(False)
        assert [select(url) for _ in range(2)] == [first.port] * 2
        assert count_connections(silent) == 1


def test_error_names_each_server_and_its_cause(silent, first) -> None:
    port = silent.getsockname()[1]
    with pytest.raises(OperationalError) as raised:
        select(url_of(port, first.port) + "&dbname=absent")
    timed_out, refused = str(raised.value).splitlines()
    assert str(port) in timed_out and "timeout expired" in timed_out
    assert str(first.port) in refused and 'database "absent" does not exist' in refused


def test_port_and_socket_in_the_query_are_used(first, settings, tmp_path, monkeypatch) -> None:
    url = f"postgresql://keydeck@127.0.0.2,127.0.0.1/postgres?port={first.port}"
    assert select(url) == first.port
    assert select(f"{first.url}?host={first.directory}") is None  # a socket has no port

    settings.CONSOLE_DIR = tmp_path
    with monkeypatch.context() as patch:
        patch.setitem(settings.DATABASES, "default", database_from_url(url, tmp_path))
        record_database()
    servers = f"127.0.0.2:{first.port},127.0.0.1:{first.port}"
    assert servers in (tmp_path / "database-in-use").read_text()


def test_system_ca_is_trusted_but_not_with_a_weak_mode(first, tmp_path, monkeypatch) -> None:
    first.offer_tls(install_chain("no key identifier", tmp_path, monkeypatch))
    uses_tls = "ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()"
    assert select(f"{first.url}?sslrootcert=system", uses_tls) is True
    assert select(f"{first.url}?sslrootcert=system&sslmode=verify-full", uses_tls) is True
    with pytest.raises(OperationalError, match="weak sslmode"):
        select(f"{first.url}?sslrootcert=system&sslmode=prefer")
    [other_ca] = (tmp_path / "first").iterdir()
    with pytest.raises(OperationalError, match="certificate verify failed"):
        select(f"{first.url}?sslrootcert={other_ca}&sslmode=verify-full")
    monkeypatch.setenv("PGSSLROOTCERT", "system")
    assert select(first.url, uses_tls) is True


@pytest.mark.parametrize("case", REFUSED_CHAINS)
def test_invalid_chain_is_refused_with_the_system_cas(first, case, tmp_path, monkeypatch) -> None:
    first.offer_tls(install_chain(case, tmp_path, monkeypatch))
    reason = "does not match host name" if case == "other host" else "certificate verify failed"
    with pytest.raises(OperationalError, match=reason):
        select(f"{first.url}?sslrootcert=system")
