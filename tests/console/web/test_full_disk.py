"""The console explains a full disk, whichever of its files has no space."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest
from django.db import OperationalError, connection
from django.test import Client as Browser
from django.urls import reverse

from console.domain.byte_text import show
from console.domain.disk_space import DISK_FULL, is_disk_full
from console.jobs import worker
from console.jobs.transfer.plan import Plan
from console.models import Account, Job
from tests.console.support.pages import select, states, text_of


def fill_database(*arguments: object) -> None:
    """Raise the error with which SQLite reports a full disk."""
    with closing(sqlite3.connect(":memory:")) as database:
        database.executescript("PRAGMA max_page_count = 1; CREATE TABLE rows (value)")


def fill_file(*arguments: object) -> None:
    Path("/dev/full").write_text("x")


def refusing(statement: str):
    """Make the SQL statements that begin with `statement` fail as on a full disk."""

    def execute(call, sql, *arguments):
        if sql.startswith(statement):
            with connection.wrap_database_errors:
                fill_database()
        return call(sql, *arguments)

    return connection.execute_wrapper(execute)


def assert_explained(page) -> None:
    assert (page.status_code, states(page)) == (507, ["setup-disk"]) and DISK_FULL in text_of(
        page, "main"
    )


@pytest.mark.parametrize("statement", ["SELECT", "INSERT", 'UPDATE "django_session"'])
def test_sign_in_explains_a_full_database(db, statement: str) -> None:
    Account.objects.create("ada", "a long password")
    form = {"username": "ada", "password": "a long password"}
    with refusing(statement):
        assert_explained(Browser(raise_request_exception=False).post(reverse("login"), form))


@pytest.mark.parametrize(("statement", "is_applied"), [("INSERT INTO", False), ("UPDATE", True)])
def test_page_says_whether_a_write_was_applied(
    as_admin, store, prefix, statement: str, is_applied: bool
) -> None:
    as_admin.raise_request_exception = False
    before = store.revision()
    with refusing(f'{statement} "console_auditrow"'):
        page = as_admin.post(reverse("new_key", args=["one"]), {"key": show(prefix), "value": "v"})
    assert_explained(page)
    assert ("change was applied" in page.text) == (store.revision() > before) == is_applied


@pytest.mark.parametrize("fill", [fill_database, fill_file])
def test_preview_explains_a_plan_without_space(
    as_admin, store, prefix, settings, tmp_path, monkeypatch, fill
) -> None:
    settings.CONSOLE_DIR = tmp_path
    as_admin.raise_request_exception = False
    store.put(prefix + b"a/key", b"v")
    monkeypatch.setattr(Plan, "write_source", fill)
    form = {"source": "cluster:one", "prefix": show(prefix + b"a/"), "target": show(prefix + b"b/")}
    page = as_admin.post(reverse("copy_keys", args=["one"]), form)
    assert DISK_FULL in text_of(page, "main") and select(page, "#error-page, #form-error")


def test_job_explains_a_full_disk(cluster, monkeypatch) -> None:
    monkeypatch.setattr(worker.Worker, "work", fill_database)
    worker.Worker(worker.create_for(cluster, None, Job.Kind.COMPARE, [])).run()
    assert Job.objects.get().detail == DISK_FULL


@pytest.mark.parametrize("error", [PermissionError(13, "denied"), OperationalError("is locked")])
def test_other_errors_are_not_taken_for_a_full_disk(error: Exception) -> None:
    assert not is_disk_full(error)
