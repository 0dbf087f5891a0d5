"""Builds the container image from its Dockerfile with buildah.

The base comes from Debian's packages instead of a registry. Layers stay in the user's cache
directory, so a change of the sources rebuilds only the last ones.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import subprocess
import tempfile

from tests.support.programs.etcd_binaries import REPOSITORY
from tests.support.programs.installation import installed_wheel
from tests.support.programs.tools import cache_directory, system_program
from tests.support.tiers import require_root

SECONDS_MAX = 1800
BASE = "localhost/debian"
BASE_OPTIONS = (
    "--variant=apt",
    "--dpkgopt=force-unsafe-io",
    "--include=ca-certificates,python3-venv",
)
"""Options for the base image. It includes the packages that the build would otherwise install
twice."""
BUILD_OPTIONS = (
    "--layers",
    "--network=host",
    "--volume=/etc/ssl/certs:/certificates:ro",
    "--build-arg=PIP_CERT=/certificates/ca-certificates.crt",
    f"--build-arg=BASE={BASE}",
    "--build-arg=KEYDECK_COMPILED=0",
)
CACHED_LAYERS_MAX = 500
"""The cache is emptied when it has more layers than this, about 3 GB."""


class Builder:
    """Runs buildah with the cache as its storage directory."""

    def __init__(self) -> None:
        require_root("building an image")
        system_program("buildah")
        self._directory = directory = cache_directory("images")
        directory.mkdir(parents=True, exist_ok=True)
        settings = directory / "storage.conf"
        if not settings.exists():
            settings.write_text(
                f'[storage]\ndriver = "overlay"\nrunroot = "{directory}/run"\n'
                f'graphroot = "{directory}/layers"\n'
            )
        self._environment = {
            **os.environ,
            "BUILDAH_ISOLATION": "chroot",
            "CONTAINERS_STORAGE_CONF": str(settings),
        }

    def build(self) -> str:
        """Build the image from a compiled wheel, as a release does. Return the image's name, which
        differs between checkouts."""
        name = f"localhost/keydeck:{hashlib.sha256(bytes(REPOSITORY)).hexdigest()[:12]}"
        wheel = installed_wheel()
        # The cache of layers compares only the path of a mounted file.
        path = f"/{hashlib.sha256(wheel.read_bytes()).hexdigest()}/{wheel.name}"
        options = f"--volume={wheel}:{path}:ro --build-arg=PACKAGE={path}"
        self.make("image", f"IMAGE={name}", options=options)
        return name

    def make(self, *arguments: str, options: str = "") -> None:
        """Run a target of the Makefile that builds the image. `options` are for buildah."""
        with open(self._directory / "lock", "w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)  # another test process may be building the same layers
            if len(self.run("buildah", "images", "--all", "--quiet").split()) > CACHED_LAYERS_MAX:
                self.run("buildah", "rmi", "--all", "--force")
            if BASE not in self.run("buildah", "images", "--format={{.Name}}").split():
                self._build_base()
            self.run("make", *arguments, f"ARGS={' '.join(BUILD_OPTIONS)} {options}")

    def run(self, *command: str) -> str:
        """Run a command that uses buildah, and return its output."""
        done = subprocess.run(
            command,
            cwd=REPOSITORY,
            env=self._environment,
            capture_output=True,
            text=True,
            timeout=SECONDS_MAX,
            check=False,
        )
        assert done.returncode == 0, (done.stdout + done.stderr)[-4000:]
        return done.stdout.strip()

    def start(self, *command: str) -> subprocess.Popen[bytes]:
        return subprocess.Popen(command, env=self._environment, stderr=subprocess.DEVNULL)

    def _build_base(self) -> None:
        with tempfile.TemporaryDirectory() as directory:
            files = f"{directory}/base.tar"
            self.run(system_program("mmdebstrap"), "--quiet", *BASE_OPTIONS, "bookworm", files)
            scratch = self.run("buildah", "from", "scratch")
            self.run("buildah", "add", "--quiet", scratch, files, "/")
        self.run("buildah", "commit", "--quiet", "--rm", scratch, BASE)
