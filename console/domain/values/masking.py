"""Hides secrets, such as passwords, in the values that a page shows.

kvserver/admin/values/secret_masks.py finds the secrets. This module decides for each HTTP request
whether to mask them. The helpers that render values call `masked`, so a page is masked by default.
A request can show secrets only after recording that in the audit log (`audit_log.reveal`)."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass

from kvserver.admin.values import secret_masks

PARSED_BYTES_MAX = 64 * 1024


@dataclass(slots=True)
class Masking:
    """Whether one request may show secrets, and whether it has masked any."""

    is_revealed: bool = False
    has_masked: bool = False


_current: ContextVar[Masking] = ContextVar("masking")


def current() -> Masking:
    """Return the masking state of the current request. Outside a request, secrets are always
    masked."""
    return _current.get(None) or Masking()


@contextmanager
def request_scope() -> Iterator[None]:
    token = _current.set(Masking())
    try:
        yield
    finally:
        _current.reset(token)


def masked(value: bytes) -> bytes:
    """Return the bytes to display for a value. They equal the value if nothing is masked."""
    if current().is_revealed:
        return value
    return _record_masking(value, secret_masks.masked(value))


def masked_start(value: bytes, size_bytes: int) -> bytes:
    """Return the first `size_bytes` of a value, with secrets masked.

    For speed, a large value is truncated before it is masked. It then can't be parsed, so only text
    patterns find its secrets."""
    if len(value) > PARSED_BYTES_MAX and not secret_masks.needs_whole_value(value):
        return masked(value[:size_bytes])
    return masked(value)[:size_bytes]


def masked_pair(before: bytes, after: bytes) -> tuple[bytes, bytes]:
    """Mask two versions of a value so that their diff still shows which secrets have changed."""
    if current().is_revealed:
        return before, after
    old, new = secret_masks.masked_pair(before, after)
    return _record_masking(before, old), _record_masking(after, new)


def _record_masking(value: bytes, shown: bytes) -> bytes:
    """Return `shown`, and note in the request's state if it differs from the value."""
    if shown != value:
        current().has_masked = True
    return shown
