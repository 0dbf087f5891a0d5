"""The generated reference is complete. `make docs` checks the page of the Python API."""

from __future__ import annotations

import re

import pytest

from docs.generate import MARKER, PAGES, escaped
from kvserver.config.flags import REMOVED, option_names
from tests.support.programs.etcd_binaries import REPOSITORY


def in_sources(pattern: str, *globs: str) -> set[str]:
    paths = [path for glob in globs for path in REPOSITORY.glob(glob)]
    found = {name for path in paths for name in re.findall(pattern, path.read_text())}
    assert found, f"{pattern} matches nothing in {globs}"
    return found


def generated(page: str) -> str:
    return "\n".join(PAGES[page]())


def absent(names: set[str], page: str) -> set[str]:
    return names - set(re.findall(r"[\w-]+", generated(page)))


def test_each_generator_has_a_page_with_the_marker() -> None:
    pages = (REPOSITORY / "docs/reference").glob("*.md")
    assert {page.stem for page in pages if MARKER in page.read_text()} == PAGES.keys()


def test_help_text_is_not_read_as_markup() -> None:
    assert escaped("<dir>/* or\n `<a>_`") == r"\<dir>/\* or `<a>_`"


def test_server_page_has_every_flag() -> None:
    assert not absent({f"--{name}" for name in (*option_names(), *REMOVED)}, "server")


def test_help_text_that_starts_with_a_value_keeps_its_case() -> None:
    assert set(re.findall(r"`--consistency .*?`\*\*: (\w) ", generated("kvctl"))) == {"l"}


@pytest.mark.parametrize(
    ("page", "sources"),
    [
        ("kvctl", "kvserver/tools/kvctl/**/*.py"),
        ("kvutl", "kvserver/tools/kvutl/*.py"),
        ("custom-resources", "kvserver/operator/__main__.py"),
    ],
)
def test_page_of_a_command_has_every_visible_option(page: str, sources: str) -> None:
    options = in_sources(r'option\(\s*"(--[\w-]+)"(?!.*hidden=True)', sources)
    assert not absent(options, page)


@pytest.mark.parametrize("tool", ["kvctl", "kvutl"])
def test_page_of_a_tool_has_every_command(tool: str) -> None:
    commands = in_sources(r'command\(\s*"([\w-]+)"', f"kvserver/tools/{tool}/**/*.py")
    assert commands <= set(re.findall(r"^#+ .* (\S+)$", generated(tool), re.MULTILINE))


def test_settings_page_has_every_variable_that_the_console_reads() -> None:
    variables = in_sources(r'"(KEYDECK_[A-Z_]+)"', "console/**/*.py")
    assert absent(variables, "console-settings") <= {"KEYDECK_COMPILED"}  # the server's


def test_resources_page_has_every_described_field() -> None:
    fields = in_sources(r"(\w+):\s+\{?description:", "deploy/chart/crds/*.yaml")
    assert absent(fields, "custom-resources") <= {"openAPIV3Schema", "items"}


@pytest.mark.integration
def test_metrics_page_has_every_metric(db) -> None:
    pattern = r'\(\s*"((?:etcd|grpc|keydeck|process)_[a-z_]+)",'
    sources = "kvserver/http/metrics/*.py", "kvserver/operator/*.py", "console/web/probes.py"
    page = generated("metrics")  # some names in the sources are only the beginning of a metric's
    names = in_sources(pattern, *sources) | {"keydeck_console_jobs"}
    assert not [name for name in names if f"\n- **`{name}" not in page]
