"""The exceptions that the console raises when a call to a cluster fails."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from kvserver.admin.batches import is_too_large
from kvserver.admin.endpoint_guard import NOWHERE, ONLY_FOREIGN
from kvserver.client import CallFailed, errors
from kvserver.errors import AuthFailed, NoSpace


class ClusterError(Exception):
    """A failed call. `message` is the server's text, or plain words for a failed connection. `code`
    is the name of the gRPC code, which pages don't show."""

    def __init__(self, code: str, message: str, endpoint: str) -> None:
        super().__init__(message)
        self.code = code
        self.message = message
        self.endpoint = endpoint

    @property
    def is_database_full(self) -> bool:
        return self.message == NoSpace.message


class Unreachable(ClusterError):
    """No endpoint answered in time."""


class NoLeader(Unreachable):
    """Members respond, but none has a leader, so requests that need a quorum would block."""


class OtherCluster(Unreachable):
    """The endpoints that respond report a different cluster ID than the connection has stored."""


class Compacted(ClusterError):
    """The requested revision has been compacted."""


class Denied(ClusterError):
    """The connection has no etcd user, or its user lacks permission for the request."""


class SignInRejected(ClusterError):
    """The cluster rejected the name or the password of the connection's etcd user."""


class TooLarge(ClusterError):
    """The response exceeds the console's maximum message size, or a request has more
    bytes or operations than the cluster allows."""


class Busy(ClusterError):
    """The console has too many large reads in progress (read_slots.py)."""


class OutcomeUnknown(ClusterError):
    """A write may or may not have been executed. Either no response arrived, or the cluster
    reported a full database, which it can do after it has applied the write."""


KINDS: dict[type[CallFailed], type[ClusterError]] = {
    errors.OutcomeUnknown: OutcomeUnknown,
    errors.Unavailable: Unreachable,
    errors.TlsFailed: Unreachable,
    errors.Compacted: Compacted,
    errors.Denied: Denied,
}


@contextmanager
def cluster_errors() -> Iterator[None]:
    """If the block raises the client's `CallFailed`, raise the matching `ClusterError` instead."""
    try:
        yield
    except CallFailed as error:
        raise domain_error(error) from None


def domain_error(error: CallFailed) -> ClusterError:
    """Return the `ClusterError` that corresponds to an error of the client."""
    if error.endpoint == str(NOWHERE) and not error.is_outcome_unknown:
        return OtherCluster(error.code.name, ONLY_FOREIGN, "")
    kind = KINDS.get(type(error), ClusterError)
    if kind is ClusterError and is_too_large(error):
        kind = TooLarge
    elif error.message == AuthFailed.message:
        kind = SignInRejected
    return kind(error.code.name, error.reason, error.endpoint)
