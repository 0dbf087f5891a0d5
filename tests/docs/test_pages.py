"""The examples of the README, the tutorial and the guides work as they are written."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.docs.examples import read_examples
from tests.docs.runner import run_page
from tests.docs.screenshots import take_screenshots
from tests.support.members.servers import PROGRAMS
from tests.support.programs.etcd_binaries import REPOSITORY, etcd_release
from tests.support.programs.restricted import check_requirements
from tests.support.programs.tools import system_program

ON_MACHINES = ("kubernetes", "install", "production", "restore", "upgrade", "console-setup")
"""`tests/kubernetes_node/test_guide.py` and the tests in `tests/machine` run these guides,
except for the restore with `kvserver`."""
GUIDES = sorted(
    path for path in REPOSITORY.glob("docs/guides/*.md") if path.stem not in ON_MACHINES
)
TUTORIAL = REPOSITORY / "docs/tutorial.md"
PAGES = [REPOSITORY / "README.md", TUTORIAL, REPOSITORY / "docs/concepts.md", *GUIDES]


@pytest.mark.system("guides")
@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_examples_work_as_written(page: Path) -> None:
    check_requirements()
    system_program("curl")
    system_program("openssl")
    programs = [PROGRAMS]
    if any(example.code.startswith("etcd") for example in read_examples(page.read_text())):
        programs.append(etcd_release().etcd.parent)
    run_page(page, *programs)


@pytest.mark.system("guides")
def test_restore_with_kvserver_works_from_each_source(tmp_path: Path) -> None:
    check_requirements()
    system_program("curl")
    text = (REPOSITORY / "docs/guides/restore.md").read_text()
    before, heading, rest = text.partition("\n## If you run kvserver yourself\n")
    assert heading
    page = tmp_path / "restore.md"
    same_line_numbers = "\n" * before.count("\n")
    page.write_text(same_line_numbers + heading + rest.partition("\n## ")[0] + "\n")
    run_page(page, PROGRAMS)


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_example_that_is_not_run_names_an_existing_test(page: Path) -> None:
    for example in read_examples(page.read_text()):
        if name := example.options.get("covered by"):
            assert "def test_" in (REPOSITORY / name).read_text(), name


@pytest.mark.system("guides")
def test_steps_in_the_console_lead_to_the_screenshots_that_pages_show(tmp_path: Path) -> None:
    check_requirements()
    system_program("chromium-headless-shell")
    take_screenshots(tmp_path)
    shown = re.findall(r"img/([\w-]+\.png)\)", "".join(page.read_text() for page in PAGES))
    assert {path.name for path in tmp_path.iterdir()} == set(shown)
