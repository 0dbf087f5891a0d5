"""Adds to wheels what pyproject.toml can't describe: the console's templates and static files, the
guides, and compiled modules (kvserver/platform/compiled.py). Without a C compiler, or with
KEYDECK_COMPILED=0, a wheel contains only the sources.
"""

import os
import sys
from pathlib import Path
from shutil import copytree, ignore_patterns

from pybind11.setup_helpers import ParallelCompile
from setuptools import setup
from setuptools.command.build_ext import build_ext
from setuptools.command.build_py import build_py
from setuptools.errors import BaseError

sys.path.insert(0, str(Path(__file__).parent))


class BuildPackages(build_py):
    """These folders are next to the packages in a checkout, and inside them when installed."""

    def run(self) -> None:
        super().run()
        if not self.editable_mode:
            for folder in ("templates", "static"):
                copytree(folder, Path(self.build_lib, "console", folder), dirs_exist_ok=True)
            site_only = ignore_patterns("spec", "reference", "index.md", "*.py", "*.css", "__*")
            guides = Path(self.build_lib, "kvserver", "docs")
            copytree("docs", guides, ignore=site_only, dirs_exist_ok=True)


class BuildCompiledModules(build_ext):
    """All or nothing, because each module needs the library that they share."""

    def run(self) -> None:
        try:
            with ParallelCompile():
                super().run()
        except (BaseError, OSError) as error:
            print(f"The server isn't compiled, it will run from its sources: {error}")
            for output in self.get_outputs():
                Path(output).unlink(missing_ok=True)
            self.extensions = []


def extensions() -> list:
    if "bdist_wheel" not in sys.argv or os.environ.get("KEYDECK_COMPILED") == "0":
        return []
    from kvserver.tools.compile import extensions

    return extensions("build/c")


setup(
    ext_modules=extensions(),
    cmdclass={"build_ext": BuildCompiledModules, "build_py": BuildPackages},
)
