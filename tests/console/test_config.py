"""The console's settings from the environment."""

import asyncio
import logging
from pathlib import Path

import pytest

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


def test_mysql_url_is_rejected_with_the_supported_schemes() -> None:
    with pytest.raises(ValueError, match="'mysql' is not supported; use sqlite or postgresql"):
        database_from_url("mysql://db/keydeck", Path())


def test_log_omits_cancelled_requests_but_not_other_errors_of_asyncio(caplog) -> None:
    for error in (asyncio.CancelledError(), ValueError()):
        message = f"{type(error).__name__} exception in shielded future"
        logging.getLogger("asyncio").error(message, exc_info=error)
    assert caplog.messages == ["ValueError exception in shielded future"]
