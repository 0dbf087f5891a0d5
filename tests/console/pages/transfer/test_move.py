"""Moving and renaming folders."""

from __future__ import annotations

import pytest
from django.urls import reverse

from console.cluster_api import Reader
from console.domain.byte_text import show
from console.domain.transfer import move
from console.jobs import runner
from console.models import AuditRow, Job
from kvserver.client.key_ranges import prefix_range
from tests.console.support.pages import counts, errors, hidden, states

pytestmark = pytest.mark.also_on_etcd


class Folder:
    """The keys under a test's prefix, and the page that moves them."""

    def __init__(self, browser, store, cluster, prefix: bytes) -> None:
        self.browser, self.store, self.cluster, self.prefix = browser, store, cluster, prefix

    def put(self, pairs: dict[bytes, bytes]) -> None:
        self.store.put_all({self.prefix + name: value for name, value in pairs.items()})

    def read(self) -> dict[bytes, bytes | None]:
        part = Reader(self.cluster).part(prefix_range(self.prefix), 1000, has_values=True)
        return {key.key.removeprefix(self.prefix): key.value for key in part.keys}

    def preview(self, source: str, target: str, **more: str):
        names = {"prefix": show(self.prefix) + source, "to": show(self.prefix) + target}
        return self.browser.get(reverse("move_keys", args=["one"]), names | more)

    def confirm(self, preview):
        fields = hidden(preview.text) | {"step": "start"}
        return self.browser.post(reverse("move_keys", args=["one"]), fields, follow=True)


@pytest.fixture
def folder(as_editor, store, cluster, prefix, monkeypatch) -> Folder:
    monkeypatch.setattr(runner, "launch", lambda job: runner.execute(job.pk))
    monkeypatch.setattr(move, "KEYS_PER_CALL", 2)
    return Folder(as_editor, store, cluster, prefix)


def test_small_folder_moves_in_one_audited_transaction_with_leases(folder, store, prefix) -> None:
    lease = store.grant_lease(600)
    store.put(prefix + b"a/leased", b"1", lease)
    folder.put({b"a/": b"", b"a/\xff/x": b"\x00", b"ab": b"stays"})
    before = store.revision()
    preview = folder.preview("a/", "b")
    assert (counts(preview)["moved"], store.revision()) == (3, before)
    folder.confirm(preview)
    assert folder.read() == {b"ab": b"stays", b"b/": b"", b"b/leased": b"1", b"b/\xff/x": b"\x00"}
    assert store.get(prefix + b"b/leased").lease == lease
    row = AuditRow.objects.get(action="move keys")
    assert (row.outcome, row.revision_after) == ("done", before + 1)


@pytest.mark.parametrize("written", [b"a/x", b"a/added", b"b/x"])
def test_write_after_the_preview_prevents_the_move(folder, written) -> None:
    folder.put({b"a/x": b"1"})
    preview = folder.preview("a/", "b/", existing="overwrite")
    folder.put({written: b"theirs"})
    assert "conflict" in states(folder.confirm(preview))
    assert folder.read() == {b"a/x": b"1", written: b"theirs"}


@pytest.mark.parametrize("existing", ["", "overwrite"])
def test_existing_targets_are_skipped_or_overwritten(folder, existing) -> None:
    others = {b"b/%d" % n: b"old" for n in (0, 1, 2, 3, 4, 7)}
    folder.put({b"a/1": b"new", b"a/5": b"new", b"a/7": b"new"} | others)
    preview = folder.preview("a/", "b/", existing=existing)
    assert counts(preview)["existing"] == 2
    folder.confirm(preview)
    both = {b"b/1": b"new", b"b/7": b"new"} if existing else {b"a/1": b"new", b"a/7": b"new"}
    assert folder.read() == others | {b"b/5": b"new"} | both


def test_folder_moves_into_itself_and_back(folder) -> None:
    keys = {b"a/%03d" % n: b"%d" % n for n in range(100)}
    folder.put(keys)
    assert counts(folder.confirm(folder.preview("a/", "a/old/")))["written"] == 100
    assert folder.read() == {b"a/old/" + name[2:]: value for name, value in keys.items()}
    folder.confirm(folder.preview("a/old/", "a/"))
    assert folder.read() == keys
    assert Job.objects.filter(kind=Job.Kind.MOVE, state=Job.State.DONE).count() == 2


@pytest.mark.parametrize("target", ["a/old/", "a/", "a", "\\"])
def test_impossible_move_is_refused(folder, target) -> None:
    folder.put({b"a/x": b"1", b"a/old/x": b"2"})
    assert errors(folder.preview("a/", target, existing="overwrite")) == {"to"}


def test_job_skips_a_changed_key_without_losing_or_doubling_one(folder) -> None:
    large = b"v" * 1_000_000  # one key per batch
    folder.put({b"a/1": large})
    folder.put({b"a/2": large})
    preview = folder.preview("a/", "b/")
    assert "in-batches" in states(preview)
    folder.put({b"a/1": b"theirs"})
    assert "has-conflicts" in states(folder.confirm(preview))
    assert folder.read() == {b"a/1": b"theirs", b"b/2": large}
