"""Installs Keydeck as users get it: a wheel with compiled modules, in a virtual environment that
has only its declared dependencies, and pytest for the guide to its fixtures.

If KEYDECK_WHEEL names a wheel, that one is installed instead of a wheel of this checkout.
"""

from __future__ import annotations

import fcntl
import functools
import hashlib
import os
import shutil
import sys
import sysconfig
import tempfile
import venv
from collections.abc import Iterator
from pathlib import Path

from kvserver.platform.compiled import COMPILED_VARIABLE
from tests.support.programs.checkout import run
from tests.support.programs.etcd_binaries import REPOSITORY
from tests.support.tiers import Tier, missing, require_tier

DIRECTORY = REPOSITORY / "build" / "installation"
EXTRAS = "operator,tracing,postgres"
CONSTRAINTS = REPOSITORY / "constraints.txt"
WHEEL_FILES = ("LICENSE", "MANIFEST.in", "README.md", "pyproject.toml", "setup.py")
WHEEL_FOLDERS = ("console", "deploy/chart/files", "docs", "kvserver", "static", "templates")
PRINT_COMPILED_DIRECTORY = "import kvserver.platform.compiled as c; print(c.compiled_directory())"


def installed_programs() -> Path:
    """The `bin` directory of the installation, which is updated first if the checkout has changed.
    A process checks that only once."""
    require_tier(Tier.INTEGRATION, "a compiled wheel")
    if error := _update():
        raise RuntimeError(f"Keydeck couldn't be installed:\n{error}")
    return DIRECTORY / "bin"


def installed_wheel() -> Path:
    """The wheel from which the installation was made."""
    [wheel] = installed_programs().parent.glob("*.whl")
    return wheel


@functools.cache
def _update() -> str:
    """Install Keydeck if necessary. Return the error, so that later tests don't compile again."""
    given = os.environ.get("KEYDECK_WHEEL")
    files = [Path(given).resolve()] if given else sorted(_wheel_sources())
    fingerprint = _fingerprint([Path(__file__), CONSTRAINTS, *files])
    marker = DIRECTORY / ".fingerprint"
    DIRECTORY.mkdir(parents=True, exist_ok=True)
    with open(DIRECTORY.with_suffix(".lock"), "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # another test process may be installing it
        if marker.exists() and marker.read_text() == fingerprint:
            return ""
        print(f"Installing Keydeck into {DIRECTORY}", file=sys.stderr)
        marker.unlink(missing_ok=True)
        try:
            with tempfile.TemporaryDirectory() as work:
                _install(files[0] if given else _build_wheel(files, Path(work)))
        except AssertionError as error:
            return f"A command failed: {error}"
        marker.write_text(fingerprint)
    return ""


def _wheel_sources() -> Iterator[Path]:
    yield from (REPOSITORY / name for name in WHEEL_FILES)
    for folder in WHEEL_FOLDERS:
        for file in (REPOSITORY / folder).rglob("*"):
            if "__pycache__" not in file.parts and file.is_file():
                yield file


def _fingerprint(files: list[Path]) -> str:
    digest = hashlib.sha256(sys.version.encode())
    for file in files:
        digest.update(bytes(file) + b"\0" + file.read_bytes())
    return digest.hexdigest()


def _build_wheel(files: list[Path], work: Path) -> Path:
    """Build a wheel of `files` in the directory `work`.

    Compiling takes minutes, so the modules come from the cache of `kvserver.tools.compile`, which
    builds them as setup.py does. setuptools puts those that it finds in build/lib into the wheel.
    """
    from kvserver.tools.compile import can_compile  # imports setuptools

    if not can_compile():
        missing("gcc and Python's headers", "install the packages gcc, libc6-dev and python3-dev")
    _copy(files, work)
    run(sys.executable, "-m", "kvserver.tools.compile", "--quick", directory=work)
    modules = run(sys.executable, "-c", PRINT_COMPILED_DIRECTORY, directory=work).strip()
    shutil.copytree(modules, work / "build" / "lib")
    return _pack(work)


def source_wheel(work: Path) -> Path:
    """Build a wheel without compiled modules, for any Python, in the directory `work`."""
    _copy(list(_wheel_sources()), work)
    return _pack(work)


def _copy(files: list[Path], work: Path) -> None:
    for file in files:
        copy = work / file.relative_to(REPOSITORY)
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(file, copy)


def _pack(work: Path) -> Path:
    options = ("--no-deps", "--no-build-isolation", "--wheel-dir=dist")
    run(
        sys.executable,
        "-m",
        "pip",
        "wheel",
        *options,
        ".",
        directory=work,
        **{COMPILED_VARIABLE: "0"},
    )
    [wheel] = work.glob("dist/*.whl")
    return wheel


def _install(wheel: Path) -> None:
    """Install `wheel` and remove packages that aren't needed any more. uv keeps those that
    haven't changed, but doesn't read pip's configuration: if it fails, pip is tried."""
    python = f"--python={DIRECTORY}/bin/python"
    packages = (f"--constraint={CONSTRAINTS}", f"{wheel}[{EXTRAS}]", "pytest")
    uv = Path(sysconfig.get_path("scripts"), "uv")
    options = ("--exact", "--reinstall-package=keydeck", "--compile-bytecode")
    is_other_python = (DIRECTORY / "bin/python").resolve() != Path(sys.executable).resolve()
    venv.create(DIRECTORY, symlinks=True, clear=is_other_python)
    try:
        run(uv, "pip", "install", python, *options, *packages, directory=DIRECTORY)
    except (AssertionError, FileNotFoundError):
        venv.create(DIRECTORY, symlinks=True, clear=True)
        run(sys.executable, "-m", "pip", python, "install", *packages, directory=DIRECTORY)
    for earlier in DIRECTORY.glob("*.whl"):
        earlier.unlink()
    shutil.copy(wheel, DIRECTORY)
