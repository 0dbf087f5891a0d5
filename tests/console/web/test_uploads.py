"""Files that are uploaded in pieces."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from django.core.files.uploadedfile import SimpleUploadedFile
from django.urls import reverse

from console.jobs import partial_uploads, runner
from tests.console.support.pages import errors

pytestmark = pytest.mark.integration

FILE = b'{"/uploaded/in/pieces": "text"}'
UPLOAD = {"token": "a" * 32, "name": "keys.json", "size": len(FILE)}


@pytest.fixture(autouse=True)
def directory(settings, encryption_key, tmp_path: Path, monkeypatch) -> Path:
    monkeypatch.setattr(runner, "launch", lambda job: runner.execute(job.pk))
    settings.CONSOLE_DIR = tmp_path
    return tmp_path / "uploads"


def send(browser, start: int = 0, end: int | None = None, **changes: object) -> int:
    piece = {"offset": start, "piece": SimpleUploadedFile("blob", FILE[start:end])}
    url = reverse("import_keys_piece", args=["one"])
    return browser.post(url, UPLOAD | piece | changes).status_code


def submit(browser):
    return browser.post(reverse("import_keys", args=["one"]), UPLOAD, follow=True)


def test_pieces_are_joined_even_if_one_is_repeated(as_editor, directory: Path) -> None:
    for start, end in ((0, 10), (10, 20), (10, 20), (20, None)):
        assert send(as_editor, start, end) == 204
    assert "/uploaded/in/pieces" in submit(as_editor).text
    assert not list(directory.glob("*/*"))


def test_file_with_a_missing_piece_is_not_used(as_editor) -> None:
    send(as_editor, 0, 10)
    assert send(as_editor, 20) == 409
    assert errors(submit(as_editor)) == {"file"}


def test_upload_of_another_account_cannot_be_used(as_editor, as_admin) -> None:
    assert send(as_admin) == 204
    assert errors(submit(as_editor)) == {"file"}


def test_token_cannot_name_another_file(as_editor) -> None:
    assert send(as_editor, token="../../" + "a" * 32) == 400


def test_too_large_file_is_refused_whatever_size_it_declares(as_editor, monkeypatch) -> None:
    monkeypatch.setattr("console.pages.transfer.views_sources.FILE_BYTES_MAX", 15)
    assert send(as_editor, 0, 10) == 413
    assert send(as_editor, 0, 10, size=10) == 204
    assert send(as_editor, 10, 20, size=10) == 413


def test_upload_does_not_fill_the_disk(as_editor, monkeypatch) -> None:
    monkeypatch.setattr("console.domain.disk_space.RESERVE_BYTES", 2**60)
    assert send(as_editor) == 507


def test_unfinished_uploads_are_limited_and_expire(as_editor, directory: Path) -> None:
    for digit in "12345":
        send(as_editor, token=digit * 32)
    abandoned, *others = directory.glob("*/*")
    assert len(others) == 2
    os.utime(abandoned, (0, 0))
    partial_uploads.remove_abandoned()
    assert set(directory.glob("*/*")) == set(others)
