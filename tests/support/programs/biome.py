"""Runs Biome, the formatter of CSS and JavaScript, and installs it on first use: `make format`."""

import os
import sys

from tests.support.programs.tools import from_conda

VERSION = "2.4.10"

if __name__ == "__main__":
    biome = from_conda(f"biome-{VERSION}", f"biome={VERSION}") / "biome"
    os.execv(biome, [biome, *sys.argv[1:]])
