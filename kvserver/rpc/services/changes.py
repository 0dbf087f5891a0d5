"""The Changes gRPC service. It reports who wrote a revision, and when.

It is a Keydeck extension. If authentication is enabled, only users with the root role may ask who
wrote a revision."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

from kvserver import errors
from kvserver.proto import changes_pb2
from kvserver.rpc.interceptor import Interceptor, parse
from kvserver.rpc.local_call import AnyCall
from kvserver.storage.author_log import AuthorLog
from kvserver.transport import Method

PREFIX = "/keydeckpb.Changes/"
REVISIONS_MAX = 10_000


class ChangesService:
    """The gRPC service that reports who wrote a revision and when."""

    def __init__(
        self, authors: AuthorLog, interceptor: Interceptor, loop: asyncio.AbstractEventLoop
    ) -> None:
        self._authors = authors
        self._interceptor = interceptor
        self._loop = loop

    def methods(self, request_bytes_max: int) -> Iterator[Method]:
        unary = {"Authors": self.authors}
        return self._interceptor.methods(PREFIX, unary, request_bytes_max, served_by_learners=unary)

    def authors(self, call: AnyCall, body: bytes) -> None:
        """Look up the authors of the requested revisions in a thread, then answer the call. Raises
        `RequestError` if the request has too many revisions."""
        request = parse(changes_pb2.AuthorsRequest, body)
        if len(request.revisions) > REVISIONS_MAX:
            raise errors.RequestError(
                f"keydeck: too many revisions in the request; expected at most {REVISIONS_MAX}",
                errors.Code.INVALID_ARGUMENT,
            )
        self._authors.flush()

        def send_response(future: asyncio.Future[bytes]) -> None:
            error = future.exception()
            if error is None:
                call.reply(future.result())
            else:
                call.fail(errors.Code.INTERNAL, f"keydeck: reading the author log failed: {error}")

        reading = self._loop.run_in_executor(None, self._read_authors, list(request.revisions))
        reading.add_done_callback(send_response)

    def _read_authors(self, revisions: list[int]) -> bytes:
        return changes_pb2.AuthorsResponse(
            authors=[
                changes_pb2.Author(
                    revision=author.revision,
                    time=author.seconds,
                    address=author.address,
                    user=author.user,
                    request=author.request,
                )
                for author in self._authors.find(revisions)
            ]
        ).SerializeToString()
