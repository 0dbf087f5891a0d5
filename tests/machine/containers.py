"""Debian machines as containers with real systemd and SSH, on a private network. Needs root.

The machine `mN` has the address 10.0.0.N. All machines have the same storage in /mnt/backup, and
root can sign in from each to each."""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from urllib.parse import urlencode

import psutil

from tests.console.support.pages import select
from tests.support.members.servers import wait_until
from tests.support.programs.tools import debian_files, system_program
from tests.support.tiers import require_root

SECONDS_MAX = 600
PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


def _run(line: str) -> None:
    subprocess.run(line, shell=True, check=True, env={"PATH": PATH})


class Site:
    """The network, the shared storage, and the image from which machines start."""

    def __init__(self, directory: Path, files: Path | None = None) -> None:
        require_root("containers")
        self.directory = directory
        self.network = f"keydeck-{os.getpid()}"
        self.layers = [files or debian_files()]
        self.machines: dict[int, Container] = {}
        self.storage = directory / "storage"
        self.storage.mkdir()
        _run(f"ip netns add {self.network}")
        _run(f"ip -n {self.network} link add switch up type bridge")

    def new_machine(self, number: int) -> Container:
        """Boot a machine that has nothing but the image."""
        assert number not in self.machines
        machine = self.machines[number] = Container(self, number)
        machine.boot()
        return machine

    def make_image(self, machine: Container) -> None:
        """Let later machines start with the files of this one, which is given up."""
        machine.run(
            "ssh-keygen -q -t ed25519 -N '' -f .ssh/id_ed25519\n"
            "cp .ssh/id_ed25519.pub .ssh/authorized_keys\n"
            "printf 'StrictHostKeyChecking no\\nLogLevel ERROR\\n' > .ssh/config"
        )
        machine.power_off()
        _run(f"umount {machine.root}")
        self.layers.insert(0, (machine.directory / "changes").rename(self.directory / "image"))
        machine.destroy()

    def close(self) -> None:
        for machine in list(self.machines.values()):
            machine.destroy()
        _run(f"ip netns delete {self.network}")


