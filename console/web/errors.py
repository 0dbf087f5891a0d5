"""Error pages: each says what happened, what was tried and what to do next."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from django.contrib import messages
from django.core.exceptions import PermissionDenied
from django.db import DataError, OperationalError
from django.http import HttpRequest, HttpResponse
from django.shortcuts import redirect, render
from django.utils.deprecation import MiddlewareMixin
from django_htmx.http import HttpResponseClientRedirect

from console.audit_log import note_refusal
from console.cluster_api import (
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
from console.cluster_api.identity import describe_user
from console.database.encoding import explain_encoding
from console.domain.disk_space import DISK_FULL, is_disk_full
from console.domain.transfer.differences import BadPlan
from console.encryption import SecretLost
from console.jobs.transfer.plan import Expired
from console.web import setup_errors
from console.web.key_urls import InvalidInput

# The headline, HTTP status and explanation for each kind of error.
STATES: dict[type[ClusterError], tuple[str, int, str]] = {
    Unreachable: (
        "The cluster isn't responding",
        503,
        "No endpoint could be reached in time.",
    ),
    OtherCluster: (
        "Another cluster responds",
        503,
        "The request wasn't sent. If the cluster was restored or replaced, an admin can confirm"
        " that in the connection's settings.",
    ),
    NoLeader: (
        "The cluster has no leader",
        503,
        "Some members respond, but not enough of them to elect a leader.",
    ),
    Compacted: (
        "This revision has been compacted",
        410,
        "This revision is no longer available. You can still read the latest revision.",
    ),
    Denied: (
        "Access denied by the cluster",
        403,
        "This connection's etcd user doesn't have permission.",
    ),
    SignInRejected: (
        "Credentials rejected",
        403,
        "The cluster doesn't accept the name or the password of the etcd user.",
    ),
    TooLarge: (
        "The request or its response is too large",
        502,
        "It exceeds a limit of the cluster or of the console.",
    ),
    Busy: (
        "The console is busy",
        503,
        "Other pages are reading a lot of data. Try again shortly.",
    ),
    OutcomeUnknown: (
        "The outcome is unknown",
        504,
        "The cluster didn't confirm the request.",
    ),
    ClusterError: (
        "The cluster rejected the request",
        502,
        "The cluster received the request and returned an error.",
    ),
}

OUTCOMES = {
    "applied": "The change was applied before this error occurred.",
    "partly-applied": "Only the earlier steps of the change were applied.",
    "unknown": "The change may or may not have been applied. Check before you try again.",
    "unchanged": "Nothing was changed.",
    "": "",
}


def _outcome(request: HttpRequest) -> str:
    """Return the key of OUTCOMES that says whether a failed request has changed the cluster.

    For a request that can't write, return "" instead of "unchanged". Such a request may follow the
    redirect after a successful write, so "Nothing was changed" would mislead the user."""
    writer = getattr(request, "writer", None)
    if writer is None:
        return ""
    if any(write.is_unknown for write in writer.sent):
        return "unknown"
    if any(write.is_applied for write in writer.sent):
        return "applied" if writer.sent[-1].is_applied else "partly-applied"
    return "unchanged"


def _texts_and_status(request: HttpRequest, error: ClusterError) -> tuple[dict[str, str], int]:
    """The texts and the status of an error page."""
    headline, status, explanation = STATES[type(error)]
    if error.is_database_full:
        headline = "The database is full"
        status = 507
        explanation = (
            "The cluster has reached its quota, or has stopped this etcd user because its writes "
            "would fill the database. Overview shows which, and what to do."
        )
    elif error.message.endswith("is a future revision"):
        headline = "This revision doesn't exist yet"
        status = 404
        explanation = "Enter an earlier revision."
    elif isinstance(error, Denied) and (cluster := getattr(request, "cluster", None)):
        explanation = f"{describe_user(cluster)} doesn't have permission."
    outcome = "unknown" if isinstance(error, OutcomeUnknown) else _outcome(request)
    if outcome == "applied":
        headline = "Saved, but the result can't be shown"
    explanation = f"{explanation} {OUTCOMES[outcome]}".rstrip()
    return {"headline": headline, "explanation": explanation, "outcome": outcome}, status


class AlreadyDone(Exception):
    """Raised by a confirmation that has nothing left to do, for example after Back or in a second
    tab. The middleware redirects to the page `url`, and shows `notice` there."""

    def __init__(self, notice: str, url: str) -> None:
        self.notice = notice
        self.url = url


class FailedAttempt(Exception):
    """A `ClusterError` with the arguments of its error page."""

    def __init__(self, error: ClusterError, tried: str, context: dict[str, Any]) -> None:
        self.error = error
        self.tried = tried
        self.context = context


@contextmanager
def attempt(tried: str, **context: Any) -> Iterator[None]:
    """Turn a `ClusterError` in the `with` block into `FailedAttempt`, for which the middleware
    shows an error page. `tried` names the action, and `context` is passed to the template."""
    try:
        yield
    except ClusterError as error:
        raise FailedAttempt(error, tried, context) from error


def cluster_error(
    request: HttpRequest, error: ClusterError, tried: str, **context: Any
) -> HttpResponse:
    """Render the error page for a failed call to a cluster. `tried` names the action, for example
    "Reading the key"."""
    texts, status = _texts_and_status(request, error)
    return render(
        request,
        "errors/cluster.html",
        {
            **texts,
            "title": texts["headline"],
            "error": error,
            "tried": tried,
            # Only a GET gets a retry link, so that no write is repeated.
            "retry": request.get_full_path() if request.method in {"GET", "HEAD"} else None,
            "is_revision_absent": isinstance(error, Compacted) or status == 404,
            "is_denied": isinstance(error, Denied),
            "is_rejected": isinstance(error, SignInRejected),
            "is_other_cluster": isinstance(error, OtherCluster),
            "is_without_quorum": type(error) in (NoLeader, Unreachable),
            "stale_url": _stale_url(request) if isinstance(error, NoLeader) else "",
            **context,
        },
        status=status,
    )


def _stale_url(request: HttpRequest) -> str:
    """Return a URL that retries the current key page with serializable reads, which need no quorum.
    Return "" if the page doesn't show keys."""
    match = request.resolver_match
    if request.method != "GET" or match is None or match.url_name not in {"keys", "key"}:
        return ""
    if request.GET.get("read") == "serializable":
        return ""
    query = request.GET.copy()
    query["read"] = "serializable"
    return f"{request.path}?{query.urlencode()}"


