"""The only package of the console that calls clusters. It makes gRPC calls and returns the results
as immutable records.

A `Reader` can only read, and a `Writer` can also write. Views get only a `Reader` for GET requests,
so opening a page can't change a cluster.

A connection (the model `Cluster`) is the saved endpoints and credentials of one cluster. It stores
the ID of the first cluster that responds, and then uses only endpoints that report this ID. The
client URLs that members advertise are used only for calls to one particular member.
"""

from console.cluster_api.client_pool import check_endpoint, clients, endpoint_spellings
from console.cluster_api.errors import (
    Busy,
    ClusterError,
    Compacted,
    Denied,
    NoLeader,
    OtherCluster,
    OutcomeUnknown,
    SignInRejected,
    TooLarge,
    Unreachable,
)
from console.cluster_api.reader import Reader
from console.cluster_api.writer import Writer

__all__ = [
    "Busy",
    "ClusterError",
    "Compacted",
    "Denied",
    "NoLeader",
    "OtherCluster",
    "OutcomeUnknown",
    "Reader",
    "SignInRejected",
    "TooLarge",
    "Unreachable",
    "Writer",
    "check_endpoint",
    "clients",
    "endpoint_spellings",
]
