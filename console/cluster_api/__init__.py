"""All access to clusters. It makes gRPC calls, and returns immutable records or raises one of a few
errors.

A `Reader` has no method that changes anything. Views for GET requests get one, so that opening a
page can't write. A `Writer` is a `Reader` that can. Only this package makes calls and uses
protobuf messages.
"""

from console.cluster_api.client_pool import check_endpoint, clients
from console.cluster_api.errors import (
    ClusterError,
    Compacted,
    Denied,
    NoLeader,
    OutcomeUnknown,
    RuleViolation,
    TooLarge,
    Unreachable,
)
from console.cluster_api.reader import Reader
from console.cluster_api.writer import Writer

__all__ = [
    "ClusterError",
    "Compacted",
    "Denied",
    "NoLeader",
    "OutcomeUnknown",
    "Reader",
    "RuleViolation",
    "TooLarge",
    "Unreachable",
    "Writer",
    "check_endpoint",
    "clients",
]
