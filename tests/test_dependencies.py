"""`pip install` ignores constraints.txt, so pyproject.toml must exclude releases that may break."""

from __future__ import annotations

import tomllib
from importlib.metadata import version
from itertools import chain
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.version import Version

PROJECT = tomllib.loads((Path(__file__).parents[1] / "pyproject.toml").read_text())["project"]
INTERNALS_USED = ("lmdb", "hpack", "PyYAML", "click", "daphne")


@pytest.mark.parametrize("name", INTERNALS_USED)
def test_package_whose_internals_are_used_is_limited_to_the_tested_minor_version(name: str) -> None:
    declared = {found.name: found for found in map(Requirement, PROJECT["dependencies"])}
    tested = Version(version(name))
    assert f"<{tested.major}.{tested.minor + 1}" in map(str, declared[name].specifier)


def test_no_requirement_names_keydeck() -> None:
    """Keydeck isn't published, so a package index might offer something else under its name."""
    required = chain(PROJECT["dependencies"], *PROJECT["optional-dependencies"].values())
    assert not [text for text in required if text.lower().startswith("keydeck")]
