"""Finds the programs that tests run, and installs those that need no root.

System programs come from the Debian packages in `tests/system-packages.txt`. All others are
downloaded from conda-forge or built from Go modules into the user's cache directory on first use.
`make tools` installs both kinds in advance.
"""

from __future__ import annotations

import asyncio
import fcntl
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.support.missing import missing

SYSTEM_PACKAGES = Path(__file__).parents[1] / "system-packages.txt"
BUILD_SECONDS_MAX = 1800
GO_VERSION = "1.26"
KUBERNETES_VERSION = "1.34"
NEWEST_PYTHON = "3.15"
GO_SETTINGS = {
    "CGO_ENABLED": "0",  # as etcd's own releases are built
    "GOTOOLCHAIN": "local",
    "GOROOT": "",
    "GOWORK": "off",
    # These only make the build faster.
    "GOFLAGS": "-mod=mod -gcflags=all=-dwarf=false -ldflags=-s",
    "GOGC": "off",
    "GOMEMLIMIT": "2GiB",
}

_errors: dict[str, str] = {}
"""The errors of failed installations, by name. A process attempts each installation only once."""


def system_program(name: str) -> str:
    """The path of a program that is listed in `tests/system-packages.txt`."""
    rows = (line.split() for line in SYSTEM_PACKAGES.read_text().splitlines())
    (package,) = (row[0] for row in rows if name in row[1:] and row[0] != "#")
    found = shutil.which(name) or shutil.which(name, path="/usr/sbin")
    return found or missing(name, f"run `apt-get install {package}` as root")


def kubernetes_programs() -> Path:
    """The directory with the control plane's programs, kubelet, kubeadm, kubectl and helm."""
    parts = (f"kubernetes-{part}={KUBERNETES_VERSION}" for part in ("server", "client"))
    return from_conda(f"kubernetes-{KUBERNETES_VERSION}", *parts, "kubernetes-helm")


def coredns_programs() -> Path:
    """The directory with `coredns`."""
    return from_conda("coredns", "coredns")


def seaweedfs_programs() -> Path:
    """The directory with `weed`, an S3 server."""
    return from_conda("seaweedfs", "seaweedfs")


def newest_python() -> Path:
    """The interpreter of the newest Python that Keydeck supports."""
    build = f"*_cp{NEWEST_PYTHON.replace('.', '')}"  # not the free-threaded one
    return from_conda(f"python-{NEWEST_PYTHON}", f"python {NEWEST_PYTHON}.* {build}") / "python"


def run_go(*arguments: str, directory: Path) -> str:
    """Run the `go` command and return its output. Raises CalledProcessError if it fails."""
    go = from_conda(f"go-{GO_VERSION}", f"go-nocgo={GO_VERSION}") / "go"
    return subprocess.run(
        [go, *arguments],
        cwd=directory,
        env=os.environ | GO_SETTINGS,
        check=True,
        capture_output=True,
        text=True,
        timeout=BUILD_SECONDS_MAX,
    ).stdout


def from_conda(name: str, *packages: str) -> Path:
    """Install `packages` from conda-forge if necessary, and return the directory of their
    programs."""

    async def download(target: Path) -> None:
        from rattler import VirtualPackage, install, solve  # large, and rarely needed

        records = await solve(["conda-forge"], packages, virtual_packages=VirtualPackage.detect())
        await install(records, target_prefix=target, show_progress=False)

    def download_in_thread(target: Path) -> None:
        with ThreadPoolExecutor(1) as thread:  # the caller may be running an event loop
            thread.submit(asyncio.run, download(target)).result()

    return _installed(name, download_in_thread) / "bin"


def from_go(name: str, modules: Sequence[str], programs: Mapping[str, str]) -> Path:
    """Build Go programs if necessary, and return their directory. `programs` maps names to Go
    packages, and `modules` are given as "path@version"."""

    def build(target: Path) -> None:
        with tempfile.TemporaryDirectory() as work:
            run_go("mod", "init", "peers", directory=Path(work))
            run_go("get", *modules, directory=Path(work))
            for program, package in programs.items():
                run_go("build", "-o", str(target / program), package, directory=Path(work))

    return _installed(name, build)


def cache_directory(name: str) -> Path:
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "keydeck", name)


def _installed(name: str, install: Callable[[Path], None]) -> Path:
    """Return the cache directory `name`. On first use, call `install` to fill it."""
    target = cache_directory(name)
    marker = target / ".complete"
    if not marker.exists() and name not in _errors:
        target.parent.mkdir(parents=True, exist_ok=True)
        with open(target.with_name(f"{name}.lock"), "w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)  # another test process may be installing it
            if not marker.exists():
                print(f"Installing {name} into {target}", file=sys.stderr)
                shutil.rmtree(target, ignore_errors=True)
                try:
                    install(target)
                    marker.touch()
                except Exception as error:  # rattler's errors have no common base class
                    detail = getattr(error, "stderr", None) or repr(error)
                    _errors[name] = str(detail).strip().splitlines()[-1]
    if not marker.exists():
        missing(name, f"run `make tools` with network access (it failed with: {_errors[name]})")
    return target
