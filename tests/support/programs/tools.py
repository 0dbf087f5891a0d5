"""Finds the programs that tests run, and installs those that need no root.

System programs come from the Debian packages in `tests/system-packages.txt`. All others are
downloaded from conda-forge or PyPI, or built from Go modules, into the user's cache directory. A
test never installs one: `python -m tests.support TIER` does, before the tier's tests run.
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
from functools import partial
from pathlib import Path
from typing import NamedTuple

from tests.support.tiers import Tier, missing, require_tier

SYSTEM_PACKAGES = Path(__file__).parents[2] / "system-packages.txt"
BUILD_SECONDS_MAX = 1800
DEX_COMMIT = "20261021142137-75eb19238e10"
"""Dex's releases aren't valid versions of its Go module, so this is part of a pseudo-version."""
DEX_TOOLCHAIN = "go1.27.3"
GO_VERSION = "1.26"
H2SPEC_VERSION = "2.2.1"
KUBERNETES_VERSION = "1.34"
NEWEST_PYTHON = "3.15"
PATRONI_VERSION = "4.1.6"
TRAEFIK_VERSION = "3.7"
GO_SETTINGS = {
    "CGO_ENABLED": "0",  # as etcd's own releases are built
    "GOROOT": "",
    "GOWORK": "off",
    # These only make the build faster.
    "GOFLAGS": "-mod=mod -gcflags=all=-dwarf=false -ldflags=-s",
    "GOGC": "off",
    "GOMEMLIMIT": "2GiB",
}


class SystemPackage(NamedTuple):
    """A line of `tests/system-packages.txt`."""

    tier: Tier
    name: str
    programs: list[str]


def system_packages() -> list[SystemPackage]:
    lines = SYSTEM_PACKAGES.read_text().splitlines()
    rows = (line.split() for line in lines if not line.startswith("#"))
    return [SystemPackage(Tier[tier.upper()], name, programs) for tier, name, *programs in rows]


def find_program(name: str) -> str | None:
    return shutil.which(name) or shutil.which(name, path="/usr/sbin")


def system_program(name: str) -> str:
    """The path of a program that is listed in `tests/system-packages.txt`."""
    [package] = (package for package in system_packages() if name in package.programs)
    require_tier(package.tier, name)
    return find_program(name) or missing(name, f"install the package {package.name}")


def kubernetes_programs() -> Path:
    """The directory with the control plane's programs, kubelet, kubeadm, kubectl and helm."""
    parts = (f"kubernetes-{part}={KUBERNETES_VERSION}" for part in ("server", "client"))
    return from_conda(f"kubernetes-{KUBERNETES_VERSION}", *parts, "kubernetes-helm")


def compose_programs() -> Path:
    """The directory with `docker-compose`."""
    return from_conda("docker-compose", "docker-compose")


def coredns_programs() -> Path:
    """The directory with `coredns`."""
    return from_conda("coredns", "coredns")


def traefik_programs() -> Path:
    """The directory with `traefik`."""
    return from_conda(f"traefik-{TRAEFIK_VERSION}", f"traefik={TRAEFIK_VERSION}")


def seaweedfs_programs() -> Path:
    """The directory with `weed`, an S3 server."""
    return from_conda("seaweedfs", "seaweedfs", tier=Tier.INTEGRATION)


def h2spec_program() -> Path:
    """h2spec, a conformance suite for HTTP/2 servers."""
    module = "github.com/summerwind/h2spec"
    modules = [f"{module}@v{H2SPEC_VERSION}+incompatible"]
    programs = {"h2spec": f"{module}/cmd/h2spec"}
    return from_go(f"h2spec-{H2SPEC_VERSION}", modules, programs, Tier.INTEGRATION) / "h2spec"


def dex_program() -> Path:
    """Dex, an OpenID Connect provider."""
    module = "github.com/dexidp/dex"
    modules = [f"{module}@v0.0.0-{DEX_COMMIT}", f"{module}/api/v2@v2.4.1-0.{DEX_COMMIT}"]
    programs = {"dex": f"{module}/cmd/dex"}
    return from_go(f"dex-{DEX_COMMIT}", modules, programs, toolchain=DEX_TOOLCHAIN) / "dex"


def newest_python() -> Path:
    """The interpreter of the newest Python that Keydeck supports."""
    build = f"*_cp{NEWEST_PYTHON.replace('.', '')}"  # not the free-threaded one
    return from_conda(f"python-{NEWEST_PYTHON}", f"python {NEWEST_PYTHON}.* {build}") / "python"


def go_program() -> Path:
    return from_conda(f"go-{GO_VERSION}", f"go-nocgo={GO_VERSION}") / "go"


def run_go(*arguments: str, directory: Path, toolchain: str = "local") -> str:
    """Run the `go` command and return its output. Raises CalledProcessError if it fails. With a
    `toolchain` such as "go1.27.3", the command downloads and runs that version of Go."""
    return subprocess.run(
        [go_program(), *arguments],
        cwd=directory,
        env=os.environ | GO_SETTINGS | {"GOTOOLCHAIN": toolchain},
        check=True,
        capture_output=True,
        text=True,
        timeout=BUILD_SECONDS_MAX,
    ).stdout


