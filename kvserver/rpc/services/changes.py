"""The Changes gRPC service. It reports who wrote a revision, and when.

It is a Keydeck extension. If authentication is enabled, only users with the root role may ask who
wrote a revision."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from functools import partial

from kvserver import errors
from kvserver.proto import changes_pb2
from kvserver.rpc.interceptor import Interceptor, parse
from kvserver.rpc.local_call import AnyCall
from kvserver.storage.author_files import Author
from kvserver.storage.author_log import AuthorLog
from kvserver.transport import Method

PREFIX = "/keydeckpb.Changes/"
REVISIONS_MAX = 10_000


class ChangesService:
    """The gRPC service that reports who wrote a revision and when."""

    def __init__(self, authors: AuthorLog | None, interceptor: Interceptor) -> None:
        self._authors = authors
        self._interceptor = interceptor

    def methods(self, request_bytes_max: int) -> Iterator[Method]:
        unary = {"Authors": self.authors}
        return self._interceptor.methods(PREFIX, unary, request_bytes_max, served_by_learners=unary)

    def authors(self, call: AnyCall, body: bytes) -> None:
        """Look up the authors of the requested revisions, then answer the call. Raises
        `RequestError` if the request has too many revisions, or too many lookups wait."""
        request = parse(changes_pb2.AuthorsRequest, body)
        if len(request.revisions) > REVISIONS_MAX:
            raise errors.RequestError(
                f"keydeck: too many revisions in the request; expected at most {REVISIONS_MAX}",
                errors.Code.INVALID_ARGUMENT,
            )
        # Clients send no revisions to recognize Keydeck. That must not depend on the disk.
        if self._authors is None or not request.revisions:
            call.reply(b"")
            return
        self._authors.find(list(request.revisions)).add_done_callback(partial(_respond, call))


def _respond(call: AnyCall, finding: asyncio.Future[list[Author]]) -> None:
    if error := finding.exception():
        call.fail(errors.Code.INTERNAL, f"keydeck: reading the author log failed: {error}")
        return
    response = changes_pb2.AuthorsResponse()
    for author in finding.result():
        response.authors.add(
            revision=author.revision,
            time=author.seconds,
            address=author.address,
            user=author.user,
            request=author.request,
        )
    call.reply(response.SerializeToString())
