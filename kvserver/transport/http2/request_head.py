"""Parses and validates the headers of an HTTP/2 request (RFC 9113 §8.2-§8.3).

The result is an immutable `RequestHead`, which requests with the same headers share. Its `kind` is
one of:

- "grpc": a call of a known gRPC method.
- "http": a plain HTTP request.
- "refused": a request that gets an error response. `refusal` is that response's header block.
- "malformed": a request that violates HTTP/2. Its stream is reset."""

from __future__ import annotations

import base64
import binascii
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, Literal

from kvserver.transport.errors import INTERNAL, PERMISSION_DENIED, RESOURCE_EXHAUSTED, UNIMPLEMENTED
from kvserver.transport.grpc.framing import ENCODINGS
from kvserver.transport.grpc.method import Method
from kvserver.transport.http2 import hpack_encoder
from kvserver.transport.http_message import BROWSER_HEADERS, BROWSER_REFUSAL
from kvserver.transport.limits import TransportLimits

Field = tuple[bytes, bytes]
HeadBuilder = Callable[[Sequence[Field]], "RequestHead"]
MetadataValue = str | bytes

_FIELD_OVERHEAD_BYTES: Final = 32
_REFERENCE_BYTES: Final = 96
"""The memory of a field in a list, without its strings. Compiled code makes a tuple for each."""
_STRINGS_BYTES: Final = 288
"""The memory of a field's name and value as bytes and as decoded metadata, without their content.
Both sizes were measured in a member's process, with thousands of short fields."""
_LENGTH_DIGITS_MAX: Final = 18
_ECHOED_BYTES_MAX: Final = 256
"""Maximum length of a header value that is quoted in an error message."""
_CONNECTION_FIELDS: Final = frozenset(
    (b"connection", b"keep-alive", b"proxy-connection", b"transfer-encoding", b"upgrade")
)
_PSEUDO_FIELDS: Final = frozenset((b":method", b":scheme", b":path", b":authority"))
_TRANSPORT_FIELDS: Final = frozenset((b"te", b"grpc-encoding", b"grpc-accept-encoding", b":method"))
_TOKEN_FIELDS: Final = frozenset((b"token", b"authorization"))
_BROWSER_FIELDS: Final = frozenset(name.encode() for name in BROWSER_HEADERS)
_ACCEPTED: Final = (b"grpc-accept-encoding", b",".join(ENCODINGS))


class RequestHead:
    """The validated headers of a request. `kind` says how the request must be handled."""

    __slots__ = (
        "_metadata",
        "content_length",
        "encoding",
        "fields",
        "has_token",
        "kind",
        "memory_bytes",
        "method",
        "parsed_metadata",
        "refusal",
    )

    def __init__(
        self,
        kind: Literal["grpc", "refused", "malformed", "http"],
        fields: Sequence[Field] = (),
        method: Method | None = None,
        refusal: bytes = b"",
        encoding: bytes = b"identity",
        content_length: int | None = None,
    ) -> None:
        self.kind = kind
        self.fields = fields
        self.method = method
        self.refusal = refusal
        self.encoding = encoding
        self.content_length = content_length
        self.has_token = any(name in _TOKEN_FIELDS for name, _ in fields)
        self.memory_bytes = _fields_memory_bytes(fields, kind == "grpc") + len(refusal)
        """The estimated memory of this object, including the decoded metadata."""
        self._metadata: Mapping[str, MetadataValue] | None = None
        self.parsed_metadata: Any = None
        """The gRPC metadata as `rpc.Interceptor` parsed it, cached for calls with these headers."""

    @property
    def metadata(self) -> Mapping[str, MetadataValue]:
        """The first value of each header, by name. The mapping is shared: don't change it."""
        if self._metadata is None:
            self._metadata = _metadata(self.fields)
        return self._metadata


def _fields_memory_bytes(fields: Sequence[Field], is_grpc_call: bool) -> int:
    """Estimate the memory of the fields of a request, before and after they are decoded."""
    # Repeated references to an HPACK table entry share their strings, and gRPC decodes only one.
    distinct = {(id(name), id(value)): (name, value) for name, value in fields}
    size = len(fields) * _REFERENCE_BYTES
    for name, value in list(distinct.values()) if is_grpc_call else fields:
        text = name + value
        # One wide character makes a decoded string four times as large, and it is built in steps.
        copies = 2 if text.isascii() else 6
        size += _STRINGS_BYTES + copies * len(text)
    return size


def _metadata(fields: Sequence[Field]) -> dict[str, MetadataValue]:
    metadata: dict[str, MetadataValue] = {}
    for name, value in fields:
        if name in _TRANSPORT_FIELDS:
            continue
        key = name.decode("ascii", "replace")
        if key.endswith("-bin"):
            # A header may contain several comma-separated values. Use the first value.
            binary = value.split(b",", 1)[0]
            padded = binary + b"=" * (-len(binary) % 4)
            try:
                metadata.setdefault(key, base64.b64decode(padded))
            except binascii.Error:
                continue
        else:
            metadata.setdefault(key, value.decode("utf-8", "surrogateescape"))
    return metadata


def list_bytes(fields: Sequence[Field]) -> int:
    """Return the size of a header list as HTTP/2 defines it (RFC 9113 §6.5.2)."""
    return sum(len(name) + len(value) + _FIELD_OVERHEAD_BYTES for name, value in fields)