def debian_files() -> Path:
    """The files of a Debian machine with systemd and SSH. nginx, Prometheus, PostgreSQL and
    Patroni are installed, but disabled."""
    packages = "systemd-sysv,dbus,openssh-server,iproute2,procps,python3-venv,ca-certificates,curl"
    services = "nginx prometheus postgresql patroni"

    def install(target: Path) -> None:
        options = ["--variant=apt", "--dpkgopt=force-unsafe-io"]
        options.append(f"--include={packages},python3-etcd,{services}")
        options.append(f'--customize-hook=chroot "$1" systemctl disable {services}')
        command = [system_program("mmdebstrap"), *options, "bookworm", target]
        subprocess.run(command, check=True, capture_output=True, text=True)

    return _installed("debian-12-services", Tier.SYSTEM, install)


def debian_13_files() -> Path:
    """The files of a small Debian 13 machine with systemd, SSH, sudo and make."""
    packages = "systemd-sysv,dbus,openssh-server,iproute2,python3-venv,ca-certificates,sudo,make"

    def install(target: Path) -> None:
        options = ["--variant=apt", "--dpkgopt=force-unsafe-io", f"--include={packages}"]
        command = [system_program("mmdebstrap"), *options, "trixie", target]
        subprocess.run(command, check=True, capture_output=True, text=True)

    return _installed("debian-13", Tier.SYSTEM, install)


def newest_patroni() -> Path:
    """The directory with Patroni's Python package. It runs with the dependencies of Debian's."""
    return from_pypi(f"patroni-{PATRONI_VERSION}", "--no-deps", f"patroni=={PATRONI_VERSION}")


def standalone_patroni() -> Path:
    """The directory with Patroni's Python package and its dependencies, for this interpreter."""
    name = f"patroni-{PATRONI_VERSION}-{sys.implementation.cache_tag}"
    return from_pypi(name, f"patroni[etcd3,psycopg3]=={PATRONI_VERSION}")


def from_pypi(name: str, *arguments: str) -> Path:
    """Run `pip install` with `arguments` if necessary, and return the packages' directory."""

    def install(target: Path) -> None:
        command = [sys.executable, "-m", "pip", "install", f"--target={target}", *arguments]
        subprocess.run(command, check=True, capture_output=True, text=True)

    return _installed(name, Tier.SYSTEM, install)


def from_conda(name: str, *packages: str, tier: Tier = Tier.SYSTEM) -> Path:
    """Install `packages` from conda-forge if necessary, and return the directory of their
    programs."""

    async def download(target: Path) -> None:
        from rattler import VirtualPackage, install, solve  # large, and rarely needed

        records = await solve(["conda-forge"], packages, virtual_packages=VirtualPackage.detect())
        await install(records, target_prefix=target, show_progress=False)

    def download_in_thread(target: Path) -> None:
        with ThreadPoolExecutor(1) as thread:  # the caller may be running an event loop
            thread.submit(asyncio.run, download(target)).result()

    return _installed(name, tier, download_in_thread) / "bin"


def from_go(
    name: str,
    modules: Sequence[str],
    programs: Mapping[str, str],
    tier: Tier = Tier.SYSTEM,
    toolchain: str = "local",
) -> Path:
    """Build Go programs if necessary, and return their directory. `programs` maps names to Go
    packages, and `modules` are given as "path@version". A name that ends in ".test" stands for the
    package's tests. A package can also be the path of one Go file."""

    def build(target: Path) -> None:
        with tempfile.TemporaryDirectory() as work:
            go = partial(run_go, directory=Path(work), toolchain=toolchain)
            go("mod", "init", "peers")
            go("get", *modules)
            for program, package in programs.items():
                command = ("test", "-c", "-vet=off") if program.endswith(".test") else ("build",)
                go(*command, "-o", str(target / program), package)

    return _installed(name, tier, build)


def cache_directory(name: str) -> Path:
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "keydeck", name)


def _installed(name: str, tier: Tier, install: Callable[[Path], None]) -> Path:
    """Return the cache directory `name`. Outside of tests, call `install` to fill it if needed."""
    require_tier(tier, name)
    target = cache_directory(name)
    marker = target / ".complete"
    if marker.exists():
        return target
    if "PYTEST_CURRENT_TEST" in os.environ:
        missing(name, f"run `python -m tests.support {tier.name.lower()}`")
    target.parent.mkdir(parents=True, exist_ok=True)
    with open(target.with_name(f"{name}.lock"), "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # another checkout may be installing it
        if not marker.exists():
            print(f"Installing {name} into {target}", file=sys.stderr)
            shutil.rmtree(target, ignore_errors=True)
            try:
                install(target)
            except Exception as error:  # rattler's errors have no common base class
                detail = getattr(error, "stderr", None) or repr(error)
                missing(name, f"installing it failed with: {detail}")
            marker.touch()
    return target
