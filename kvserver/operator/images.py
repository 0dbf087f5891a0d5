"""Checks a new container image before the members change to it (spec/operator.md R8).

An image's name doesn't prove which server and version it contains. So the operator runs `etcd
--version` in a temporary pod; both Keydeck's and etcd's images have that command.
"""

from __future__ import annotations

import re

from lightkube import ApiError
from lightkube.resources.core_v1 import Pod

from kvserver.operator import manifests
from kvserver.operator.objects import FORBIDDEN, INVALID, Objects, Refused
from kvserver.operator.pods import pod_problem, termination
from kvserver.operator.spec import ClusterSpec
from kvserver.operator.state import Image
from kvserver.platform.clock import Clock

_VERSION = re.compile(r"^etcd Version: 3\.(?P<minor>\d+)\.", re.MULTILINE)
MINOR_MIN = 5
"""The oldest supported minor version of etcd 3."""
RESOURCES = {
    "limits": {"cpu": "1", "memory": "256Mi"},
    "requests": {"cpu": "10m", "memory": "64Mi"},
}
"""The resources of the pod that prints the version. They are small, because nodes and quotas may
have no room for another pod of a member's size."""


def evaluate_image(name: str, output: str, cluster_version: str) -> Image:
    """Return which server the image `name` contains, and whether the cluster can change to it.

    `output` is the output of `etcd --version` in that image. `cluster_version` is the lowest
    version among the members, or "" if that is unknown."""
    version = _VERSION.search(output)
    if version is None or int(version["minor"]) < MINOR_MIN:
        return Image(name, problem=f"it contains neither Keydeck nor etcd 3.{MINOR_MIN} or later")
    if "Keydeck Version:" in output:  # Keydeck can take over a member of any version
        return Image(name, program="keydeck")
    target = int(version["minor"])
    current = int(cluster_version.split(".")[1]) if cluster_version else target
    problem = ""
    if target < current:
        problem = (
            f"the operator doesn't downgrade 3.{current} to 3.{target}. Instead, restore a backup"
            f' of version 3.{target}; see "Change a cluster" in the Kubernetes guide'
        )
    elif target > current + 1:
        problem = f"3.{current} can't change to 3.{target} directly. Use etcd 3.{current + 1} first"
    return Image(name, program="etcd", problem=problem)


class ImageCheck:
    """Runs `etcd --version` in one cluster's new image, and remembers the output."""

    def __init__(self, objects: Objects, clock: Clock) -> None:
        self._objects = objects
        self._clock = clock
        self._outputs: dict[str, str] = {}

    def check(self, spec: ClusterSpec, cluster_version: str) -> Image:
        """Take the next step of the check of `spec.image`, without waiting for the pod.

        The result has no `program` until the pod has printed a supported version. `cluster_version`
        is the lowest version among the members, or "" if that is unknown."""
        try:
            problem = "" if spec.image in self._outputs else self._advance(spec)
        except (ApiError, Refused) as error:
            problem = str(error)
        if spec.image not in self._outputs:
            return Image(spec.image, problem=problem)
        return evaluate_image(spec.image, self._outputs[spec.image], cluster_version)

    def cancel(self, spec: ClusterSpec) -> None:
        """Delete the pod of an unfinished check."""
        self._outputs.clear()
        if pod := self._objects.version_pod(spec):
            self._objects.delete(Pod, pod.metadata.name)

    def _advance(self, spec: ClusterSpec) -> str:
        """Create the pod that prints the version, or read its output and delete it once it has
        ended. Return the reason why the pod doesn't run, or "" if there is no problem."""
        pod = self._objects.version_pod(spec)
        if pod is None:
            self._start(spec)
            return ""
        is_current = pod.metadata.annotations.get(manifests.REVISION) == manifests.revision(spec)
        ended = termination(pod, manifests.SERVER)
        if is_current and ended and ended.exitCode == 0:
            self._outputs = {spec.image: self._objects.log(pod.metadata.name, manifests.SERVER)}
        elif is_current and pod.status.phase not in ("Succeeded", "Failed"):
            return pod_problem(pod, self._clock.wall())
        self._objects.delete(Pod, pod.metadata.name)
        return ""

    def _start(self, spec: ClusterSpec) -> None:
        try:
            self._objects.create(manifests.version_pod(spec, RESOURCES))
        except ApiError as error:
            if error.status.code not in (*INVALID, FORBIDDEN):
                raise
            # Try again with the members' resources, because the namespace's LimitRange and policies
            # are known to allow those.
            self._objects.create(manifests.version_pod(spec, spec.resources))
