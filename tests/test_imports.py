"""Test modules share code only through helper modules and fixtures."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

pytestmark = pytest.mark.integration

TESTS = Path(__file__).parent


def imported_tests(source: str) -> Iterator[str]:
    """The test modules and conftest files that `source` imports."""
    if not re.search(r"conftest|(?<!def )\btest_", source):  # parsing every file takes seconds
        return
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import | ast.ImportFrom):
            for alias in node.names:
                name = f"{getattr(node, 'module', '')}.{alias.name}".lstrip(".")
                if name.startswith("tests.") and (".test_" in name or ".conftest" in name):
                    yield name


def test_no_module_imports_a_test_module_or_conftest() -> None:
    found = {
        str(path.relative_to(TESTS)): names
        for path in TESTS.rglob("*.py")
        if (names := list(imported_tests(path.read_text())))
    }
    assert not found


def test_import_check_detects_every_form_of_import_statement() -> None:
    source = "import tests.a.test_b; from tests.a import conftest, rig; from tests.test_c import d"
    assert list(imported_tests(source)) == ["tests.a.test_b", "tests.a.conftest", "tests.test_c.d"]
