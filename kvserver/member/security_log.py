"""Logs failed logins and denied requests, with the user and the client's address
(spec/observability.md §6).

If etcd logs the same event, its message and error text are used, so that existing alerts keep
working. Repetitions are limited for each user and host, so one client's flood hides no other
client."""

from __future__ import annotations

from typing import Any, Final

from kvserver import errors
from kvserver.apply.redacted import redacted
from kvserver.auth.intervals import OPEN_END
from kvserver.member.event_log import NAME_LENGTH_MAX
from kvserver.observability.logs import Logger
from kvserver.proto import rpc_pb2
from kvserver.transport.remote import Remote

DENIALS: Final = (errors.PermissionDenied, errors.UserEmpty, errors.UserNotFound)
"""The errors of a permission check that deny a request. Others only make a client log in again."""
PROBED_KEYS: Final = (b"health", b"\0")
ALARM_METHOD: Final = "/etcdserverpb.Maintenance/Alarm"
PROBED_METHODS: Final = ("/etcdserverpb.Maintenance/Status", "/etcdserverpb.Cluster/MemberList")


def log_failed_login(
    log: Logger, user: str, remote: Remote, error: errors.RequestError, *, is_known: bool
) -> None:
    """`is_known` says whether the user exists. All unknown names share one limit for each host."""
    source = user if is_known else "", remote.host
    name = user[:NAME_LENGTH_MAX]
    message = "invalid authentication was requested"
    is_written = log.warn_from(
        source, message, user=name, remote=remote.address, error=_error_text(error)
    )
    if is_written and is_known and isinstance(error, errors.AuthFailed):
        log.info("invalid password", user_name=name, remote=remote.address)


def log_denied_request(
    log: Logger, user: str, remote: Remote, error: errors.RequestError, method: str, request: Any
) -> None:
    """Log a request that was denied without being proposed, unless it is a health probe."""
    is_health_check = method == ALARM_METHOD and isinstance(error, errors.UserEmpty)
    if not is_health_check and not _is_probe(method, request):
        fields = {"method": method, "request": redacted(request)}
        log_failed_request(log, "denied a request", user, remote, error, fields)


def log_failed_request(
    log: Logger,
    message: str,
    user: str,
    remote: Remote | None,
    error: errors.RequestError,
    fields: dict[str, Any],
) -> None:
    """`remote` is None if the request was sent to another member."""
    log.warn_from(
        (user, remote.host if remote else ""),
        message,
        user=user[:NAME_LENGTH_MAX],
        remote=remote.address if remote else "",
        **fields,
        error=_error_text(error),
    )


def _is_probe(method: str, request: Any) -> bool:
    """Whether a request has a form with which tools test a member or their own access. None of
    these returns an application's keys. A client can't declare a request to be a probe, because an
    attacker would do so too."""
    if isinstance(request, rpc_pb2.WatchCreateRequest):
        return OPEN_END < request.range_end <= request.key  # an empty range
    if isinstance(request, rpc_pb2.RangeRequest):
        if not request.range_end:
            return request.key in PROBED_KEYS
        is_all_keys = request.key == request.range_end == OPEN_END and not request.limit
        return request.count_only and (is_all_keys or request.range_end == request.key + b"\0")
    return method in PROBED_METHODS


def _error_text(error: errors.RequestError) -> str:
    """etcd logs these errors with another prefix than it sends to clients."""
    if isinstance(error, (errors.AuthFailed, errors.PermissionDenied, errors.UserEmpty)):
        return error.message.replace("etcdserver:", "auth:")
    return error.message
