"""Plans in other formats than the current one. The upgrade tests open those of real releases."""

from __future__ import annotations

import json
import sqlite3
from contextlib import closing
from importlib import import_module

import pytest
from django.apps import apps
from django.db import connection
from django.urls import reverse

from console.jobs.transfer import plan, plan_upgrade
from console.models import Job
from kvserver.admin import batches
from tests.console.support.pages import states, text_of
from tests.console.support.previews import apply, apply_with, ask, follow, refuse, values
from tests.console.support.small_disk import MIB, SmallDisk

pytestmark = pytest.mark.integration

TO_FORMAT_1 = """
CREATE TABLE old (
    number INTEGER PRIMARY KEY, kind TEXT, cautions INT, is_selected INT,
    before INT DEFAULT 0, is_written INT DEFAULT 0, name TEXT,
    origin BLOB, origin_base INT, origin_lease INT, origin_value BLOB,
    key BLOB, base INT, lease INT, keeps_lease INT, value BLOB
);
INSERT INTO old
SELECT rows.*, name, origin, origin_base, origin_lease, origin_value,
    key, base, lease, keeps_lease, value
FROM rows JOIN row_keys USING (number) JOIN row_values USING (number);
DROP TABLE rows;
DROP TABLE row_keys;
DROP TABLE row_values;
ALTER TABLE old RENAME TO rows;
UPDATE plan SET facts = json_remove(facts, '$.source');
PRAGMA user_version = 0;
"""
TO_FORMAT_2_WITHOUT_NUMBER = "PRAGMA user_version = 0"


def only_plan() -> closing[sqlite3.Connection]:
    [path] = plan.directory().glob("*.plan")
    return closing(sqlite3.connect(path))


def change_plan(script: str) -> None:
    with only_plan() as database:
        database.executescript(script)


def content_of_plan() -> dict[str, object]:
    with only_plan() as database:
        content = {
            table: database.execute(f"SELECT * FROM {table}").fetchall()
            for table in ("rows", "row_keys", "row_values", "pragma_user_version")
        }
        [(facts,)] = database.execute("SELECT facts FROM plan")
    return content | {"facts": json.loads(facts)}


@pytest.fixture
def preview(as_editor, put, prefix, monkeypatch):
    """The preview of a move of three keys, each in its own transaction."""
    monkeypatch.setattr(batches, "OPS_MAX", 2)
    put("old/a old/b old/c")
    return ask(as_editor, "move_keys", prefix=prefix + b"old/", target=prefix + b"new/")


@pytest.mark.parametrize("script", [TO_FORMAT_1, TO_FORMAT_2_WITHOUT_NUMBER], ids=["1", "2"])
def test_converted_plan_equals_a_new_one(as_editor, preview, script: str) -> None:
    new = content_of_plan()
    change_plan(script)
    assert as_editor.get(preview.request["PATH_INFO"]).status_code == 200
    assert content_of_plan() == new


def test_stopped_move_in_format_1_is_resumed_and_undone(
    as_editor, put, prefix, preview, monkeypatch
) -> None:
    put("old/late")
    before = values(prefix)
    apply_with(as_editor, preview, monkeypatch, refuse)
    change_plan(TO_FORMAT_1)
    job = Job.objects.get()
    del job.result["source"]
    job.save()
    page = as_editor.get(reverse("key_job", args=["one", job.pk]))
    resumed = apply(as_editor, follow(as_editor, page, "Resume"))
    assert set(values(prefix)) == {b"new/a", b"new/b", b"new/c", b"old/late"}
    assert text_of(resumed, "[data-fact=remaining]") == "1"
    apply(as_editor, follow(as_editor, resumed, "Undo"))
    assert values(prefix) == before


def test_plan_is_kept_until_the_disk_has_space_for_its_conversion(
    as_editor, preview, tmp_path, monkeypatch
) -> None:
    change_plan(TO_FORMAT_1)
    with monkeypatch.context() as patch:
        SmallDisk(patch, tmp_path, 60 * MIB)
        assert "too little free space" in as_editor.get(preview.request["PATH_INFO"]).text
    assert as_editor.get(preview.request["PATH_INFO"]).status_code == 200


def test_plan_of_a_newer_release_is_refused_and_left_unchanged(as_editor, preview) -> None:
    result = apply(as_editor, preview)
    change_plan(f"PRAGMA user_version = {plan_upgrade.FORMAT + 1}")
    newer = content_of_plan()
    page = as_editor.get(result.request["PATH_INFO"])
    assert "newer version" in text_of(follow(as_editor, page, "Undo"), "main")
    assert content_of_plan() == newer


def test_job_that_has_its_reason_only_as_text_is_resumed_in_smaller_transactions(
    as_editor, preview, monkeypatch
) -> None:
    apply_with(as_editor, preview, monkeypatch, refuse)
    Job.objects.update(
        detail="The cluster doesn't allow a transaction of this size. "
        "Resume to write the keys in several smaller transactions."
    )
    migration = import_module("console.migrations.0003_job_reasons")
    migration.add_reasons(apps, connection.schema_editor())
    monkeypatch.setattr(batches, "OPS_MAX", 128)
    page = as_editor.get(reverse("key_job", args=["one", Job.objects.get().pk]))
    assert "in-batches" in states(follow(as_editor, page, "Resume"))
