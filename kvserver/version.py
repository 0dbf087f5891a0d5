"""Versions: the etcd release whose API is implemented, and Keydeck's own.

Clients decide by the former which features they use (spec/cluster.md §6); `/version` and the log
contain both.
"""

import re

from kvserver import __version__

KEYDECK_VERSION = __version__
SERVER_VERSION = "3.7.5"
CLUSTER_VERSION = "3.7.0"
STORAGE_VERSION = "3.7.0"
OWN_MINOR = (3, 7)
"""Major and minor number of `SERVER_VERSION`."""

_SEMVER = re.compile(r"([0-9]{1,18})\.([0-9]{1,18})\.[0-9]+(?:[-+].*)?")


def minor_version(text: str) -> tuple[int, int] | None:
    """Return (major, minor) of a semantic version, or None if the text isn't one."""
    match = _SEMVER.fullmatch(text)
    return (int(match[1]), int(match[2])) if match else None


assert minor_version(SERVER_VERSION) == OWN_MINOR
