"""Writes the console's audit log, which records every write to a cluster, and actions such as
signing in or revealing secrets.

A write's row is stored beforehand with the outcome `sent`, and updated when the response arrives.
If the console stops in between, the row keeps `sent`, which means that the outcome is unknown."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import Any

from django.conf import settings
from django.core.exceptions import PermissionDenied
from django.db.models import QuerySet
from django.http import HttpRequest
from django.utils.timezone import now

from console import config
from console.cluster_api import ClusterError, Denied, OutcomeUnknown, SignInRejected, Writer
from console.database.encoding import storable
from console.domain.roles import Role
from console.domain.values import masking
from console.equivalents.command import Tls
from console.equivalents.etcdctl import Etcdctl
from console.models import Account, AuditRow, Cluster
from console.monitoring.authors import record_author

Outcome = AuditRow.Outcome

REPEAT_INTERVAL = timedelta(minutes=1)
"""The minimum time between equal audit rows for revealed secrets or for a refused request. Without
this limit, a page that updates itself would add a row at every update."""

REFUSALS = {
    "INVALID_ARGUMENT",
    "FAILED_PRECONDITION",
    "NOT_FOUND",
    "ALREADY_EXISTS",
    "OUT_OF_RANGE",
    "PERMISSION_DENIED",
    "UNAUTHENTICATED",
    "RESOURCE_EXHAUSTED",
}
"""The gRPC codes that the audit log records as a refusal instead of a failure."""


@contextmanager
def recorded(
    request: HttpRequest,
    action: str,
    target: str,
    *,
    command: str = "",
    revision_before: int | None = None,
    writer: Writer | None = None,
) -> Iterator[AuditRow]:
    """Record a write to `request.cluster`, and the author of the revisions that it creates.

    The outcome is `done`, unless the `with` block sets another outcome, or fails before a write is
    applied. `writer` defaults to `request.writer`. Raises `PermissionDenied` if the account has
    lost the required role since the request began."""
    if hasattr(request, "required_role"):  # jobs check their account themselves
        _check_role(request)
    row = start_row(request, action, target, command=command, revision_before=revision_before)
    writer = writer or getattr(request, "writer", None)
    sent = writer.sent if writer else []
    earlier_count = len(sent)
    try:
        yield row
        if row.outcome == Outcome.SENT:
            row.outcome = Outcome.DONE
    except Exception as error:
        last_write = sent[-1] if len(sent) > earlier_count else None
        if isinstance(error, ClusterError):
            row.outcome = _outcome(error)
            row.detail = " · ".join(filter(None, [row.detail, error.message]))
        elif row.outcome == Outcome.SENT:
            row.outcome = Outcome.FAILED
            row.detail = type(error).__name__
        if last_write and (last_write.is_applied or last_write.is_unknown):
            row.outcome = Outcome.DONE if last_write.is_applied else Outcome.SENT
        raise
    finally:
        row.save()
        for write in sent[earlier_count:]:
            if writer and write.txn:
                record_author(writer.cluster, row.account_name, write.txn)


def _check_role(request: Any) -> None:
    account = request.user.current()
    role = account.role_on(request.cluster) if account else None
    if role is None or role < request.required_role:
        raise PermissionDenied("Your account no longer has the role that this change requires.")


def start_row(
    request: HttpRequest,
    action: str,
    target: str,
    *,
    command: str = "",
    revision_before: int | None = None,
) -> AuditRow:
    """Save and return an audit log row for a write that is about to be sent to a cluster. Its
    outcome is `sent` until the caller stores the real one."""
    row = _row(request, action, target, getattr(request, "cluster", None))
    row.command = command
    row.revision_before = revision_before
    row.save()
    return row


def note(
    request: HttpRequest,
    action: str,
    target: str,
    *,
    outcome: AuditRow.Outcome = Outcome.DONE,
    detail: str = "",
    cluster: Cluster | None = None,
    account_name: str | None = None,
) -> AuditRow:
    """Write an audit log row for an action in the console itself, such as a sign-in."""
    row = _row(request, action, target, cluster)
    row.outcome = outcome
    row.detail = detail
    if account_name is not None:
        row.account_name = account_name
    row.save()
    return row


def note_refused_sign_in(
    request: HttpRequest, name: str, account: Account | None, detail: str = ""
) -> None:
    """Record a refused sign-in under the account that was tried, so that its filter finds it."""
    row = _row(request, "sign in", name, None)
    row.account = account
    row.account_name = account.username if account else ""
    row.outcome = Outcome.REFUSED
    row.detail = detail
    row.save()


def note_roles(
    request: HttpRequest,
    account: Account,
    before: dict[Cluster, Role],
    after: dict[Cluster, Role],
    *,
    actor: str | None = None,
) -> None:
    """Write one row for each cluster on which the account's role has changed. `actor` replaces the
    name of the signed-in account."""
    for cluster in before | after:
        old, new = (
            roles[cluster].label if cluster in roles else "no role" for roles in (before, after)
        )
        if old != new:
            note(
                request,
                "change account role",
                account.username,
                detail=f"{cluster.name}: {old} → {new}",
                cluster=cluster,
                account_name=actor,
            )


def note_read(request: HttpRequest, action: str, target: str, detail: str = "") -> AuditRow:
    """Record a read of `request.cluster` in which secret values aren't masked, such as a
    download."""
    return note(request, action, target, detail=detail, cluster=getattr(request, "cluster", None))


def note_refusal(request: HttpRequest, reason: str, cluster: Cluster | None) -> None:
    """Record that a signed-in account wasn't allowed to make this request."""
    target = storable(f"{request.method} {request.path[:500]}")
    recent = _recent_rows(request)
    if request.method == "POST" or not recent.filter(action="request", target=target).exists():
        note(request, "request", target, outcome=Outcome.REFUSED, detail=reason, cluster=cluster)


