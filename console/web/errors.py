"""Error pages: each says what happened, what was tried and what to do next."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from django.http import HttpRequest, HttpResponse
from django.shortcuts import render
from django.utils.deprecation import MiddlewareMixin

from console.cluster_api import (
    ClusterError,
    Compacted,
    Denied,
    NoLeader,
    OutcomeUnknown,
    TooLarge,
    Unreachable,
)
from console.encryption import SecretLost
from console.web.key_urls import BadAddress

STATES: dict[type[ClusterError], tuple[str, int, str]] = {
    Unreachable: (
        "The cluster does not respond",
        503,
        "No endpoint could be reached in time; the overview shows why. Nothing was changed.",
    ),
    NoLeader: (
        "The cluster has no leader",
        503,
        "Some members respond, but not enough of them to elect a leader. Nothing was changed.",
    ),
    Compacted: (
        "This revision has been compacted",
        410,
        "The cluster no longer keeps the state asked for. The newest state is still there.",
    ),
    Denied: (
        "The cluster refuses this connection",
        403,
        "The etcd user of this connection may not do this, or could not sign in.",
    ),
    TooLarge: (
        "The answer is too large for a page",
        502,
        "The cluster answered with more than the console takes in one message.",
    ),
    OutcomeUnknown: (
        "It is not known whether this was written",
        504,
        "The write was sent and no answer came. Look at what is there before sending it again.",
    ),
    ClusterError: (
        "The cluster refused",
        502,
        "The call reached the cluster, which answered with an error. Nothing was changed.",
    ),
}


class FailedAttempt(Exception):
    """A `ClusterError` with the arguments of its error page."""

    def __init__(self, error: ClusterError, tried: str, context: dict[str, Any]) -> None:
        self.error, self.tried, self.context = error, tried, context


@contextmanager
def attempt(tried: str, **context: Any) -> Iterator[None]:
    """Turn a `ClusterError` in the `with` block into an error page. `tried` names the action."""
    try:
        yield
    except ClusterError as error:
        raise FailedAttempt(error, tried, context) from error


def cluster_error(
    request: HttpRequest, error: ClusterError, tried: str, **context: Any
) -> HttpResponse:
    """Render the error page for a failed call to a cluster. `tried` describes the failed action."""
    headline, status, explanation = STATES[type(error)]
    return render(
        request,
        "errors/cluster.html",
        {
            "title": headline,
            "headline": headline,
            "explanation": explanation,
            "error": error,
            "tried": tried,
            # Only a GET gets a retry link, so that no write is repeated.
            "retry": request.get_full_path() if request.method in {"GET", "HEAD"} else None,
            "is_compacted": isinstance(error, Compacted),
            "is_denied": isinstance(error, Denied),
            "is_without_quorum": isinstance(error, NoLeader | Unreachable),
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
    query = request.GET.copy()
    query["read"] = "serializable"
    return f"{request.path}?{query.urlencode()}"


def form_again(
    request: HttpRequest, template: str, error: ClusterError, context: dict[str, Any]
) -> HttpResponse:
    """Shows the form again, with its input and the reason for the failure."""
    headline, status, explanation = STATES[type(error)]
    context = context | {
        "failure": error,
        "headline": headline,
        "explanation": explanation,
        "is_denied": isinstance(error, Denied),
    }
    return render(request, template, context, status=status)


class ErrorPagesMiddleware(MiddlewareMixin):
    """Shows an error page for the errors that views don't handle."""

    def process_exception(self, request: HttpRequest, error: Exception) -> HttpResponse | None:
        if isinstance(error, BadAddress):
            return plain(request, "This address is not valid", sentence(error), 400)
        if isinstance(error, FailedAttempt):
            return cluster_error(request, error.error, error.tried, **error.context)
        if isinstance(error, ClusterError):
            return cluster_error(request, error, _tried(request))
        if isinstance(error, SecretLost):
            return plain(request, "A secret cannot be read", str(error), 500)
        return None


def _tried(request: HttpRequest) -> str:
    """Describe what the request tried to do, as the default wording for its error page."""
    doing = "Opening" if request.method in {"GET", "HEAD"} else "Sending a form to"
    return f"{doing} {request.path}"


def bad_request(request: HttpRequest, exception: Exception | None = None) -> HttpResponse:
    return plain(request, "This request makes no sense here", _message(exception), 400)


def permission_denied(request: HttpRequest, exception: Exception | None = None) -> HttpResponse:
    return plain(request, "You don't have permission to do this", _message(exception), 403)


def not_found(request: HttpRequest, exception: Exception | None = None) -> HttpResponse:
    text = _message(exception)
    # An unresolved URL's exception is a dump of the URLconf.
    return plain(request, "Page not found", "" if "tried" in text else text, 404)


def csrf_failure(request: HttpRequest, reason: str = "") -> HttpResponse:
    text = "The form was opened in another session. Nothing was changed: open it again."
    return plain(request, "This form has expired", text, 403)


def server_error(request: HttpRequest) -> HttpResponse:
    text = "The console failed on this page. The details are in its log."
    return plain(request, "Something went wrong", text, 500)


def plain(
    request: HttpRequest, headline: str, text: str, status: int, *, back: str = ""
) -> HttpResponse:
    """A simple error page. `back` is the address of a page of the console to continue with."""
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
    return f"{str(error)[:1].upper()}{str(error)[1:]}."
