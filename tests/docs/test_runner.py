"""The runner fails for every kind of wrong example."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.docs.examples import PageError, read_examples
from tests.docs.runner import run_page
from tests.support.members.servers import PROGRAMS
from tests.support.programs.restricted import check_requirements

WRONG = {
    "early command fails": ("```sh\nfalse\ntrue\n```", "Exit status 1"),
    "command in a pipe fails": ("```sh\nfalse | cat\n```", "Exit status 1"),
    "command in a function fails": ("```sh\nf() { false; true; }\nf\n```", "Exit status 1"),
    "output differs": ("```console\n$ echo a\na\n$ echo b\nc\n```", "shows:\nc"),
    "error is missing": ("```console\n$ echo Error: no\nError: no\n```", "Exit status 0"),
    "hidden command fails": ("<!-- test: run false -->", "Exit status 1"),
    "python raises": ("```python\na = 0\n```\n```python\n1 / a\n```", "ZeroDivisionError"),
    "python output differs": ("```python\nprint(1)\n```\n```text\n2\n```", "shows:\n2"),
    "doctest differs": ("```python\na = 1\n```\n```pycon\n>>> a\n2\n```", "Got:\n    1"),
    "test fails": ("```python\ndef test_a():\n    assert 0\n```", "1 failed"),
    "indented block fails": ("1. Run:\n\n   ```sh\n   false\n   ```", "Exit status 1"),
    "server ends": ("<!-- test: run start a true; wait -->", "all_are_running"),
}


@pytest.mark.system("guides")
@pytest.mark.parametrize(("text", "message"), WRONG.values(), ids=WRONG)
def test_wrong_example_fails(text: str, message: str, tmp_path: Path) -> None:
    check_requirements()
    page = tmp_path / "page"
    page.write_text(text)
    with pytest.raises(PageError, match=message):
        run_page(page, PROGRAMS)


@pytest.mark.parametrize(
    "text",
    ["```\nls\n```", "```bash\nls\n```", "```text\nls\n```", "```console\nls\n```"],
)
def test_block_that_would_not_be_run_is_refused(text: str) -> None:
    with pytest.raises(PageError, match="would not be tested"):
        read_examples(text)


def test_unknown_marker_is_refused() -> None:
    with pytest.raises(PageError, match="unknown marker 'skip'"):
        read_examples("<!-- test: skip -->\n```sh\nls\n```")
