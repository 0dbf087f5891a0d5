"""The spec of a cluster of three members, and observations of it."""

from kvserver.admin.health.facts import MemberStatus, Observation
from kvserver.operator.spec import ClusterSpec
from kvserver.operator.status import known_members

SPEC = ClusterSpec.parse(
    {
        "apiVersion": "v1",
        "kind": "EtcdCluster",
        "metadata": {"name": "c", "namespace": "n", "uid": "u"},
        "spec": {"image": "keydeck"},
    }
)
NAMES = ("c-a", "c-b", "c-c")
LISTED = {
    "members": [{"name": name, "id": str(i), "learner": False} for i, name in enumerate(NAMES, 1)]
}
SILENT = Observation(known_members(SPEC, LISTED, ()))
LEADING = MemberStatus("3.7.5", 1, 1, 0, 1, 2, 9, 9, 1, False, ())
