"""The Changes gRPC service. It reports who wrote a revision, and when (spec/auth.md §12).

It is a Keydeck extension. A *limited* user, which is one without the root role, gets only the
authors of revisions that changed a key that it may read, and no addresses."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterator, Sequence

from kvserver import errors
from kvserver.auth.identity import Identity
from kvserver.member.sliced_reads import SlicedReads
from kvserver.proto import changes_pb2
from kvserver.rpc.access import Access
from kvserver.rpc.call_tasks import CallTasks
from kvserver.rpc.interceptor import Interceptor, parse
from kvserver.rpc.local_call import AnyCall, LocalCall
from kvserver.storage.author_files import Author
from kvserver.storage.author_log import AuthorLog
from kvserver.storage.mvcc.changed_keys import ChangedKeysCursor
from kvserver.storage.mvcc.store import Store
from kvserver.transport import Method

PREFIX = "/keydeckpb.Changes/"
REVISIONS_MAX = 10_000
LIMITED_LOOKUPS_MAX = 64
"""The maximum number of unfinished lookups of one limited user."""


class ChangesService:
    """The gRPC service that reports who wrote a revision and when."""

    def __init__(
        self,
        authors: AuthorLog | None,
        store: Store,
        sliced_reads: SlicedReads,
        interceptor: Interceptor,
        access: Access,
    ) -> None:
        self._authors = authors
        self._store = store
        self._sliced_reads = sliced_reads
        self._interceptor = interceptor
        self._access = access
        self._tasks = CallTasks()
        self._limited_lookups: Counter[str] = Counter()
        self._limited_turn = asyncio.Lock()
        """Lets only one lookup of a limited user wait for the author log's thread. Many of them
        could delay its writes until records are dropped, and displace root's lookups."""

    def methods(self, request_bytes_max: int) -> Iterator[Method]:
        unary = {"Authors": self.authors}
        return self._interceptor.methods(PREFIX, unary, request_bytes_max, served_by_learners=unary)

    def authors(self, call: AnyCall, body: bytes) -> None:
        """Look up the authors of the requested revisions, then answer the call. Raises
        `RequestError` if the request has too many revisions."""
        request = parse(changes_pb2.AuthorsRequest, body)
        if len(request.revisions) > REVISIONS_MAX:
            raise errors.RequestError(
                f"keydeck: too many revisions in the request; expected at most {REVISIONS_MAX}",
                errors.Code.INVALID_ARGUMENT,
            )
        # Clients send no revisions to recognize Keydeck. That must not depend on the disk.
        if not request.revisions:
            call.reply(b"")
            return
        auth = self._access.store
        identity = self._access.identity(call)
        # A cancelled lookup stays in the thread's queue, so it must keep counting for the limits.
        if auth.is_enabled and not auth.is_admin(identity.username):
            self._tasks.start(
                call, self._answer_limited, call, request, identity, outlives_call=True
            )
        else:
            self._tasks.start(call, self._answer, request, outlives_call=True)

    async def _answer(self, request: changes_pb2.AuthorsRequest) -> bytes:
        return _encode(await self._find(request.revisions), request, shows_addresses=True)

    async def _answer_limited(
        self, call: AnyCall, request: changes_pb2.AuthorsRequest, identity: Identity
    ) -> bytes:
        try:
            readable = self._access.store.user_permissions(identity).read
        except errors.RequestError as error:
            self._access.log_denial(call, error)
            raise
        user = identity.username
        if self._limited_lookups[user] >= LIMITED_LOOKUPS_MAX:
            raise errors.RequestError(
                "keydeck: this user has too many unfinished lookups of authors",
                errors.Code.RESOURCE_EXHAUSTED,
            )
        self._limited_lookups[user] += 1
        try:
            revisions: Sequence[int] = request.revisions
            if not request.times_only:
                cursor = ChangedKeysCursor(
                    self._store, revisions, lambda key: readable.covers(key, b"")
                )
                await LocalCall(call.metadata, call.remote).call_handler(
                    lambda waiter, _: self._sliced_reads.run(cursor, waiter, lambda: b""), b""
                )
                revisions = cursor.found
            async with self._limited_turn:
                return _encode(await self._find(revisions), request, shows_addresses=False)
        finally:
            self._limited_lookups -= Counter([user])  # this also drops a count of 0

    async def _find(self, revisions: Sequence[int]) -> list[Author]:
        """Raises `RequestError` if too many lookups wait for the disk."""
        return [] if self._authors is None else await self._authors.find(list(revisions))


def _encode(
    authors: list[Author], request: changes_pb2.AuthorsRequest, *, shows_addresses: bool
) -> bytes:
    response = changes_pb2.AuthorsResponse()
    for author in authors:
        if request.times_only:
            response.authors.add(revision=author.revision, time=author.seconds)
        else:
            response.authors.add(
                revision=author.revision,
                time=author.seconds,
                address=author.address if shows_addresses else "",
                is_address_hidden=bool(author.address) and not shows_addresses,
                user=author.user,
                request=author.request,
            )
    return response.SerializeToString()