def reveal(request: HttpRequest, target: str, action: str = "reveal secrets") -> None:
    """Record that the account sees secrets, and stop masking them for the rest of the request."""
    state = masking.current()
    if not state.is_revealed:
        query = request.GET.copy()
        query.pop("q", None)  # a search text may be a secret
        detail = f"{request.path}?{query.urlencode(safe='/')}"
        target = storable(target)
        if not _recent_rows(request).filter(action=action, target=target, detail=detail).exists():
            note_read(request, action, target, detail)
        state.is_revealed = True


def _recent_rows(request: HttpRequest) -> QuerySet[AuditRow]:
    """Return the account's recent rows, without those that a wrong clock dated far ahead."""
    period = now() - REPEAT_INTERVAL, now() + REPEAT_INTERVAL
    return AuditRow.objects.filter(account=request.user.pk, at__range=period)


def etcdctl_for(cluster: Cluster) -> Etcdctl:
    tls = Tls(
        has_ca=bool(cluster.tls_ca),
        has_certificate=bool(cluster.tls_certificate),
        uses_root_files=cluster.is_from_init and not cluster.user_name,
    )
    return Etcdctl(tuple(cluster.endpoint_list), cluster.user_name, tls)


def client_address(request: HttpRequest) -> str:
    return config.client_address(
        request.META.get("REMOTE_ADDR", ""),
        request.META.get("HTTP_X_FORWARDED_FOR", ""),
        settings.TRUSTED_PROXIES,
    )


def _row(request: HttpRequest, action: str, target: str, cluster: Cluster | None) -> AuditRow:
    account = request.user if isinstance(request.user, Account) else None
    return AuditRow(
        account=account,
        account_name=account.username if account else "",
        address=client_address(request),
        cluster=cluster,
        cluster_name=cluster.name if cluster else "",
        action=action,
        target=target,
    )


def _outcome(error: ClusterError) -> AuditRow.Outcome:
    if isinstance(error, OutcomeUnknown):
        return Outcome.SENT
    if isinstance(error, Denied | SignInRejected) or error.code in REFUSALS:
        return Outcome.REFUSED
    return Outcome.FAILED
