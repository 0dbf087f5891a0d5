"""A folder's name, as a page shows it, can be typed as the target of a move, copy or import."""

from __future__ import annotations

import pytest
from django.core.files.uploadedfile import SimpleUploadedFile
from django.urls import reverse

from console.domain.byte_text import show
from console.domain.records import Key
from kvserver.admin.secrets.secret_masks import MASK
from tests.console.support.pages import errors, text_of
from tests.console.support.previews import apply, ask, follow, listed, problem, values

pytestmark = pytest.mark.integration

NAMES = [
    b"p2",
    b"p (old)",
    b"v1-",
    b"Acme Inc.",
    b"v1.",
    "größe".encode(),
    b"back\\slash",
    b"\xff",
    b"space ",
]


def preview(browser, way: str, source: bytes, target: str):
    """Preview writing the key `a` of the folder `source` under `target`."""
    if way == "mapping":
        file = SimpleUploadedFile("keys.json", b'{"a": "v"}')
        return ask(browser, "import_keys", file=file, prefix=target)
    if way == "export":
        data = browser.get(reverse("export_keys", args=["one"]), {"prefix": show(source)})
        file = SimpleUploadedFile("keys.ndjson", data.getvalue())
        return ask(browser, "import_keys", file=file, stripped=source, prefix=target)
    return ask(browser, f"{way}_keys", prefix=source, target=target)


@pytest.mark.parametrize("way", ["move", "copy", "mapping", "export"])
@pytest.mark.parametrize("typed", ["{}", "{}/", " {}/ "])
def test_keys_go_into_the_folder_whose_name_is_typed(as_editor, store, put, prefix, way, typed):
    for name in NAMES:
        put("p/a")
        folder = prefix + name
        apply(as_editor, preview(as_editor, way, prefix + b"p/", typed.format(show(folder))))
        assert values(folder) == {b"/a": b"v"}, name


@pytest.mark.parametrize("way", ["move", "copy", "export"])
@pytest.mark.parametrize(
    ("source", "target", "key"),
    [(b"x.", b"y.", b"y.a"), (b"x/", b"y:", b"y:a"), (b"Acme Inc./", b"y", b"y/a")],
)
def test_other_separators_are_kept(as_editor, store, prefix, way, source, target, key) -> None:
    store.put(prefix + source + b"a", b"v")
    typed = prefix + source.removesuffix(b"/") if b" " in source else prefix + source
    apply(as_editor, preview(as_editor, way, typed, show(prefix + target)))
    assert values(prefix)[key] == b"v"


def test_target_of_only_spaces_is_refused(as_editor, prefix) -> None:
    assert errors(ask(as_editor, "move_keys", prefix=prefix, target=" ")) == {"target"}


@pytest.mark.parametrize("target", [b"backup", b"backup/"])
def test_copy_of_all_keys_has_no_empty_folder_name(as_editor, prefix, monkeypatch, target) -> None:
    keys = [Key(name, b"v", 1, 1, 1, 0) for name in (b"/app/a", b"plain")]
    monkeypatch.setattr("console.pages.transfer.views_sources.walk", lambda *_, **__: keys)
    page = ask(as_editor, "copy_keys", target=prefix + target)
    assert listed(page, prefix) == ["backup/app/a", "backup/plain"]


def test_only_a_file_whose_keys_have_the_prefix_is_refused_as_doubled(as_editor, prefix) -> None:
    def import_mapping(name: bytes):
        file = SimpleUploadedFile("keys.json", b'{"%b": {"port": 1}}' % name)
        return ask(as_editor, "import_keys", file=file, prefix=b"/app/")

    assert listed(import_mapping(b"app"), b"") == ["/app/app/port"]
    assert "already a full name" in problem(import_mapping(b"/app"))


@pytest.mark.parametrize("way", ["move", "copy"])
def test_secret_stays_masked_under_a_harmless_name(as_editor, put, prefix, way: str) -> None:
    put("db/password", b"hunter2hunter2")
    put("other", b"old")
    page = ask(as_editor, f"{way}_keys", prefix=prefix + b"db/password", target=prefix + b"other")
    assert MASK.decode() in text_of(page, ".differences") and "hunter2" not in page.text
    if way == "copy":
        put("other", b"changed")
        again = follow(as_editor, apply(as_editor, page), "Preview again")
        assert MASK.decode() in text_of(again, ".differences") and "hunter2" not in again.text
