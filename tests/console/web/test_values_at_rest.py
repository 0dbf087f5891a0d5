"""Values of the cluster do not stay in the console's database."""

from __future__ import annotations

import json

import pytest
from django.core import serializers
from django.urls import reverse

from console.domain.byte_text import show
from console.jobs import runner as job_runner
from console.models import AuditRow, Cluster, Job
from console.pages.transfer import views_preview
from console.web.key_urls import key_url
from tests.console.support.previews import apply, upload
from tests.console.support.store import Store

pytestmark = pytest.mark.integration

SECRET = "hunter2 & 'co'"


def database() -> str:
    return serializers.serialize("json", [*AuditRow.objects.all(), *Job.objects.all()])


def test_written_values_are_not_in_the_audit_log(as_editor, store: Store, prefix: bytes) -> None:
    cluster = Cluster.objects.get()
    text = show(prefix)
    new = as_editor.post(reverse("new_key", args=["one"]), {"key": text, "value": SECRET})
    assert new.status_code == 302
    base = store.get(prefix).mod_revision
    fields = {"value": f"{SECRET} again", "base": base, "step": "put"}
    as_editor.post(key_url(cluster, prefix, "edit_key"), fields)
    mod = store.get(prefix).mod_revision
    undo = key_url(cluster, prefix, "undo_put", mod=mod, to=base)
    as_editor.post(undo)
    assert store.get(prefix).value == SECRET.encode()
    assert [row.action for row in AuditRow.objects.all()] == ["undo", "edit key", "put key"]
    commands = "\n".join(row.command for row in AuditRow.objects.all())
    assert f"... {len(SECRET)} bytes ..." in commands
    assert "hunter2" not in database()


def test_import_preview_job_stores_no_values_in_the_console_database(
    as_editor, store: Store, prefix: bytes, settings, tmp_path, monkeypatch
) -> None:
    settings.CONSOLE_DIR = tmp_path
    monkeypatch.setattr(job_runner, "launch", lambda job: job_runner.execute(job.pk))
    monkeypatch.setattr(views_preview, "REQUEST_KEYS_MAX", 0)
    line = json.dumps({"key": show(prefix), "value": SECRET})
    preview = upload(as_editor, line.encode() + b"\n")
    assert "hunter2" in preview.text
    apply(as_editor, preview)
    assert [job.state for job in Job.objects.all()] == ["done", "done"]
    assert "hunter2" not in database()
    assert "aHVudGVyM" not in database(), "in base64"
