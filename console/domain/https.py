"""Decides which certificates alerts and single sign-on accept, and explains rejections.

apprise creates its TLS contexts itself, and has no option for them. So importing this module
replaces two methods of `ssl.SSLContext`, which every library uses."""

from __future__ import annotations

import os
import re
import ssl
from functools import cache
from typing import Any

from kvserver.client.authorities import system_authorities
from kvserver.platform.system import temporary_copy

VERIFY_FAILED = re.compile(r"certificate verify failed: ([A-Za-z -]*[A-Za-z])")
"""Matches OpenSSL's reason, without the host name that may follow it."""


def verify_option() -> str | bool:
    """Return the argument `verify` for `requests`. If one of that library's variables configures a
    CA, the result is True, with which `requests` trusts only that CA."""
    if os.environ.get("REQUESTS_CA_BUNDLE") or os.environ.get("CURL_CA_BUNDLE"):
        return True
    return authorities_file() or True


def authorities_file() -> str | None:
    """Return the path of a file with the machine's CAs, or None if the machine has none."""
    certificates = system_authorities()
    return _file_with(certificates) if certificates else None


@cache
def _file_with(certificates: bytes) -> str:
    """`requests` accepts only one file or one directory, but a machine may have CAs in several."""
    return temporary_copy(certificates)


def certificate_problem(error: str) -> str | None:
    """If the text of an exception reports a rejected certificate, return a phrase that says why."""
    found = VERIFY_FAILED.search(error)
    return f"certificate is not trusted: {found[1]}" if found else None


def _load_default_certs(context: ssl.SSLContext, purpose: ssl.Purpose | None = None) -> None:
    if path := authorities_file():
        context.load_verify_locations(path)


def _wrap_socket(context: ssl.SSLContext, *arguments: Any, **options: Any) -> ssl.SSLSocket:
    """Check a chain as Go does: it may end at any trusted certificate, and may lack extensions such
    as a CA's key usage. Python's defaults for both changed in 3.13."""
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    return _original_wrap_socket(context, *arguments, **options)


_original_wrap_socket = ssl.SSLContext.wrap_socket
ssl.SSLContext.wrap_socket = _wrap_socket  # type: ignore[method-assign, assignment]
ssl.SSLContext.load_default_certs = _load_default_certs  # type: ignore[method-assign, assignment]
