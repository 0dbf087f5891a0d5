"""The installed guides: `kvctl guide`, and the links to them in messages and pages."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

from console.web import help as console_help
from console.web import setup_errors
from kvserver import guides
from kvserver.app import command as server
from kvserver.app.recovery import remedy
from kvserver.tools.kvctl import advice
from kvserver.tools.kvutl import check
from kvserver.tools.kvutl import main as kvutl
from tests.tools.cli.calling import call

TABLES = (server.GUIDES, kvutl.GUIDES, console_help.GUIDES, setup_errors.GUIDES)
LINKS = {link for table in TABLES for link in table.values()}
LINKS |= {entry.guide for entry in advice.ADVICE if entry.guide}
LINKS |= {check.SELF_REPAIR.guide, guides.for_finding("quorum-lost")}
LINKS |= {value.guide for value in vars(remedy).values() if isinstance(value, remedy.Remedy)}


@pytest.mark.parametrize("link", sorted(LINKS))
def test_command_for_a_link_prints_its_section(link: str) -> None:
    result = call(*guides.command(link).split()[1:])
    assert (result.code, result.err) == (0, "")
    if anchor := link.partition("#")[2]:
        assert guides.anchor_of(result.out.partition("\n")[0].lstrip("# ")) == anchor


def test_section_has_its_subsections_and_examples_but_no_comments(tmp_path: Path) -> None:
    first = "## It's `a`\n\n```sh\n# a remark\n```\n\n### Detail\n"
    page = tmp_path / "page"
    page.write_text(f"# Title\n\n<!-- test: two\nlines -->\n\n{first}## Second\n")
    found = {section.anchor: section.text for section in guides.sections(page)}
    assert list(found) == ["title", "its-a", "detail", "second"]
    assert found["its-a"] == first
    assert found["title"] == f"# Title\n\n{first}## Second\n"


def test_guide_with_pictures_is_printed_without_them() -> None:
    assert "![" in guides.topics()["console"].read_text()
    printed = call("guide", "console").out
    assert "## Try it with your own cluster" in printed
    assert "![" not in printed and "\n\n\n" not in printed


@pytest.mark.parametrize("name", ["alerts.yaml", "dashboard.json"])
def test_file_for_monitoring_is_printed_unchanged(name: str) -> None:
    assert (
        call("guide", name).out == (guides.PACKAGE.parent / "deploy/chart/files" / name).read_text()
    )


def test_guide_without_a_topic_lists_the_topics() -> None:
    assert re.search(r"^differences +Differences from etcd$", call("guide").out, re.MULTILINE)


@pytest.mark.parametrize(
    ("words", "error"),
    [
        (["../nonesuch"], 'no topic or section matches "../nonesuch"; choose one of: tutorial, '),
        (["?"], 'no topic or section matches "?"; choose one of: tutorial, '),
        (["guarantees", "x"], 'unknown section "x"; choose one of: guarantees-and-their-limits, '),
    ],
)
def test_unknown_guide_lists_the_choices(words: list[str], error: str) -> None:
    result = call("guide", *words)
    assert (result.code, result.out) == (128, "")
    assert result.err.startswith(f"Error: {error}")


@pytest.mark.parametrize(
    ("words", "heading"),
    [
        ("errors permission denied", "### `etcdserver: permission denied`"),
        ("errors Bootstrapped already", "### `member … has already been bootstrapped`"),
        ("recovery root password", "## Root's password is lost"),
        ("maintenance defragment", "## Defragment"),  # other headings have this word too
        ("alerts EtcdSlowDisk", "## Prometheus alerts"),  # only in the section's text
        ("quorum lost", "### quorum-lost"),
        ("cluster ID mismatch", "### `cluster ID mismatch`"),
        ("mismatch ID cluster", "### `cluster ID mismatch`"),
        ("backup damaged files", "### Damaged files"),  # not in the topic "backup"
        ("EtcdSlowDisk", "## Prometheus alerts"),
        ("ltnp assign", "### `listen …`"),  # far apart in the section's text
    ],
)
def test_section_is_found_by_its_words(words: str, heading: str) -> None:
    for result in call("guide", *words.split()), call("guide", words):
        assert (result.code, result.out.partition("\n")[0]) == (0, heading)


@pytest.mark.parametrize(
    ("words", "heading"),
    [
        ("timeline", "Timelines"),
        ("disk full", "disk-almost-full"),
        ("refused", "`--force-new-cluster is refused`"),  # its anchor looks like an option
        ("kvserver yourself", "If you run kvserver yourself"),
    ],
)
def test_matches_are_listed_as_commands_that_print_them(words: str, heading: str) -> None:
    listed = re.findall(r"(?m)^  kvctl (guide .*?)  +# (.*)$", call("guide", *words.split()).err)
    assert heading in [title for _, title in listed]
    for command, title in listed:
        assert call(*command.split()).out.partition("\n")[0].lstrip("# ") == title


def test_words_of_several_headings_list_only_those_sections() -> None:
    result = call("guide", "errors", "learner")
    assert (result.code, result.out) == (128, "")
    assert result.err.startswith('Error: several sections match "learner":\n')
    assert "rpc-not-supported-for-learner" in result.err and "no-leader" not in result.err


@pytest.mark.integration
def test_fatal_error_of_the_server_names_a_guide(tmp_path: Path) -> None:
    (tmp_path / "member").mkdir()
    (tmp_path / "member" / "keydeck.format").write_text("999")
    command = [sys.executable, "-m", "kvserver", f"--data-dir={tmp_path}"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    last = json.loads(done.stderr.splitlines()[-1])
    assert last["guide"] == "kvctl guide recovery a-member-doesnt-start"
    # errors.md says which fields have the reason.
    assert last["level"] == "fatal" and last["error"].isidentifier()
    assert re.match("the member stops: .*this Keydeck only reads format", last["msg"])
    explanation = call("guide", "errors", "a-member-exits").out
    assert "`msg` has the reason, after `the member stops:`" in explanation


def test_guides_and_alerts_link_only_to_installed_sections() -> None:
    installed = {path.resolve() for path in guides.topics().values()}
    for page in (guides.DIRECTORY / "alerts.md", *guides.DIRECTORY.glob("guides/*.md")):
        for target in re.findall(r"\]\(([^:)]+\.md)#", page.read_text()):
            assert (page.parent / target).resolve() in installed, f"{page.name} links to {target}"
