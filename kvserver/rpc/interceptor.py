"""The checks that run before a gRPC handler (spec/wire-api.md §3.1, §5; spec/kv.md §4 step 2).

A call is rejected if:

- this member is a learner, and learners don't serve the method;
- the client requires a leader (metadata `hasleader: true`), and this member knows no leader;
- the user may not call the method (see `access.py`).

The module also decodes requests, and converts exceptions to gRPC statuses."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator, Mapping
from typing import Any, Final, TypeVar

from google.protobuf.message import DecodeError, Message

from kvserver import errors
from kvserver.auth.identity import NOBODY, Identity
from kvserver.member.consensus.leadership import Leadership
from kvserver.rpc.access import Access, Restrict
from kvserver.rpc.local_call import AnyCall, AnyStream
from kvserver.transport import Method, UnaryCall
from kvserver.wire.decoding import decode_request

UnaryHandler = Callable[[AnyCall, bytes], Any]
"""A unary RPC handler. Returns the response, a coroutine, or None if it will reply later."""
M = TypeVar("M", bound=Message)


API_VERSIONS: Final = frozenset(f"3.{minor}" for minor in range(10))
UNKNOWN: Final = "unknown"
"""The metrics label for calls whose client API version is missing or unknown."""


class RequestMetadata:
    """Whether a call requires a leader, and a request counter for the metrics. Calls share one
    instance if they have the same kind (unary or stream), client API version and `needs_leader`."""

    __slots__ = ("needs_leader", "requests")

    def __init__(self, needs_leader: bool) -> None:
        self.needs_leader = needs_leader
        self.requests = 0


class Interceptor:
    """Wraps RPC handlers with common checks, and counts requests by client API version."""

    def __init__(self, leadership: Leadership, access: Access | None = None) -> None:
        self._leadership = leadership
        self._access = access
        self._parsed: dict[tuple[str, str, bool], RequestMetadata] = {}

    def methods(
        self,
        prefix: str,
        handlers: Mapping[str, UnaryHandler],
        request_bytes_max: int,
        served_by_learners: Container[str] = (),
    ) -> Iterator[Method]:
        """Build a service's unary RPC methods from `handlers`, a mapping by method name."""
        for name, handler in handlers.items():
            wrapped = self.unary(handler, learner_ok=name in served_by_learners)
            yield Method(prefix + name, "unary", wrapped, request_bytes_max)

    def unary(self, handler: UnaryHandler, *, learner_ok: bool = False) -> UnaryHandler:
        """Wrap a unary handler so that the call's metadata is checked first. If this member is a
        learner, the call is rejected unless `learner_ok` is set."""
        leadership = self._leadership
        access = self._access

        def intercepted(call: AnyCall, body: bytes) -> Any:
            # For speed, parse the metadata only once for each distinct list of header fields.
            metadata = call.head.parsed_metadata if isinstance(call, UnaryCall) else None
            if metadata is None:
                metadata = self._parse_metadata("unary", call.metadata)
                if isinstance(call, UnaryCall):
                    call.head.parsed_metadata = metadata
            metadata.requests += 1
            if leadership.is_learner and not learner_ok:
                raise errors.NotSupportedForLearner
            if metadata.needs_leader and not leadership.has_leader:
                raise errors.NoLeader
            if access is not None and access.store.is_enabled:
                return access.run(handler, call, body)
            return handler(call, body)

        return intercepted

    def open_stream(self, stream: AnyStream, *, learner_ok: bool = False) -> None:
        """Check a new stream's metadata and caller. Raises `RequestError`, for example `NoLeader`,
        if this member can't serve the stream."""
        metadata = self._parse_metadata("stream", stream.metadata)
        metadata.requests += 1
        if self._leadership.is_learner and not learner_ok:
            raise errors.NotSupportedForLearner
        if metadata.needs_leader and not self._leadership.has_leader:
            raise errors.NoLeader
        if self._access is not None and self._access.store.is_enabled:
            self._access.admit(stream)

    async def parse_message(self, stream: AnyStream, message: type[M], body: bytes) -> M:
        """Decode a stream's message. Raises `RequestError` if the message is invalid, or if it is
        large and the caller is anonymous."""
        if self._access is not None:
            await self._access.admit_size(stream, len(body))
        return parse(message, body)

    def _parse_metadata(self, kind: str, metadata: Mapping[str, str | bytes]) -> RequestMetadata:
        """Parse a call's metadata. `kind` is "unary" or "stream". Raises `InvalidClientAPIVersion`
        if the version isn't valid UTF-8."""
        version = str(metadata.get("client-api-version", UNKNOWN))
        try:
            version.encode()
        except UnicodeEncodeError:  # the transport keeps invalid UTF-8 as lone surrogates
            raise errors.InvalidClientAPIVersion from None
        if version not in API_VERSIONS:
            version = UNKNOWN
        needs_leader = metadata.get("hasleader") == "true"
        parsed = self._parsed.get((kind, version, needs_leader))
        if parsed is None:
            parsed = RequestMetadata(needs_leader)
            self._parsed[kind, version, needs_leader] = parsed
        return parsed

    def client_requests(self) -> Iterator[tuple[str, str, int]]:
        """Yield (kind, client API version, request count) for the metrics."""
        totals: dict[tuple[str, str], int] = {}
        for (kind, version, _), metadata in self._parsed.items():
            totals[kind, version] = totals.get((kind, version), 0) + metadata.requests
        for kind, version in sorted(totals):
            yield kind, version, totals[kind, version]

    @property
    def is_auth_disabled(self) -> bool:
        return self._access is not None and not self._access.store.is_enabled

    def identity(self, call: AnyCall | AnyStream) -> Identity:
        """Return the user identity to put in the call's Raft entries. Raises `InvalidAuthToken` if
        the call's token is invalid or expired."""
        return NOBODY if self._access is None else self._access.identity(call)

    def log_denial(
        self, call: AnyCall | AnyStream, error: errors.RequestError, request: Any = None
    ) -> None:
        if self._access is not None:
            self._access.log_denial(call, error, request)

    def end_when_revoked(self, stream: AnyStream, restrict: Restrict) -> None:
        """End `stream` when its user loses access. See `Access.end_when_revoked`."""
        if self._access is not None:
            self._access.end_when_revoked(stream, restrict)

    async def wait_for_token(self, stream: AnyStream) -> None:
        """Wait until this member has applied the Raft entry that created the auth token."""
        if self._access is not None:
            await self._access.wait_for_token(stream)


def error_status(error: BaseException) -> tuple[int, str] | None:
    """Return the gRPC status of a Keydeck error, or None for other exceptions."""
    if isinstance(error, errors.RequestError):
        return error.code, error.message
    if isinstance(error, errors.DamagedDatabase):  # the member is about to stop
        return errors.Stopped.code, errors.Stopped.message
    return None


def parse(message: type[M], body: bytes) -> M:
    """Decode `body` as the protobuf type `message`. Raises `RequestError` if it is invalid."""
    try:
        return decode_request(message, body)
    except DecodeError as error:
        raise undecodable(error) from None


def undecodable(error: DecodeError) -> errors.RequestError:
    return errors.RequestError(
        f"grpc: error unmarshalling request: proto: {error}", errors.Code.INTERNAL
    )
