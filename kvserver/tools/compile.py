"""Speeds up the server by compiling the modules listed in `platform/compiled.py` with mypyc.

Run it as `python -m kvserver.tools.compile`; `manage.py serve` does so in the background. It needs
mypy, a C compiler and about two minutes of processor time. A member uses the compiled modules after
its next start.

- `--quick` turns off the C compiler's optimizations, which halves the time. It is meant for tests.
- `--annotate FILE` only writes an HTML report, which shows the lines that stay slow when compiled.
"""

from __future__ import annotations

import argparse
import os
import shutil
import sysconfig
import tempfile
from pathlib import Path
from typing import Any

from pybind11.setup_helpers import ParallelCompile
from setuptools import Distribution

from kvserver.platform.compiled import PACKAGE, QUICK, SHARED_LIBRARY, cache_directory, source_files

CACHED_BUILDS_MAX = 4
"""How many directories of earlier mypyc builds stay in the cache."""
MYPY_OPTIONS = ("--config-file=", "--ignore-missing-imports", "--follow-imports=silent")


def extensions(target: str, *, optimizes: bool = True, annotated: str = "") -> list[Any]:
    """Return the C extensions to build. Their C sources are written to the directory `target`, and
    mypyc's HTML report to the file `annotated`."""
    from mypyc.build import mypycify

    files = [str(file.relative_to(PACKAGE.parent)) for file in source_files()]
    modules = mypycify(
        [*MYPY_OPTIONS, *(("-a", annotated) if annotated else ()), *files],
        opt_level="2" if optimizes else "0",
        debug_level="0",
        multi_file=True,
        group_name=SHARED_LIBRARY.removesuffix("__mypyc"),
        target_dir=target,
    )
    # Hide the symbols, so that calls within the library need no symbol lookup.
    for module in modules:
        module.extra_compile_args.append("-fvisibility=hidden")
    return modules


def can_compile() -> bool:
    """Whether this machine has a C compiler and Python's headers."""
    compiler = (os.environ.get("CC") or sysconfig.get_config_var("CC")).split()[0]
    return bool(shutil.which(compiler)) and Path(sysconfig.get_path("include"), "Python.h").exists()


def main() -> None:
    """Compile the modules, unless the cache already has a build of the same sources."""
    parser = argparse.ArgumentParser(prog="python -m kvserver.tools.compile")
    parser.add_argument("--quick", action="store_true", help="compile faster, without optimization")
    parser.add_argument("--annotate", metavar="FILE", help="show which lines are slow, as HTML")
    options = parser.parse_args()
    if options.annotate:
        annotated = os.path.abspath(options.annotate)
        os.chdir(PACKAGE.parent)
        with tempfile.TemporaryDirectory() as work:
            extensions(work, annotated=annotated)
        return
    if not can_compile():
        raise SystemExit("Can't compile Keydeck: install gcc and Python's headers (python3-dev).")
    is_quick = options.quick
    directory = cache_directory()
    if directory.exists():
        return
    if is_quick:
        directory = directory.with_name(f"{directory.name}{QUICK}")
        if directory.exists():
            return
    directory.parent.mkdir(parents=True, exist_ok=True)
    for old in sorted(directory.parent.iterdir(), key=os.path.getmtime)[:-CACHED_BUILDS_MAX]:
        shutil.rmtree(old, ignore_errors=True)
    os.chdir(PACKAGE.parent)
    with tempfile.TemporaryDirectory(dir=directory.parent) as work:
        built = Path(work, "lib")
        modules = extensions(f"{work}/c", optimizes=not is_quick)
        distribution = Distribution({"ext_modules": modules})
        command = distribution.get_command_obj("build_ext")
        command.build_lib = str(built)
        command.build_temp = f"{work}/o"
        command.ensure_finalized()
        # Compile files in parallel, not extensions, because one extension has nearly all files.
        with ParallelCompile():
            command.run()
        if not directory.exists():
            built.rename(directory)


if __name__ == "__main__":
    main()
