"""Finds out which server an image contains, and whether a cluster can change to it
(spec/operator.md R8). The image's name says nothing, so a pod runs `etcd --version`."""

from __future__ import annotations

import re

from lightkube import ApiError
from lightkube.resources.core_v1 import Pod

from kvserver.platform.clock import Clock
from kvserver.tools.operator import manifests
from kvserver.tools.operator.objects import Objects, Refused
from kvserver.tools.operator.pods import pod_problem, termination
from kvserver.tools.operator.spec import ClusterSpec
from kvserver.tools.operator.state import Image

_VERSION = re.compile(r"^etcd Version: 3\.(\d+)\.", re.MULTILINE)
MINOR_MIN = 5


def judge(name: str, output: str, cluster_version: str, announced: bool) -> Image:
    """Describe the image `name`, whose `etcd --version` printed `output`. `cluster_version` is the
    lowest version of the members, or "". `announced` says whether a downgrade is in progress."""
    found = _VERSION.search(output)
    if found is None or int(found[1]) < MINOR_MIN:
        return Image(name, problem=f"it contains neither Keydeck nor etcd 3.{MINOR_MIN} or later")
    if "Keydeck Version:" in output:  # it can join a cluster of any version
        return Image(name, program="keydeck")
    target = int(found[1])
    current = int(cluster_version.split(".")[1]) if cluster_version else target
    if abs(target - current) > 1:
        between = current + (1 if target > current else -1)
        problem = f"3.{current} can't change to 3.{target} directly. Use etcd 3.{between} first"
        return Image(name, program="etcd", problem=problem)
    is_downgrade = target < current and not announced
    return Image(name, program="etcd", downgrade_to=f"3.{target}.0" if is_downgrade else "")


class ImageCheck:
    """Runs `etcd --version` in one cluster's new image, and remembers the output."""

    def __init__(self, objects: Objects, clock: Clock) -> None:
        self._objects = objects
        self._clock = clock
        self._outputs: dict[str, str] = {}

    def check(self, spec: ClusterSpec, cluster_version: str, announced: bool) -> Image:
        """Advance the check of `spec.image`, and return what is known so far."""
        try:
            problem = "" if spec.image in self._outputs else self._advance(spec)
        except (ApiError, Refused) as error:
            problem = str(error)
        if spec.image not in self._outputs:
            return Image(spec.image, problem=problem)
        return judge(spec.image, self._outputs[spec.image], cluster_version, announced)

    def cancel(self, spec: ClusterSpec) -> None:
        """Delete the pod of an unfinished check."""
        self._outputs.clear()
        if pod := self._objects.version_pod(spec):
            self._objects.delete(Pod, pod.metadata.name)

    def _advance(self, spec: ClusterSpec) -> str:
        """Create, read or delete the pod. Return why it doesn't run, or ""."""
        pod = self._objects.version_pod(spec)
        if pod is None:
            self._objects.create(manifests.version_pod(spec))
            return ""
        is_current = pod.metadata.annotations.get(manifests.REVISION) == manifests.revision(spec)
        ended = termination(pod, manifests.SERVER)
        if is_current and ended and ended.exitCode == 0:
            self._outputs = {spec.image: self._objects.log(pod.metadata.name, manifests.SERVER)}
        elif is_current and pod.status.phase not in ("Succeeded", "Failed"):
            return pod_problem(pod, self._clock.wall())
        self._objects.delete(Pod, pod.metadata.name)
        return ""
