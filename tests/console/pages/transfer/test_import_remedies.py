"""Each remedy that an import's error suggests works in the console."""

from __future__ import annotations

import pytest
from django.core.files.uploadedfile import SimpleUploadedFile

from tests.console.support.pages import text_of
from tests.console.support.previews import apply, ask, press, values
from tests.support.import_remedies import REMEDIES, Attempt

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("name", REMEDIES)
def test_remedy_works(as_editor, store, prefix: bytes, name: str) -> None:
    remedy = REMEDIES[name]
    folder = prefix.decode()

    def preview(attempt: Attempt):
        if attempt.deleted_first:
            store.delete(prefix + attempt.deleted_first.encode())
        fields = {"prefix": attempt.prefix, "stripped": attempt.stripped}
        fields["deletes"] = "on" if attempt.deletes else ""
        fields = {name: text.replace("@/", folder) for name, text in fields.items()}
        file = SimpleUploadedFile(attempt.name, attempt.data(folder))
        return ask(as_editor, "import_keys", file=file, **fields)

    for key, value in remedy.before.items():
        store.put(prefix + key.encode(), value.encode())
    problem = "#form-error, .field .error, [data-state=unusual]"
    assert remedy.advice in text_of(preview(remedy.mistake), problem)
    page = preview(remedy.corrected)
    apply(as_editor, press(as_editor, page, "Accept") if remedy.corrected.confirms else page)
    assert {key.decode(): value.decode() for key, value in values(prefix).items()} == remedy.after