class Container:
    def __init__(self, site: Site, number: int) -> None:
        self.name = f"m{number}"
        self.directory = site.directory / self.name
        self.root = self.directory / "root"
        self._site = site
        self._number = number
        self._network = f"{site.network}-{self.name}"
        self._process: subprocess.Popen[bytes] | None = None
        for name in ("root", "changes", "work"):
            (self.directory / name).mkdir(parents=True)
        lower = ":".join(map(str, site.layers))
        upper = f"upperdir={self.directory}/changes,workdir={self.directory}/work"
        _run(f"mount -t overlay overlay -o lowerdir={lower},{upper} {self.root}")
        (self.root / "etc/hostname").write_text(self.name)
        hosts = f"127.0.0.1 localhost\n10.0.0.{number} {self.name}.example.com {self.name}\n"
        (self.root / "etc/hosts").write_text(hosts)
        (self.root / "etc/resolv.conf").write_text("")
        _run(f"ip netns add {self._network}")
        peer = f"peer name eth0 netns {self._network}"
        _run(f"ip -n {site.network} link add {self.name} master switch type veth {peer}")
        _run(f"ip -n {self._network} address add 10.0.0.{number}/24 dev eth0")
        _run(f"ip -n {self._network} link set eth0 up")
        _run(f"ip -n {self._network} link set lo up")

    def set_connected(self, is_connected: bool) -> None:
        _run(f"ip -n {self._site.network} link set {self.name} {'up' if is_connected else 'down'}")

    def set_route(self, number: int, *, is_open: bool) -> None:
        """Block or unblock the way from this machine to one other machine."""
        action = "delete" if is_open else "add"
        _run(f"ip -n {self._network} route {action} blackhole 10.0.0.{number}")

    def boot(self, *, has_storage: bool = True) -> None:
        self.set_connected(True)
        command = [system_program("systemd-nspawn"), "--boot", f"--directory={self.root}"]
        command += [f"--machine={self._network}", "--register=no", "--keep-unit", "--console=pipe"]
        command += [f"--network-namespace-path=/run/netns/{self._network}", "--resolv-conf=off"]
        command += ["--link-journal=no"]
        if has_storage:
            command.append(f"--bind={self._site.storage}:/mnt/backup")
        # Each systemd needs its own cgroup, or it would stop the services of the other machines.
        enter = "".join(f"mkdir -p {one}; echo $$ > {one}/cgroup.procs; " for one in self._cgroups)
        with (self.directory / "console.log").open("ab") as log:
            self._process = subprocess.Popen(
                ["sh", "-ec", f'{enter}exec "$@"', "sh", *command],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        wait_until(self._has_booted, 120, f"the boot of {self.name}")
        # A boot can take less than a second. An ARP lookup that began before it would still fail,
        # and so would each new connection that waits for that lookup.
        for other in self._site.machines.values():
            _run(f"ip -n {other._network} neighbour flush to 10.0.0.{self._number}")

    @property
    def _cgroups(self) -> list[Path]:
        root = Path("/sys/fs/cgroup")
        hierarchies = (root, root / "unified", root / "systemd")
        return [one / self._network for one in hierarchies if (one / "cgroup.procs").exists()]

    def _systemd(self) -> psutil.Process | None:
        assert self._process.poll() is None, (self.directory / "console.log").read_text()
        for child in psutil.Process(self._process.pid).children():
            with suppress(psutil.NoSuchProcess):  # nspawn has short-lived helpers
                if child.name() == "systemd":
                    return child
        return None

    def _has_booted(self) -> bool:
        return bool(self._systemd()) and self.succeeds("systemctl is-active ssh")

    def power_off(self) -> None:
        """Cut the power. The machine doesn't close its connections."""
        if self._process is None:
            return
        self.set_connected(False)
        if self._process.poll() is None and (systemd := self._systemd()):
            systemd.kill()
        else:
            self._process.terminate()
        self._process.wait()
        self._process = None
        for cgroup in self._cgroups:
            _run(f"find {cgroup} -depth -type d -delete")

    def destroy(self) -> None:
        self.power_off()
        _run(f"ip -n {self._site.network} link delete {self.name}")
        _run(f"ip netns delete {self._network}")
        if self.root.is_mount():
            _run(f"umount {self.root}")
        shutil.rmtree(self.directory)
        del self._site.machines[self._number]

    def attempt(self, script: str, answer: str = "") -> subprocess.CompletedProcess[str]:
        """Run a script in a new shell of root. `stdout` has the standard error too."""
        enter = [system_program("nsenter"), "--all", f"--target={self._systemd().pid}"]
        return subprocess.run(
            [*enter, "bash", "-eo", "pipefail", "-c", f"cd\n{script}"],
            env={"PATH": PATH, "HOME": "/root", "LANG": "C.UTF-8"},
            input=answer,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=SECONDS_MAX,
        )

    def succeeds(self, script: str) -> bool:
        return self.attempt(script).returncode == 0

    def run(self, script: str, answer: str = "") -> str:
        done = self.attempt(script, answer)
        print(f"{self.name}# {script}\n{done.stdout}")
        assert done.returncode == 0, f"{script}\n{done.stdout}"
        return done.stdout


def wait(condition: Callable[[], object], what: str) -> None:
    wait_until(condition, 240, what, poll_seconds=1)


def browse(machine: Container, path: str, **form: str) -> str:
    """Return a page of the machine's console. With `form`, first submit the page's form."""
    curl = ["curl", "-sSL", "--fail-with-body", "-b", "cookies", "-c", "cookies"]
    curl.append(f"http://127.0.0.1:8000{path}")
    done = machine.attempt(shlex.join(curl))
    if form:
        form["csrfmiddlewaretoken"] = select(done.stdout, "[name=csrfmiddlewaretoken]")[0]["value"]
        done = machine.attempt(shlex.join([*curl, "--data", urlencode(form)]))
    assert done.returncode == 0, done.stdout
    return done.stdout