def form_again(
    request: HttpRequest, template: str, error: ClusterError, context: dict[str, Any]
) -> HttpResponse:
    """Shows the form again, with its input and the reason for the failure."""
    texts, status = _texts_and_status(request, error)
    context = context | {
        "failure": error,
        **texts,
        "is_denied": isinstance(error, Denied),
        "is_rejected": isinstance(error, SignInRejected),
    }
    return render(request, template, context, status=status)


class ErrorPagesMiddleware(MiddlewareMixin):
    """Shows an error page for the errors that views don't handle."""

    def process_exception(self, request: HttpRequest, error: Exception) -> HttpResponse | None:
        if isinstance(error, AlreadyDone):
            messages.info(request, error.notice)
            if request.headers.get("HX-Request"):  # or htmx would show the page in the dialog
                return HttpResponseClientRedirect(error.url)
            return redirect(error.url)
        if isinstance(error, PermissionDenied):
            note_refusal(request, str(error), getattr(request, "cluster", None))
            return permission_denied(request, error)
        if isinstance(error, InvalidInput):
            return plain(request, "This address is not valid", sentence(error), 400)
        if isinstance(error, BadPlan):
            return plain(request, "This change can't be previewed", sentence(error), 422)
        if isinstance(error, Expired):
            text = (
                "A preview is kept for an hour, and a change can be undone for a day. Preview the "
                "change again, or restore older versions under History."
            )
            return plain(request, "This preview has expired", text, 410)
        if isinstance(error, FailedAttempt):
            return cluster_error(request, error.error, error.tried, **error.context)
        if isinstance(error, ClusterError):
            return cluster_error(request, error, _tried(request))
        if isinstance(error, DataError):  # PostgreSQL rejects NUL characters and overlong text
            text = explain_encoding(error) or "A field is too long or contains a NUL character."
            return plain(request, "Invalid input", text, 400)
        if isinstance(error, SecretLost):
            return plain(request, "A stored secret can't be read", str(error), 500)
        return None


def _tried(request: HttpRequest) -> str:
    """Describe what the request tried to do, as the default wording for its error page."""
    doing = "Opening" if request.method in {"GET", "HEAD"} else "Sending a form to"
    return f"{doing} {request.path}"


def bad_request(request: HttpRequest, exception: Exception | None = None) -> HttpResponse:
    if is_disk_full(exception):  # Django takes a session that it can't save for a deleted one
        return server_error(request)
    return plain(request, "Invalid request", _message(exception), 400)


def permission_denied(request: HttpRequest, exception: Exception | None = None) -> HttpResponse:
    return plain(request, "You don't have permission to do this", _message(exception), 403)


def not_found(request: HttpRequest, exception: Exception | None = None) -> HttpResponse:
    text = _message(exception)
    # Hide Django's message for an unknown URL, because it lists all URL patterns. That message is
    # recognized by the word "tried".
    if text.endswith("matches the given query."):  # from get_object_or_404
        text = "It may have been removed or renamed, or the address may be mistyped."
    return plain(request, "Page not found", "" if "tried" in text else text, 404)


def csrf_failure(request: HttpRequest, reason: str = "") -> HttpResponse:
    if reason.startswith("Origin checking failed"):
        return setup_errors.rejected_origin(request)
    text = "The form was opened in another session. Nothing was changed. Reload it and try again."
    return plain(request, "This form has expired", text, 403)


def server_error(request: HttpRequest) -> HttpResponse:
    outcome = _outcome(request)
    # Don't claim that nothing was changed, because the request may have started a job that writes.
    outcome = "" if outcome == "unchanged" else OUTCOMES[outcome]
    if is_disk_full(sys.exception()):
        return setup_errors.disk_full(outcome)
    if isinstance(sys.exception(), OperationalError):
        return setup_errors.database_unavailable()
    text = "An internal error occurred. See the console's log for details."
    return plain(request, "Something went wrong", f"{text} {outcome}".rstrip(), 500)


def plain(
    request: HttpRequest, headline: str, text: str, status: int, *, back: str = ""
) -> HttpResponse:
    """Render a simple error page. `back` is the URL of a console page to link to."""
    is_get = request.method in {"GET", "HEAD"}
    context = {
        "title": headline,
        "headline": headline,
        "text": text,
        "status": status,
        "back": back,
        "retry": request.get_full_path() if status >= 500 and is_get else None,
    }
    return render(request, "errors/plain.html", context, status=status)


def _message(exception: Exception | None) -> str:
    return str(exception) if exception else ""


def sentence(error: Exception) -> str:
    """Return an error's message with a capital first letter and a full stop."""
    if isinstance(error, OSError) and is_disk_full(error):
        return DISK_FULL
    return f"{str(error)[:1].upper()}{str(error)[1:].removesuffix('.')}."
