"""The real etcd releases that Keydeck is compared with.

The reference is the release that Keydeck reports. Older releases are for tests whose subject is how
they differ from it.
"""

from __future__ import annotations

import hashlib
import re
import subprocess
from dataclasses import dataclass
from pathlib import Path

import pytest

from kvserver.version import SERVER_VERSION
from tests.support.programs.tools import from_conda, from_go
from tests.support.tiers import Tier

REPOSITORY = Path(__file__).resolve().parents[3]
REFERENCE = SERVER_VERSION.rpartition(".")[0]
OLD_ETCD = pytest.mark.system("old-etcd")
"""The marker of tests that run a release before the reference."""
VERSIONS = {
    "3.4": "3.4.16",
    "3.5": "3.5.36",
    "3.5.16": "3.5.16",  # before 3.5.20, the member table in the database is often stale
    "3.6": "3.6.17",
    REFERENCE: SERVER_VERSION,
}
PROGRAMS = {
    "etcd": "go.etcd.io/etcd/server/v3",
    "etcdctl": "go.etcd.io/etcd/etcdctl/v3",
    "etcdutl": "go.etcd.io/etcd/etcdutl/v3",
}
SOURCE_TOOLS = {"benchmark": "3.7.1", "etcd-dump-db": "3.7.1", "etcd-dump-logs": "3.6.4"}
"""Versions of the programs in etcd's `tools` directory. etcd-dump-logs 3.7 exits with an error, so
3.6 is used."""
ROBUSTNESS_VERSION = "3.7.1"


@dataclass(frozen=True, slots=True)
class EtcdRelease:
    """One etcd installation: its version and its two binaries."""

    version: str
    etcd: Path
    etcdctl: Path

    @property
    def line(self) -> str:
        """The major and minor version, such as "3.4"."""
        return ".".join(self.version.split(".")[:2])


def releases(*names: str) -> list[object]:
    """Return names in `VERSIONS` as parameters of a test, each with the marker of its tier."""
    return [
        pytest.param(name, marks=pytest.mark.integration if name == REFERENCE else OLD_ETCD)
        for name in names
    ]


def etcd_release(name: str = REFERENCE) -> EtcdRelease:
    """Return the etcd release with this name in `VERSIONS`."""
    version = VERSIONS[name]
    if name == "3.4":  # 3.4 isn't published as versioned Go modules
        directory = from_conda(f"etcd-{version}", f"etcd={version}")
    else:
        modules = [f"{module}@v{version}" for module in PROGRAMS.values()]
        tier = Tier.INTEGRATION if name == REFERENCE else Tier.SYSTEM
        directory = from_go(f"etcd-{version}", modules, PROGRAMS, tier)
    return EtcdRelease(version, directory / "etcd", directory / "etcdctl")


def release_at(etcd: Path) -> EtcdRelease:
    """Return the release of the etcd binary at this path. Exits if the file isn't an etcd
    binary."""
    etcd = etcd.absolute()
    try:
        answer = subprocess.run([etcd, "--version"], capture_output=True, text=True, timeout=120)
    except (OSError, subprocess.SubprocessError) as error:
        raise SystemExit(f"{etcd} doesn't run: {error}") from None
    found = re.search(r"etcd Version: (\S+)", answer.stdout)
    if found is None:
        raise SystemExit(f"{etcd} is not an etcd")
    return EtcdRelease(found.group(1), etcd, etcd.with_name("etcdctl"))


def source_tool(name: str) -> Path:
    """Return the path of a tool in `SOURCE_TOOLS`."""
    version = SOURCE_TOOLS[name]
    programs = {name: f"go.etcd.io/etcd/v3/tools/{name}"}
    return from_go(f"{name}-{version}", [f"go.etcd.io/etcd/v3@v{version}"], programs) / name


def go_load() -> Path:
    """Return the path of the program in `go_load/`."""
    return client_program(Path(__file__).with_name("go_load") / "main.go", Tier.INTEGRATION)


def apiserver_load() -> Path:
    """Return the path of the benchmark's program that imitates a kube-apiserver."""
    return client_program(REPOSITORY / "bench" / "apiserver_load.go", Tier.SYSTEM)


def calls_load() -> Path:
    return client_program(REPOSITORY / "bench" / "calls_load.go", Tier.SYSTEM)


def client_program(source: Path, tier: Tier) -> Path:
    """Build a program that uses etcd's Go client if necessary, and return its path."""
    version = VERSIONS[REFERENCE]
    name = f"go-load-{version}-{hashlib.sha256(source.read_bytes()).hexdigest()[:8]}"
    modules = [f"go.etcd.io/etcd/client/v3@v{version}"]
    return from_go(name, modules, {"load": str(source)}, tier) / "load"


def robustness_suite() -> Path:
    """Return the path of the program that runs etcd's robustness tests."""
    module, name = "go.etcd.io/etcd/tests/v3", "robustness.test"
    modules, programs = [f"{module}@v{ROBUSTNESS_VERSION}"], {name: f"{module}/robustness"}
    return from_go(f"robustness-{ROBUSTNESS_VERSION}", modules, programs) / name
