"""Defines Keydeck's own version, and the version of etcd whose API it implements.

Clients use the etcd version to decide which features are available (spec/cluster.md §6). `/version`
and the log show both versions."""

import re

from kvserver import __version__

KEYDECK_VERSION = __version__
SERVER_VERSION = "3.7.5"
"""The etcd release that Keydeck reports, and that the tests compare it with. ARCHITECTURE.md says
how to follow a new one."""
CLUSTER_VERSION = "3.7.0"
STORAGE_VERSION = "3.7.0"
OWN_MINOR = (3, 7)
"""Major and minor number of `SERVER_VERSION`."""

_SEMVER = re.compile(r"([0-9]{1,18})\.([0-9]{1,18})\.[0-9]+(?:[-+].*)?")


def minor_version(text: str) -> tuple[int, int] | None:
    """Return (major, minor) of a semantic version, or None if the text isn't one."""
    match = _SEMVER.fullmatch(text)
    return (int(match[1]), int(match[2])) if match else None


assert minor_version(SERVER_VERSION) == minor_version(CLUSTER_VERSION) == OWN_MINOR
