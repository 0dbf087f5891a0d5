"""Each remedy that an import's error suggests works in the console."""

from __future__ import annotations

import pytest
from django.core.files.uploadedfile import SimpleUploadedFile

from tests.console.support.previews import apply, ask, problem, values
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
    assert remedy.advice in problem(preview(remedy.mistake))
    apply(as_editor, preview(remedy.corrected))
    assert {key.decode(): value.decode() for key, value in values(prefix).items()} == remedy.after
