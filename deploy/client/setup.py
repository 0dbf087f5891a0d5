"""Takes the sources, the version and the server's requirements from the repository's root."""

import re
import runpy
import tempfile
import tomllib
from pathlib import Path

from setuptools import find_packages, setup

ROOT = Path("../..")
SERVER_REQUIREMENTS = {
    *("uvloop", "lmdb", "hpack", "sortedcontainers", "httptools", "websockets", "google-crc32c"),
    *("bcrypt", "PyJWT", "cryptography", "PyYAML", "dnspython", "psutil"),
}
LEFT_OUT = (
    "kvserver.admin*",
    "kvserver.backup*",
    "kvserver.machine*",
    "kvserver.operator*",
    "kvserver.tools*",
)

required = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
testing = [text for text in required if re.split("[<>=]", text)[0] in SERVER_REQUIREMENTS]

with tempfile.TemporaryDirectory() as build:  # files of an earlier build would enter the wheel
    setup(
        version=runpy.run_path(str(ROOT / "kvserver/__init__.py"))["__version__"],
        packages=find_packages(ROOT, include=["kvserver*"], exclude=LEFT_OUT),
        package_dir={"kvserver": str(ROOT / "kvserver")},
        package_data={"": ["*.pyi", "*.txt", "py.typed"]},
        include_package_data=False,
        extras_require={"testing": testing},
        options={"build": {"build_base": build}},
    )
