"""Previews leave disk space free, because a member may use the same disk."""

from __future__ import annotations

import pytest
from django.urls import reverse

from console.jobs.transfer import plan
from console.models import Job, Snapshot
from tests.console.support.previews import apply, ask, follow, problem, upload, values
from tests.console.support.small_disk import MIB, SmallDisk

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("way", ["history", "snapshot", "copy", "move", "import"])
def test_repeated_previews_leave_64_mib_free(
    as_admin, store, put, prefix, tmp_path, monkeypatch, way
) -> None:
    revision = put("a/1 a/2", b"v" * 500_000)
    as_admin.post(reverse("save_snapshot", args=["one"]))
    put("a/1 a/2", b"w" * 500_000)
    snapshot = f"snapshot:{Snapshot.objects.get().name}"
    folders = {"prefix": prefix + b"a/", "target": prefix + b"b/"}
    preview = {
        "history": lambda: ask(as_admin, "restore_keys", prefix=prefix, revision=revision),
        "snapshot": lambda: ask(as_admin, "restore_keys", prefix=prefix, source=snapshot),
        "copy": lambda: ask(as_admin, "copy_keys", **folders),
        "move": lambda: ask(as_admin, "move_keys", **folders),
        "import": lambda: upload(as_admin, b'{"/imported": "%b"}' % (b"v" * 1_000_000)),
    }[way]
    disk = SmallDisk(monkeypatch, tmp_path, 72 * MIB)
    pages = [preview() for _ in range(10)]
    assert disk.free_bytes() >= 64 * MIB
    assert pages[0].status_code == 200
    assert "too little free space" in problem(pages[-1])
    assert len(list(plan.directory().iterdir())) == sum(page.status_code == 200 for page in pages)


def test_comparison_job_without_space_stops_and_deletes_its_copy_of_the_source(
    as_editor, put, prefix, tmp_path, monkeypatch
) -> None:
    monkeypatch.setattr("console.pages.transfer.views_preview.REQUEST_KEYS_MAX", 0)
    for number in range(10):
        put(f"a/{number}", b"v" * MIB)
    SmallDisk(monkeypatch, tmp_path, 80 * MIB)
    ask(as_editor, "copy_keys", prefix=prefix + b"a/", target=prefix + b"b/")
    assert "too little free space" in Job.objects.get(state="stopped").detail
    assert not list(plan.directory().glob("*.source"))


def test_small_deletion_is_applied_and_undone_with_less_than_64_mib_free(
    as_editor, put, prefix, tmp_path, monkeypatch
) -> None:
    put("a b", b"v")
    SmallDisk(monkeypatch, tmp_path, 5 * MIB)
    result = apply(as_editor, ask(as_editor, "delete_keys", prefix=prefix))
    assert values(prefix) == {}
    apply(as_editor, follow(as_editor, result, "Undo"))
    assert values(prefix) == {b"a": b"v", b"b": b"v"}


@pytest.mark.parametrize(
    ("name", "value"), [("a/", b"v" * 3000), ("a/" + "n" * 500, b"v")], ids=["values", "keys"]
)
def test_changing_the_selection_does_not_copy_keys_or_values_to_the_journal(
    as_editor, put, prefix, name: str, value: bytes
) -> None:
    put(" ".join(f"{name}{number}" for number in range(100)), value)
    ask(as_editor, "move_keys", prefix=prefix + b"a/", target=prefix + b"b/")
    [path] = plan.directory().iterdir()
    with plan.open_plan(path.stem) as opened:
        opened._database.execute("PRAGMA journal_mode = PERSIST")  # keeps the journal's file
        opened.select(plan.Filter(), "none")
    assert path.with_suffix(".plan-journal").stat().st_size < path.stat().st_size / 5
