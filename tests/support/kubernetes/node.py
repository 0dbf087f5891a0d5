"""A real one-node Kubernetes with Keydeck's image and etcd's. The script `kubernetes-node` next to
this module makes it.

The node's network isn't reachable from outside. Tests run commands on the node, or connect through
`Node.forward`.
"""

from __future__ import annotations

import ctypes
import os
import shutil
import signal
import socket
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import yaml
from lightkube import Client, KubeConfig

from tests.support.kubernetes.image import Builder
from tests.support.programs.etcd_binaries import REPOSITORY, etcd_release
from tests.support.programs.tools import coredns_programs, kubernetes_programs, system_program
from tests.support.tiers import require_root

SCRIPT = Path(__file__).with_name("kubernetes-node")
SYSTEM_PROGRAMS = ("busybox", "containerd", "ip", "nft", "nsenter", "openssl", "runc")
ADDRESS = "10.243.0.1"
"""The node's IP address."""
KEYDECK = "registry.example/keydeck:0.4.0"
"""The image that is built from this checkout. It also has the chart's default name."""
ETCD = "registry.example/etcd:v3.7.5"
"""An image with etcd, etcdctl and etcdutl. Like the official one, it has no shell."""
BUSYBOX = "localhost/busybox:node"
"""An image with `busybox`, which sleeps unless it is given a command."""
COMMAND_SECONDS_MAX = 900
CONNECT_SECONDS_MAX = 5


class Node:
    """A node whose /etc (changes only), /var/lib and /var/log are `etc`, `lib` and `log` in
    `directory`."""

    client: Client
    """An administrator's client. kubectl takes as much CPU time as 50 of its requests."""

    def __init__(self, directory: Path) -> None:
        require_root("a Kubernetes node")
        path = [kubernetes_programs(), coredns_programs(), etcd_release().etcd.parent]
        path += [Path(system_program(name)).parent for name in SYSTEM_PROGRAMS]
        self.directory = directory
        self._environment = {"PATH": ":".join(map(str, path)), "HOME": str(directory)}
        self._resources = ExitStack()
        self._forwarded: dict[tuple[str, int], int] = {}

    def up(self) -> None:
        """Start the node. It ends with this process at the latest."""
        self._script("up", str(os.getpid()))
        config = yaml.safe_load((self.directory / "etc/kubernetes/admin.conf").read_text())
        server = f"https://127.0.0.1:{self.forward(ADDRESS, 6443)}"
        config["clusters"][0]["cluster"]["server"] = server
        self.client = Client(KubeConfig.from_dict(config), field_manager="tests", trust_env=False)
        self._resources.callback(self.client.close)

    def down(self) -> None:
        """End all processes, and delete images and volumes. The logs stay."""
        self._resources.close()
        self._script("down")
        shutil.rmtree(self.directory / "lib", ignore_errors=True)

    # Commands

    def run(self, *command: str, text: str | None = None, fails: bool = False) -> str:
        """Run a command on the node, in the repository's root and with `text` as its input, and
        return its output. If `fails` is set, expect a failure and return the error output."""
        return self._script("run", *command, text=text, fails=fails)

    def kubectl(self, *arguments: str, text: str | None = None, fails: bool = False) -> str:
        return self.run("kubectl", *arguments, text=text, fails=fails)

    def helm(self, *arguments: str, fails: bool = False) -> str:
        return self.run("helm", *arguments, fails=fails)

    def apply(self, *manifests: dict[str, Any], fails: bool = False) -> str:
        return self.kubectl("apply", "-f", "-", text=yaml.safe_dump_all(manifests), fails=fails)

    @contextmanager
    def running(self, *command: str) -> Iterator[None]:
        """Run a command, such as `kubectl port-forward`, on the node until the block ends."""
        with (self.directory / "log/commands.log").open("ab") as log:
            process = subprocess.Popen(
                [SCRIPT, "run", self.directory, *command],
                cwd=REPOSITORY,
                env=self._environment,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        try:
            yield
        finally:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()

    def kill(self, daemon: str, signal: str = "KILL") -> None:
        """Signal kubelet, containerd, kube-proxy or coredns. It restarts a second after it ends."""
        self.run("sh", "-c", f"kill -{signal} $(cat /run/{daemon}.pid)")

    # Images

    def import_image(self, archive: Path) -> None:
        self._script("import", str(archive))

    def pack_image(self, name: str, *programs: str | Path) -> None:
        """Add an image that has only these programs."""
        self._script("pack", name, *map(str, programs))

    def tag_image(self, image: str, name: str) -> None:
        """Give an image another name, which must include the registry."""
        self.run("ctr", "--namespace=k8s.io", "images", "tag", "--force", image, name)

    # Network

    def forward(self, address: str, port: int) -> int:
        """Return a port on 127.0.0.1 that leads to the IP address of a pod, a Service or the node.
        Connections are made from the node, so those to a Service follow kube-proxy's rules."""
        if (address, port) not in self._forwarded:
            listener = self._resources.enter_context(socket.create_server(("127.0.0.1", 0)))
            self._resources.callback(listener.shutdown, socket.SHUT_RDWR)
            _in_thread(self._accept, listener, (address, port))
            self._forwarded[address, port] = listener.getsockname()[1]
        return self._forwarded[address, port]

    def _accept(self, listener: socket.socket, target: tuple[str, int]) -> None:
        """Move this thread, and so the threads that it starts, to the node's network."""
        with open(f"/proc/{int((self.directory / 'pid').read_text())}/ns/net") as namespace:
            assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0
        with suppress(OSError):  # the listener is shut down
            while True:
                _in_thread(_relay, listener.accept()[0], target)

    def _script(
        self, action: str, *arguments: str, text: str | None = None, fails: bool = False
    ) -> str:
        done = subprocess.run(
            [SCRIPT, action, self.directory, *arguments],
            cwd=REPOSITORY,
            env=self._environment,
            input=text or "",
            capture_output=True,
            text=True,
            timeout=COMMAND_SECONDS_MAX,
            check=False,
        )
        output = (done.stdout + done.stderr)[-4000:]
        assert (done.returncode != 0) == fails, f"{action} {' '.join(arguments)}\n{output}"
        return done.stderr if fails else done.stdout


@contextmanager
def running_node(directory: Path) -> Iterator[Node]:
    """Run a node that has the images KEYDECK, ETCD and BUSYBOX."""
    node, builder = Node(directory), Builder()
    archive = directory / "keydeck.tar"

    def build() -> None:
        builder.run("buildah", "push", builder.build(), f"docker-archive:{archive}:{KEYDECK}")

    try:
        with ThreadPoolExecutor(1) as thread:
            built = thread.submit(build)
            node.up()
            node.pack_image(ETCD, "etcd", "etcdctl", "etcdutl")
            built.result()
        node.import_image(archive)
        archive.unlink()
        node.tag_image(KEYDECK, "docker.io/library/keydeck:0.4.0")
        yield node
    finally:
        node.down()


def _in_thread(function: Any, *arguments: object) -> threading.Thread:
    thread = threading.Thread(target=function, args=arguments, daemon=True)
    thread.start()
    return thread


def _relay(client: socket.socket, target: tuple[str, int]) -> None:
    with client, suppress(OSError), socket.create_connection(target, CONNECT_SECONDS_MAX) as server:
        server.settimeout(None)
        requests = _in_thread(_copy, client, server)
        _copy(server, client)
        requests.join()


def _copy(source: socket.socket, target: socket.socket) -> None:
    with suppress(OSError):
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while data := source.recv(1 << 16):
            target.sendall(data)
    with suppress(OSError):
        target.shutdown(socket.SHUT_RDWR)
