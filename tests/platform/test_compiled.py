"""Rules for the compiled modules and their users, checked in the sources."""

from __future__ import annotations

import grimp

from kvserver.platform.compiled import INDEPENDENT, PACKAGE, source_files

COMPILED = {
    ".".join(file.relative_to(PACKAGE.parent).with_suffix("").parts): file
    for file in source_files()
}


def test_compiled_modules_import_no_package_that_the_cache_key_leaves_out() -> None:
    graph = grimp.build_graph("kvserver", cache_dir=None)
    imported = set().union(*map(graph.find_upstream_modules, COMPILED))
    assert [name for name in imported if INDEPENDENT.intersection(name.split(".")[1:2])] == []
