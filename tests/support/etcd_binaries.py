"""The real etcd releases that Keydeck is compared with.

- 3.4: from the system's packages (`etcd` and `etcdctl` on PATH)
- 3.5 and 3.7: built from their Go modules into the user's cache directory

`KEYDECK_ETCD34`, `KEYDECK_ETCD35` and `KEYDECK_ETCD37` name other `etcd` binaries, with `etcdctl`
in the same directory. Nothing is installed outside of these directories.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from tests.support.missing import missing

REPOSITORY = Path(__file__).resolve().parents[2]
VERSION35 = "3.5.36"
VERSION37 = "3.7.5"
MODULE_COMMANDS = {
    "etcd": "go.etcd.io/etcd/server/v3",
    "etcdctl": "go.etcd.io/etcd/etcdctl/v3",
    "etcdutl": "go.etcd.io/etcd/etcdutl/v3",
}
DUMP_TOOLS = {"etcd-dump-db": "3.7.1", "etcd-dump-logs": "3.6.4"}
"""etcd-dump-logs 3.7.1 ends with an error."""
BUILD_SECONDS_MAX = 1200


@dataclass(frozen=True, slots=True)
class EtcdRelease:
    """One etcd installation: its version and its two binaries."""

    version: str
    etcd: Path
    etcdctl: Path

    @property
    def line(self) -> str:
        """The minor line, e.g. "3.4"."""
        return ".".join(self.version.split(".")[:2])


def release_at(etcd: Path) -> EtcdRelease | None:
    """Ask the binary for its version; None if it doesn't run."""
    etcd = etcd.absolute()
    try:
        answer = subprocess.run(
            [etcd, "--version"], capture_output=True, text=True, timeout=120, check=True
        ).stdout
    except (OSError, subprocess.SubprocessError):
        return None
    found = re.search(r"etcd Version: (\S+)", answer)
    if found is None:
        return None
    sibling = etcd.parent / "etcdctl"
    etcdctl = sibling if sibling.exists() else Path(shutil.which("etcdctl") or "etcdctl")
    return EtcdRelease(found.group(1), etcd, etcdctl)


@cache
def find_etcd34() -> EtcdRelease | None:
    """The system's etcd, any 3.4 release."""
    path = os.environ.get("KEYDECK_ETCD34") or shutil.which("etcd")
    if path is None:
        return None
    release = release_at(Path(path))
    return release if release is not None and release.line == "3.4" else None


def _user_cache() -> Path:
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "keydeck"


@cache
def find_etcd35(*, build: bool = True) -> EtcdRelease | None:
    """See `_find_built`."""
    return _find_built("KEYDECK_ETCD35", VERSION35, build)


@cache
def find_etcd37(*, build: bool = True) -> EtcdRelease | None:
    """See `_find_built`."""
    return _find_built("KEYDECK_ETCD37", VERSION37, build)


@cache
def etcd_release(version: str = "3.7") -> EtcdRelease:
    """The release of a line, such as "3.5", or an exact one, such as "3.5.16"."""
    exact = {"3.5": VERSION35, "3.6": "3.6.17", "3.7": VERSION37}.get(version, version)
    release = find_etcd34() if version == "3.4" else _find_built("KEYDECK_ETCD", exact, True)
    return release or missing(f"etcd {version}", "run `make tools`")


def _find_built(override: str, version: str, build: bool) -> EtcdRelease | None:
    """The binary that the environment variable `override` names, or else a built one: this takes
    about a minute on first use. None if Go is missing or not `build`."""
    named = os.environ.get(override)
    if named:
        return release_at(Path(named))
    binary = _user_cache() / f"etcd-{version}" / "etcd"
    if not binary.exists() and not (
        build and _build_modules(binary.parent, MODULE_COMMANDS, version)
    ):
        return None
    return release_at(binary)


@cache
def find_dump_tool(name: str) -> Path | None:
    """One of `DUMP_TOOLS`, built on first use; None if Go is missing."""
    version = DUMP_TOOLS[name]
    binary = _user_cache() / f"{name}-{version}" / name
    modules = {name: f"go.etcd.io/etcd/v3/tools/{name}"}
    if binary.exists() or _build_modules(binary.parent, modules, version, "go.etcd.io/etcd/v3"):
        return binary
    return None


def _build_modules(
    target: Path, modules: Mapping[str, str], version: str, containing: str = ""
) -> bool:
    """Build programs into `target`; False if Go or a module is missing. `containing` is the module
    that has all of them, if they are none themselves."""
    if shutil.which("go") is None:
        return False
    target.parent.mkdir(parents=True, exist_ok=True)
    # Without cgo, as etcd's own releases are built. All settings but two make it take less time.
    environment = os.environ | {
        "CGO_ENABLED": "0",
        "GOFLAGS": "-mod=mod -gcflags=all=-dwarf=false -ldflags=-s",
        "GOWORK": "off",
        "GOGC": "off",
        "GOMEMLIMIT": "2GiB",
    }
    with tempfile.TemporaryDirectory(dir=target.parent) as work:
        output = Path(work) / "bin"
        output.mkdir()
        commands = [["go", "mod", "init", "peers"]]
        wanted = [containing] if containing else modules.values()
        commands.append(["go", "get", *(f"{module}@v{version}" for module in wanted)])
        commands += [
            ["go", "build", "-o", str(output / name), module] for name, module in modules.items()
        ]
        for command in commands:
            try:
                subprocess.run(
                    command,
                    cwd=work,
                    env=environment,
                    check=True,
                    capture_output=True,
                    timeout=BUILD_SECONDS_MAX,
                )
            except (OSError, subprocess.SubprocessError) as error:
                detail = getattr(error, "stderr", None) or b""
                print(f"{target.name}: {error}\n{detail.decode()}", file=sys.stderr)
                return False
        # Another process may have finished the same build first.
        with contextlib.suppress(OSError):
            output.rename(target)
    return target.exists()
