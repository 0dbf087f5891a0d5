"""Makes `requests` trust the machine's certificate authorities, and explains its rejections."""

from __future__ import annotations

import os
import re
from functools import cache

from kvserver.client.authorities import system_authorities
from kvserver.platform.system import temporary_copy

VERIFY_FAILED = re.compile(r"certificate verify failed: ([A-Za-z -]*[A-Za-z])")
"""Matches OpenSSL's reason, without the host name that may follow it."""


def verify_option() -> str | bool:
    """Return the argument `verify` for `requests`. If one of that library's variables configures a
    CA, the result is True, with which `requests` trusts only that CA."""
    if os.environ.get("REQUESTS_CA_BUNDLE") or os.environ.get("CURL_CA_BUNDLE"):
        return True
    certificates = system_authorities()
    return _file_with(certificates) if certificates else True


@cache
def _file_with(certificates: bytes) -> str:
    """`requests` accepts only one file or one directory, but a machine may have CAs in several."""
    return temporary_copy(certificates)


def certificate_problem(error: str) -> str | None:
    """If the text of an exception reports a rejected certificate, return a phrase that says why."""
    found = VERIFY_FAILED.search(error)
    return f"certificate is not trusted: {found[1]}" if found else None