def _pseudo_fields(fields: Sequence[Field]) -> dict[bytes, bytes] | None:
    """Return the pseudo-headers, such as `:path`, or None if the header list is malformed."""
    pseudo: dict[bytes, bytes] = {}
    has_regular_field = False
    for name, value in fields:
        if name[:1] == b":":
            if has_regular_field or name in pseudo or name not in _PSEUDO_FIELDS:
                return None
            pseudo[name] = value
            continue
        has_regular_field = True
        if not name or name != name.lower() or name in _CONNECTION_FIELDS:
            return None
        if name == b"te" and value != b"trailers":
            return None
        if any(byte in value for byte in b"\x00\r\n"):
            return None
    if not pseudo.get(b":path") or b":method" not in pseudo or b":scheme" not in pseudo:
        return None
    return pseudo


def _first_value(fields: Sequence[Field], field_name: bytes, default: bytes = b"") -> bytes:
    return next((value for name, value in fields if name == field_name), default)


def is_grpc(content_type: bytes) -> bool:
    """Whether the content type is `application/grpc`, alone or followed by `+` or `;`."""
    return content_type[:16].lower() == b"application/grpc" and content_type[16:17] in b"+;"


def _refused(
    code: int, message: str, status: int = 200, extra: Sequence[Field] = ()
) -> RequestHead:
    refusal = hpack_encoder.grpc_trailers_only(code, message, status, extra)
    return RequestHead("refused", refusal=refusal)


MALFORMED_TIMEOUT: Final = _refused(INTERNAL, "malformed grpc-timeout", status=400)


class HeadFactory:
    """Validates the header lists of one connection and turns them into `RequestHead` objects."""

    __slots__ = ("_has_certificate", "_limits", "_methods", "_serve_grpc", "_serve_http")

    def __init__(
        self,
        methods: Mapping[str, Method],
        limits: TransportLimits,
        serve_grpc: bool = True,
        serve_http: bool = False,
        has_certificate: bool = False,
    ) -> None:
        self._has_certificate = has_certificate
        self._methods = methods
        self._limits = limits
        self._serve_grpc = serve_grpc
        self._serve_http = serve_http

    def __call__(self, fields: Sequence[Field]) -> RequestHead:
        limits = self._limits
        size = list_bytes(fields)
        for name, actual, limit in (
            ("header list", size, limits.header_list_bytes_max),
            ("number of header fields", len(fields), limits.header_fields_max),
            ("path", len(_first_value(fields, b":path")), limits.target_bytes_max),
        ):
            if actual > limit:
                message = f"{name} larger than max ({actual} vs. {limit})"
                return _refused(RESOURCE_EXHAUSTED, message, status=431)
        return self._head(fields)

    def _head(self, fields: Sequence[Field]) -> RequestHead:
        pseudo = _pseudo_fields(fields)
        length = _first_value(fields, b"content-length")
        if pseudo is None:
            return RequestHead("malformed")
        if length and (not length.isdigit() or len(length) > _LENGTH_DIGITS_MAX):
            return RequestHead("malformed")
        content_length = int(length) if length else None
        content_type = _first_value(fields, b"content-type")
        if self._serve_http and not (self._serve_grpc and is_grpc(content_type)):
            return RequestHead("http", fields, content_length=content_length)
        return self._grpc(fields, pseudo, content_type, content_length)

    def _grpc(
        self,
        fields: Sequence[Field],
        pseudo: Mapping[bytes, bytes],
        content_type: bytes,
        content_length: int | None,
    ) -> RequestHead:
        if pseudo[b":method"] != b"POST":
            return _refused(INTERNAL, "the :method of a gRPC call must be POST", status=405)
        if not is_grpc(content_type):
            text = content_type[:_ECHOED_BYTES_MAX].decode("latin-1")
            message = f"content-type {text!r} is not gRPC; expected application/grpc"
            return _refused(INTERNAL, message, status=415)
        # A script can send a gRPC call with `fetch`, and its browser adds the client certificate.
        if self._has_certificate and any(name in _BROWSER_FIELDS for name, _ in fields):
            return _refused(PERMISSION_DENIED, BROWSER_REFUSAL, status=403)
        path = pseudo[b":path"].decode("utf-8", "replace")
        method = self._methods.get(path)
        if method is None or not self._serve_grpc:
            return _refused(UNIMPLEMENTED, self._unknown_method_message(path))
        encoding = _first_value(fields, b"grpc-encoding", b"identity")
        if encoding not in ENCODINGS:
            text = encoding[:_ECHOED_BYTES_MAX].decode("latin-1")
            return _refused(
                UNIMPLEMENTED,
                f'grpc: Decompressor is not installed for grpc-encoding "{text}"',
                extra=[_ACCEPTED],
            )
        return RequestHead("grpc", fields, method, b"", encoding, content_length)

    def _unknown_method_message(self, path: str) -> str:
        """Return the error message for an unknown gRPC method (spec/wire-api.md §1.1)."""
        service, _, name = path.rpartition("/")
        if not path.startswith("/") or not service:
            return f'malformed method name: "{path}"'
        if self._serve_grpc and any(known.startswith(f"{service}/") for known in self._methods):
            return f"unknown method {name} for service {service[1:]}"
        return f"unknown service {service[1:]}"
