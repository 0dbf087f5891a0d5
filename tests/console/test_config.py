"""The console's settings from the environment."""

import asyncio
import logging
from pathlib import Path

import pytest
from psycopg.conninfo import conninfo_to_dict

from console.config import database_from_url


def test_postgresql_url_selects_the_postgresql_backend() -> None:
    database = database_from_url("postgresql://ann:p%40ss@db:5433/keydeck?sslmode=require", Path())
    assert database.pop("OPTIONS")["sslmode"] == "require"
    assert database == {
        "ENGINE": "console.database",
        "NAME": "keydeck",
        "USER": "ann",
        "PASSWORD": "p@ss",
        "HOST": "db",
        "PORT": "5433",
        "DISABLE_SERVER_SIDE_CURSORS": True,
    }


@pytest.mark.parametrize(
    ("servers", "hosts", "ports"),
    [
        ("one,two", "one,two", ","),
        ("one:5433,[::1]:5434", "one,::1", "5433,5434"),
        ("%2Frun%2FPostgreSQL:5433", "/run/PostgreSQL", "5433"),
        ("", "", ""),
    ],
)
def test_postgresql_url_may_have_several_hosts_or_a_socket(servers, hosts, ports) -> None:
    database = database_from_url(f"postgresql://ann:p@s,s@{servers}/keydeck", Path())
    assert (database["HOST"], database["PORT"]) == (hosts, ports)
    assert (database["USER"], database["PASSWORD"], database["NAME"]) == ("ann", "p@s,s", "keydeck")


def parameters_of(url: str) -> dict[str, str]:
    """Return a URL's settings under libpq's names, without the defaults that the console adds."""
    database = database_from_url(url, Path())
    fields = {name.lower(): database[name] for name in ("USER", "PASSWORD", "HOST", "PORT")}
    parameters = {"dbname": database["NAME"], **database["OPTIONS"]}
    parameters |= {name: value for name, value in fields.items() if value}  # as Django does
    defaults = ("connect_timeout", "tcp_user_timeout", "keepalives_idle", "target_session_attrs")
    return {name: value for name, value in parameters.items() if value and name not in defaults}


@pytest.mark.parametrize(
    "rest",
    [
        "db1,db2/keydeck?port=6432",
        "localhost/keydeck?host=/run/postgresql",
        "/keydeck?host=db1,db2&port=5432,5433",
        "ann:old@db:5432/first?user=bob&password=new&dbname=second&port=5433",
        "db?dbname=keydeck",
        "?service=keydeck",
        "db/keydeck?password=a+b%2B%20c",
        "db/keydeck?password=a#b&sslmode=verify-full",
        "db/keydeck?ssl=true",
        "db/keydeck?ssl=true&sslmode=verify-full",
        "db/keydeck?sslmode=disable&ssl=true",
        "db/keydeck?options=-c%20TimeZone%3DEtc/GMT+3",
    ],
)
def test_query_of_a_postgresql_url_is_read_as_by_libpq(rest: str) -> None:
    assert parameters_of(f"postgresql://{rest}") == conninfo_to_dict(f"postgresql://{rest}")


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ("options=-c+search_path%3Da+-c+jit%3Doff", {"options": "-c search_path=a -c jit=off"}),
        ("options=-c%20search_path=a", {"options": "-c search_path=a"}),
        ("sslmode=&port=", {}),
        ("sslmode=require#production", {"sslmode": "require"}),
        ("assume_role=owner", {"assume_role": "owner"}),
    ],
)
def test_query_that_libpq_cannot_use_is_understood(query: str, expected: dict[str, str]) -> None:
    parameters = parameters_of(f"postgresql://db/keydeck?{query}")
    assert parameters == {"host": "db", "dbname": "keydeck"} | expected


def test_postgresql_url_without_a_database_is_rejected() -> None:
    with pytest.raises(ValueError, match="needs a database name"):
        database_from_url("postgresql://db/?sslmode=require", Path())


def test_mysql_url_is_rejected_with_the_supported_schemes() -> None:
    with pytest.raises(ValueError, match="'mysql' is not supported; use sqlite or postgresql"):
        database_from_url("mysql://db/keydeck", Path())


def test_log_omits_cancelled_requests_but_not_other_errors_of_asyncio(caplog) -> None:
    for error in (asyncio.CancelledError(), ValueError()):
        message = f"{type(error).__name__} exception in shielded future"
        logging.getLogger("asyncio").error(message, exc_info=error)
    assert caplog.messages == ["ValueError exception in shielded future"]
