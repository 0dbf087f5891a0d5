"""Generates `table.txt`, which describes Kubernetes' built-in types and resources.

To support a newer Kubernetes release, change RELEASE and run:

    python -m kvserver.admin.kubernetes_objects.generate

This needs Go, which downloads the release's sources. `table.go` reads the structs by reflection.
The names of the resources come from the release's API discovery documents.
"""

from __future__ import annotations

import json
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

RELEASE: Final = "1.37.3"
HERE: Final = Path(__file__).parent
MODULES: Final = ("api", "apimachinery", "apiextensions-apiserver", "client-go", "kube-aggregator")
"""The k8s.io modules to fetch. Their version is 0.x.y for Kubernetes 1.x.y."""
STORAGE_TESTS: Final = Path("test", "integration", "etcd", "data.go")
STORED: Final = re.compile(
    r'gvr\("([^"]*)", "[^"]*", "([^"]*)"\): \{.*?ExpectedEtcdPath:\s*"/registry/([^"]*)"',
    re.DOTALL,
)
"""A regex that finds each resource's group, name and etcd key prefix in Kubernetes' tests."""


def main() -> None:
    lines = [
        f"release {RELEASE}",
        *run_go(HERE / "table.go").decode().splitlines(),
        *sorted(set(resources())),
    ]
    (HERE / "table.txt").write_text("\n".join([*lines, ""]))


def run_go(program: Path, *arguments: str) -> bytes:
    """Run a Go program with the modules of the release and return its output."""
    with TemporaryDirectory() as folder:
        required = "".join(f"require k8s.io/{name} v0{RELEASE[1:]}\n" for name in MODULES)
        Path(folder, "go.mod").write_text(f"module keydeck\n{required}")
        Path(folder, "main.go").write_bytes(program.read_bytes())
        return _go(folder, "run", "-mod=mod", ".", *arguments)


def _go(folder: str, *words: str) -> bytes:
    return subprocess.run(["go", *words], cwd=folder, check=True, stdout=subprocess.PIPE).stdout


def resources() -> Iterator[str]:
    """Yield a `table.txt` line for each Kubernetes resource whose objects are stored in etcd."""
    with TemporaryDirectory() as folder:
        Path(folder, "go.mod").write_text("module keydeck\n")
        release = f"k8s.io/kubernetes@v{RELEASE}"
        source = Path(json.loads(_go(folder, "mod", "download", "-json", release))["Dir"])
    stored = {
        (group or "core", name): path
        for group, name, path in STORED.findall((source / STORAGE_TESTS).read_text())
    }
    for path in sorted((source / "api" / "discovery").glob("*__v*.json")):
        document = json.loads(path.read_text())
        group = document["groupVersion"].rpartition("/")[0] or "core"
        for resource in document["resources"]:
            place = stored.get((group, resource["name"]))
            if place is not None:
                scope = "namespaced" if resource["namespaced"] else "cluster"
                folder = place.rpartition("/")[0]
                words = [group, resource["name"], resource["kind"], scope, folder]
                yield " ".join(["resource", *words, *resource.get("shortNames", ())])


if __name__ == "__main__":
    main()
