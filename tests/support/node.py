"""A stand-in for kubelet, scheduler and volumes: runs the containers of pods as processes.

Each pod has a network namespace with an address on a bridge, and finds all others by their DNS
names in `/etc/hosts`. An image is a directory of programs that comes first on PATH. Volumes and
Secrets are directories; their mount paths are replaced in commands and variables. Needs root.

Owner: one thread (`Node._run`).
"""

from __future__ import annotations

import base64
import os
import re
import shutil
import signal
import subprocess
import threading
import urllib.error
import urllib.request
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from lightkube import ApiError, Client
from lightkube.resources.core_v1 import PersistentVolumeClaim, Pod, Secret
from lightkube.types import PatchType

from tests.support.missing import require_root
from tests.support.tools import system_program

LOOK_SECONDS = 0.5
NAMESPACES = Path("/etc/netns")
TOOLS = ("ip", "nsenter")
TERMINATION_MESSAGE = "/dev/termination-log"
KILL_SECONDS = 10.0


def check_requirements() -> None:
    require_root("namespaces")
    for tool in TOOLS:
        system_program(tool)


@dataclass
class RunningPod:
    """The processes of one pod."""

    namespace: str
    address: str
    directory: Path
    pending: list[Any]
    """Containers that haven't been started: first the init containers, then the main container."""
    process: subprocess.Popen[bytes] | None = None
    container: Any = None
    message: str = ""
    phase: str = "Pending"
    reported: tuple[str, bool] = ("", False)
    """The phase and readiness that were last reported to the API server."""
    killed_after: int = 0
    restarts: int = 0
    secrets: dict[str, Path] = field(default_factory=dict)
    environment: dict[str, str] = field(default_factory=dict)


