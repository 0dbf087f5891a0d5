"""Rules for the compiled modules and their users, checked in the sources."""

from __future__ import annotations

import ast
import functools
from collections.abc import Iterator

import grimp
import pytest

from kvserver.platform.compiled import INDEPENDENT, PACKAGE, source_files

pytestmark = pytest.mark.integration

COMPILED = {
    ".".join(file.relative_to(PACKAGE.parent).with_suffix("").parts): file
    for file in source_files()
}


def test_compiled_modules_import_no_package_that_the_cache_key_leaves_out() -> None:
    graph = grimp.build_graph("kvserver", cache_dir=None)
    imported = set().union(*map(graph.find_upstream_modules, COMPILED))
    assert [name for name in imported if INDEPENDENT.intersection(name.split(".")[1:2])] == []


def test_no_compiled_module_awaits_in_a_finally_block() -> None:
    """mypyc then leaks the pending exception, and all that its traceback refers to."""
    assert [
        f"{file}:{node.lineno}"
        for file in COMPILED.values()
        for block in ast.walk(ast.parse(file.read_text()))
        for statement in getattr(block, "finalbody", ())
        for node in ast.walk(statement)
        if isinstance(node, ast.Await | ast.AsyncWith | ast.AsyncFor)
    ] == []


def test_uncompiled_modules_use_compiled_classes_only_in_ways_that_survive_compiling() -> None:
    files = {*PACKAGE.rglob("*.py"), *PACKAGE.with_name("console").rglob("*.py")}
    assert [
        f"{file}: {misuse}"
        for file in sorted(files - set(COMPILED.values()))
        for misuse in _misuses(file.read_text())
    ] == []


@pytest.mark.parametrize(
    "use", ["class Mine(Store): ...", "Store.revision", "Store.restore = None", "store.Store.index"]
)
def test_misuse_of_a_compiled_class_is_found(use: str) -> None:
    imports = (
        "from kvserver.storage.mvcc import store\nfrom kvserver.storage.mvcc.store import Store"
    )
    assert len(list(_misuses(f"{imports}\n{use}"))) == 1


def _misuses(source: str) -> Iterator[str]:
    """Yield the uses that work only with the sources. A compiled class can't be subclassed or
    changed, and has descriptors instead of the default values of its instances' attributes."""
    if not any(
        name in source or f"{name.rpartition('.')[0]} import" in source for name in COMPILED
    ):
        return
    nodes = list(ast.walk(ast.parse(source)))
    imported = {
        alias.asname or alias.name: f"{node.module}.{alias.name}"
        for node in nodes
        if isinstance(node, ast.ImportFrom)
        for alias in node.names
    }

    def compiled_class(node: ast.expr) -> ast.ClassDef | None:
        if isinstance(node, ast.Name):
            return _native_classes().get(imported.get(node.id, ""))
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name):
            return _native_classes().get(f"{imported.get(node.value.id)}.{node.attr}")
        return None

    for node in nodes:
        if isinstance(node, ast.ClassDef) and any(map(compiled_class, node.bases)):
            yield f"{node.name} inherits from a compiled class"
        elif isinstance(node, ast.Attribute) and (found := compiled_class(node.value)):
            if not isinstance(node.ctx, ast.Load):
                yield f"{ast.unparse(node)} is changed"
            elif node.attr not in _class_attributes(found):
                yield f"{ast.unparse(node)} is no method, ClassVar or Final"


@functools.cache
def _native_classes() -> dict[str, ast.ClassDef]:
    """Return the classes that mypyc turns into C types, by their full names."""
    ordinary = {"Enum", "IntEnum", "NamedTuple", "Protocol"}
    return {
        f"{module}.{node.name}": node
        for module, file in COMPILED.items()
        for node in ast.parse(file.read_text()).body
        if isinstance(node, ast.ClassDef)
        and not any(ast.unparse(base).rpartition(".")[2] in ordinary for base in node.bases)
    }


def _class_attributes(definition: ast.ClassDef) -> Iterator[str]:
    for node in definition.body:
        if isinstance(node, ast.FunctionDef):
            yield node.name
        elif isinstance(node, ast.AnnAssign) and ast.unparse(node.annotation).startswith(
            ("ClassVar", "Final")
        ):
            yield ast.unparse(node.target)
