"""Converts the HTTP headers of a JSON gateway request to gRPC metadata (spec/wire-api.md §4.5)."""

from __future__ import annotations

import re
from collections.abc import Mapping

from kvserver.errors import Code, RequestError
from kvserver.transport import HttpRequest

METADATA_PREFIX = "grpc-metadata-"
GATEWAY_PREFIX = "grpcgateway-"
TIMEOUT_SECONDS_MAX = 1e9

STANDARD_HEADERS = frozenset(
    {
        "accept",
        "accept-charset",
        "accept-language",
        "accept-ranges",
        "authorization",
        "cache-control",
        "content-type",
        "cookie",
        "date",
        "expect",
        "from",
        "host",
        "if-match",
        "if-modified-since",
        "if-none-match",
        "if-schedule-tag-match",
        "if-unmodified-since",
        "max-forwards",
        "origin",
        "pragma",
        "referer",
        "user-agent",
        "via",
        "warning",
    }
)
"""Standard HTTP headers that are copied to gRPC metadata with the prefix `grpcgateway-`."""

_UNIT_SECONDS = {"H": 3600.0, "M": 60.0, "S": 1.0, "m": 1e-3, "u": 1e-6, "n": 1e-9}
_TIMEOUT = re.compile(r"([0-9]{1,18})([HMSmun])")


def metadata_of(request: HttpRequest, uses_certificate: bool = False) -> Mapping[str, str | bytes]:
    """Convert headers to call metadata. Unless `uses_certificate`, `grpcgateway-accept` is always
    set, which makes access control ignore the client certificate."""
    metadata: dict[str, str | bytes] = {GATEWAY_PREFIX + "accept": ""}
    for name, value in request.headers.items():
        if name in STANDARD_HEADERS:
            metadata[GATEWAY_PREFIX + name] = value
        elif name.startswith(METADATA_PREFIX):
            metadata[name.removeprefix(METADATA_PREFIX)] = value
    if uses_certificate:
        del metadata[GATEWAY_PREFIX + "accept"]
    headers = request.headers
    if "authorization" in headers:
        metadata["authorization"] = headers["authorization"]
    metadata["x-forwarded-host"] = headers.get("host", "")
    forwarded = headers.get("x-forwarded-for")
    address = request.remote.address.rpartition(":")[0]
    metadata["x-forwarded-for"] = f"{forwarded}, {address}" if forwarded else address
    return metadata


def timeout_of(request: HttpRequest) -> float | None:
    """Return the `Grpc-Timeout` in seconds, if any. Raises `RequestError` if it is invalid."""
    text = request.headers.get("grpc-timeout")
    if not text:
        return None
    match = _TIMEOUT.fullmatch(text)
    if match is None:
        raise RequestError(f"invalid grpc-timeout: {text}", Code.INVALID_ARGUMENT)
    amount, unit = match.groups()
    return min(int(amount) * _UNIT_SECONDS[unit], TIMEOUT_SECONDS_MAX)