class Node:
    """Runs all pods that exist in the API server, as local processes."""

    def __init__(self, client: Client, directory: Path, images: Mapping[str, Path]) -> None:
        self._client = client
        self._directory = directory
        self._images = images
        self._bridge = f"kd{os.getpid() % 100_000}"
        self._subnet = f"10.89.{os.getpid() % 250 + 1}"
        self._hosts = directory / "hosts"
        self._pods: dict[str, RunningPod] = {}
        self._names: dict[str, str] = {}
        """IP addresses of the pods, by DNS name."""
        self._last_address = 1
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, name="node", daemon=True)
        self.error: BaseException | None = None

    def start(self) -> None:
        self._directory.mkdir(parents=True)
        self._hosts.write_text("127.0.0.1 localhost\n")
        _ip(f"link add {self._bridge} type bridge forward_delay 0")
        _enable_without_address(self._bridge)
        _ip(f"route add local {self._subnet}.1 dev {self._bridge}")
        _ip(f"route add {self._subnet}.0/24 dev {self._bridge} src {self._subnet}.1")
        self._thread.start()

    def stop(self) -> None:
        self._stopped.set()
        self._thread.join()
        for pod in self._pods.values():
            if pod.process is not None and pod.process.poll() is None:
                pod.process.kill()
                pod.process.wait()
            _remove_namespace(pod.namespace)
        _ip(f"link del {self._bridge}")

    def log(self, pod: str) -> str:
        (directory,) = self._directory.glob(f"pods/{pod}-*")
        return (directory / "log").read_text(errors="replace")

    def run_in(self, name: str, command: Sequence[str]) -> str:
        """Run a command in a pod, with the container's environment, and return its output."""
        (running,) = [
            running
            for running in self._pods.values()
            if running.directory.name.rpartition("-")[0] == name
        ]
        done = subprocess.run(
            ["ip", "netns", "exec", running.namespace, "env", *command],
            env=running.environment,
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    def _run(self) -> None:
        try:
            while not self._stopped.wait(LOOK_SECONDS):
                self._sync_pods()
        except BaseException as error:
            self.error = error
            raise

    def _sync_pods(self) -> None:
        pods = {str(pod.metadata.uid): pod for pod in self._client.list(Pod, namespace="*")}
        if pods:
            self._secrets = {
                (secret.metadata.namespace, secret.metadata.name): secret.data or {}
                for secret in self._client.list(Secret, namespace="*")
            }
        for uid in self._pods.keys() - pods.keys():
            self._forget(uid)  # deleted by force
        for uid, pod in pods.items():
            if uid not in self._pods:
                if pod.metadata.deletionTimestamp is None:
                    self._pods[uid] = self._create(pod)
                else:
                    self._delete(pod)
            elif pod.metadata.deletionTimestamp is not None:
                self._end(uid, pod)
            else:
                self._advance(pod, self._pods[uid])
        self._remove_volumes()

    # Pod life cycle

    def _create(self, pod: Any) -> RunningPod:
        self._last_address += 1
        address = f"{self._subnet}.{self._last_address}"
        namespace = f"{self._bridge}-{self._last_address}"
        directory = self._directory / "pods" / f"{pod.metadata.name}-{self._last_address}"
        directory.mkdir(parents=True)
        _ip(f"netns add {namespace}")
        link = f"{self._bridge}v{self._last_address}"[-15:]
        _ip(f"link add {link} type veth peer name eth0 netns {namespace}")
        _ip(f"link set {link} master {self._bridge}")
        _enable_without_address(link)
        _ip(f"-n {namespace} addr add {address}/24 dev eth0")
        _ip(f"-n {namespace} link set lo up")
        _ip(f"-n {namespace} link set eth0 up")
        (NAMESPACES / namespace).mkdir(parents=True)
        (NAMESPACES / namespace / "hosts").symlink_to(self._hosts)
        if pod.spec.subdomain:
            name = f"{pod.spec.hostname}.{pod.spec.subdomain}.{pod.metadata.namespace}.svc"
            self._names[name] = address
            self._write_hosts()
        containers = [*(pod.spec.initContainers or []), *pod.spec.containers]
        return RunningPod(namespace, address, directory, containers)

    def _advance(self, pod: Any, running: RunningPod) -> None:
        """Start the pod's next container, or check the one that is running."""
        self._write_secrets(pod, running)
        code = running.process.poll() if running.process else None
        restarts = pod.spec.restartPolicy != "Never"
        if running.process is None or (code is not None and running.pending and code == 0):
            self._start_next(pod, running)
        elif code is not None and restarts:
            running.restarts += 1
            running.process = self._spawn(pod, running, running.container)
        elif code is not None:
            running.phase = "Failed" if code else "Succeeded"
            message = running.directory / "termination-message"
            running.message = message.read_text() if message.exists() else ""
        is_ready = running.phase == "Running" and code is None and _is_ready(running)
        if (running.phase, is_ready) != running.reported:
            self._report_status(pod, running, is_ready)

    def _start_next(self, pod: Any, running: RunningPod) -> None:
        running.container = running.pending.pop(0)
        running.process = self._spawn(pod, running, running.container)
        if not running.pending:
            running.phase = "Running"

    def _spawn(self, pod: Any, running: RunningPod, container: Any) -> subprocess.Popen[bytes]:
        paths = {TERMINATION_MESSAGE: str(running.directory / "termination-message")}
        for mount in container.volumeMounts or []:
            (volume,) = [
                candidate for candidate in pod.spec.volumes if candidate.name == mount.name
            ]
            if mount.mountPath != "/tmp":
                paths[mount.mountPath] = str(self._volume_directory(pod, running, volume))

        def located(text: str) -> str:
            for path, place in paths.items():
                text = text.replace(path, place)
            return text

        image = self._images.get(container.image)
        variables = {
            variable.name: located(self._value(pod, variable)) for variable in container.env or []
        }

        def expanded(text: str) -> str:
            return re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], text)

        words = [*container.command, *(container.args or [])]
        command = [expanded(located(word)) for word in words]
        if image is None:  # a real node would retry the pull forever
            command = ["sleep", "infinity"]
        environment = {
            "PATH": f"{image or ''}:{os.environ['PATH']}",
            "HOME": str(running.directory),
            "TMPDIR": str(running.directory),
            **variables,
        }
        running.environment = environment
        with (running.directory / "log").open("ab") as log:
            return subprocess.Popen(
                ["ip", "netns", "exec", running.namespace, "env", *command],
                env=environment,
                cwd=running.directory,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    def _value(self, pod: Any, variable: Any) -> str:
        if variable.valueFrom is None:
            return variable.value or ""
        if variable.valueFrom.fieldRef is not None:
            assert variable.valueFrom.fieldRef.fieldPath == "metadata.name"
            return str(pod.metadata.name)
        wanted = variable.valueFrom.secretKeyRef
        secret = self._client.get(Secret, wanted.name, namespace=pod.metadata.namespace)
        return base64.b64decode((secret.data or {})[wanted.key]).decode()

    def _report_status(self, pod: Any, running: RunningPod, is_ready: bool) -> None:
        state: dict[str, Any] = {"running": {}}
        if running.phase in ("Succeeded", "Failed"):
            code = int(running.phase == "Failed")
            state = {"terminated": {"exitCode": code, "message": running.message}}
        status = {
            "phase": running.phase,
            "podIP": running.address,
            "podIPs": [{"ip": running.address}],
            "conditions": [{"type": "Ready", "status": str(is_ready)}],
            "containerStatuses": [
                {
                    "name": pod.spec.containers[0].name,
                    "image": pod.spec.containers[0].image,
                    "imageID": "",
                    "ready": is_ready,
                    "restartCount": running.restarts,
                    "state": state,
                }
            ],
        }
        meta = pod.metadata
        try:
            self._client.patch(
                Pod.Status,
                meta.name,
                {"status": status},
                namespace=meta.namespace,
                patch_type=PatchType.MERGE,
            )
        except ApiError as error:
            if error.status.code != 404:
                raise
        running.reported = (running.phase, is_ready)

    def _end(self, uid: str, pod: Any) -> None:
        running = self._pods[uid]
        process = running.process
        if process is not None and process.poll() is None:
            running.killed_after += 1
            if running.killed_after == 1:
                process.send_signal(signal.SIGTERM)
            elif running.killed_after * LOOK_SECONDS > KILL_SECONDS:
                process.kill()
            return
        self._forget(uid)
        self._delete(pod)

    def _delete(self, pod: Any) -> None:
        meta = pod.metadata
        try:
            self._client.delete(Pod, meta.name, namespace=meta.namespace, grace_period=0)
        except ApiError as error:
            if error.status.code != 404:
                raise

    def _forget(self, uid: str) -> None:
        running = self._pods.pop(uid)
        if running.process is not None and running.process.poll() is None:
            running.process.kill()
            running.process.wait()
        _remove_namespace(running.namespace)
        self._names = {n: a for n, a in self._names.items() if a != running.address}
        self._write_hosts()

    def _write_hosts(self) -> None:
        # Write in place, because the namespaces have this file mounted.
        lines = [f"{address} {name}" for name, address in self._names.items()]
        self._hosts.write_text("\n".join(["127.0.0.1 localhost", *lines, ""]))

    # Volumes

    def _volume_directory(self, pod: Any, running: RunningPod, volume: Any) -> Path:
        if volume.secret is not None:
            return running.secrets[volume.secret.secretName]
        if volume.persistentVolumeClaim is None:
            place = running.directory / volume.name
            place.mkdir(exist_ok=True)
            return place
        name = volume.persistentVolumeClaim.claimName
        namespace = pod.metadata.namespace
        claim = self._client.get(PersistentVolumeClaim, name, namespace=namespace)
        assert claim.metadata is not None
        place = self.claim_directory(str(claim.metadata.uid))
        place.mkdir(parents=True, exist_ok=True)
        return place

    def claim_directory(self, uid: str) -> Path:
        return self._directory / "volumes" / uid

    def _remove_volumes(self) -> None:
        claims = self._client.list(PersistentVolumeClaim, namespace="*")
        known = {str(claim.metadata.uid) for claim in claims if claim.metadata}
        places = self._directory / "volumes"
        for place in places.iterdir() if places.exists() else ():
            if place.name not in known:
                shutil.rmtree(place, ignore_errors=True)

    def _write_secrets(self, pod: Any, running: RunningPod) -> None:
        """Write the pod's Secrets to files, and update those that have changed, as kubelet does."""
        for volume in pod.spec.volumes or []:
            if volume.secret is None:
                continue
            name = volume.secret.secretName
            found = self._secrets.get((pod.metadata.namespace, name))
            if found is None:
                continue  # the Secret was deleted, and the pod will be too
            place = running.secrets.setdefault(name, running.directory / f"secret-{name}")
            place.mkdir(exist_ok=True)
            for key, value in found.items():
                content, file = base64.b64decode(value), place / key
                if not file.exists() or file.read_bytes() != content:
                    (place / ".new").write_bytes(content)
                    (place / ".new").rename(file)


def _is_ready(running: RunningPod) -> bool:
    """Whether the container passes its readiness probe."""
    probe = running.container.readinessProbe
    if probe is None:
        return True
    if probe.httpGet is None:
        return True
    named = {port.name: port.containerPort for port in running.container.ports or []}
    port = named.get(probe.httpGet.port, probe.httpGet.port)
    url = f"http://{running.address}:{port}{probe.httpGet.path}"
    try:
        with urllib.request.urlopen(url, timeout=2) as answer:
            return bool(answer.status == 200)
    except (OSError, urllib.error.URLError):
        return False


def _enable_without_address(link: str) -> None:
    """Bring a link up without giving it an IPv6 link-local address. Any address change on the
    machine makes Chromium, in concurrent browser tests, abort with ERR_NETWORK_CHANGED."""
    if Path("/proc/sys/net/ipv6").exists():
        _ip(f"link set {link} addrgenmode none")
    _ip(f"link set {link} up")


def _remove_namespace(name: str) -> None:
    _ip(f"netns del {name}")
    shutil.rmtree(NAMESPACES / name, ignore_errors=True)


def _ip(words: str) -> None:
    done = subprocess.run(["ip", *words.split()], capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"ip {words}: {done.stderr}"


def image_directory(place: Path, programs: Mapping[str, Sequence[str]]) -> Path:
    """Create a fake container image: a directory with one shell script for each of `programs`."""
    place.mkdir(parents=True)
    for name, command in programs.items():
        script = place / name
        script.write_text(f'#!/bin/sh\nexec {" ".join(command)} "$@"\n')
        script.chmod(0o755)
    return place


@contextmanager
def running_node(client: Client, directory: Path, images: Mapping[str, Path]) -> Iterator[Node]:
    node = Node(client, directory, images)
    node.start()
    try:
        yield node
    finally:
        node.stop()
    assert node.error is None, node.error
