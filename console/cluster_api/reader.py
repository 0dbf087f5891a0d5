"""Read-only access to a cluster's keys, history, leases and health.

Views call a `Reader` instead of the etcd client. It adds timeouts and converts responses to
records. Before a large read, it waits for a read slot: only a few views at a time may hold large
responses in memory (read_slots.py)."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, TypeVar

from django.conf import settings

from console.cluster_api import conversion
from console.cluster_api.certificates import certificates
from console.cluster_api.client_pool import clients
from console.cluster_api.commit_probe import probe, probe_if_writes_wait
from console.cluster_api.errors import (
    ClusterError,
    Compacted,
    Denied,
    TooLarge,
    Unreachable,
    cluster_errors,
)
from console.cluster_api.events import Scan, key_versions
from console.cluster_api.feed import Feed, feed_of
from console.cluster_api.member_metrics import member_metrics
from console.cluster_api.read_slots import SMALL_BYTES, read_slot
from console.domain.history.versions import KeyVersions
from console.domain.paging import PAGE_KEYS, Page
from console.domain.records import (
    INT64_MAX,
    Event,
    History,
    Key,
    LeaseTime,
    Listing,
    Part,
)
from console.models import Cluster
from kvserver.admin.health.diagnosis import diagnose
from kvserver.admin.health.facts import Member, RevisionMismatch, SecondCluster
from kvserver.admin.health.metrics import QUOTA, read_member_metrics
from kvserver.admin.health.model import Health
from kvserver.admin.health.revision_check import find_revision_mismatch
from kvserver.admin.health.second_cluster import find_second_cluster
from kvserver.admin.history.replay import compact_revision
from kvserver.admin.history.replay_limit import replay_delays_writes
from kvserver.admin.locks import HeldLock, find_locks
from kvserver.admin.permissions import first_unwritable
from kvserver.client import CallFailed, Client, ClientConfig
from kvserver.client.key_ranges import KeyRange, after, one_key, prefix_range
from kvserver.proto import rpc_pb2

READ_SECONDS = 6.0
STATUS_SECONDS = 2.0
NAMES_PER_CALL = 5000

T = TypeVar("T")
Response = TypeVar("Response", rpc_pb2.RangeResponse, rpc_pb2.TxnResponse)


class Reader:
    """Sends requests that don't change the cluster. A failed request raises `ClusterError`."""

    def __init__(self, cluster: Cluster, *, is_serializable: bool = False) -> None:
        self.cluster = cluster
        self.is_serializable = is_serializable
        """Whether reads are serializable: they need no quorum, but may be stale
        (spec/kv.md R12)."""

    def reading(self, *, is_serializable: bool) -> Reader:
        """Return a reader of the same cluster, with serializable reads if `is_serializable`, and
        with linearizable reads otherwise."""
        return Reader(self.cluster, is_serializable=is_serializable)

    @property
    def _client(self) -> Client:
        return clients.of(self.cluster)

    @property
    def _config(self) -> ClientConfig:
        return clients.connection(self.cluster).client.config

    def parts(self, keys: KeyRange) -> list[KeyRange]:
        """The parts of a range that this reader requests, in order. There is at least one."""
        return [keys]

    def keys(self, page: Page) -> Listing:
        """Read a page of keys. Values are left out if they don't fit in one message."""
        try:
            return self._keys(page, has_values=True)
        except TooLarge:
            return self._keys(page, has_values=False)

    def _keys(self, page: Page, *, has_values: bool) -> Listing:
        keys = KeyRange(page.start, page.range.end)
        part = self._part(keys, PAGE_KEYS, page.revision, has_values=has_values)
        revision = page.revision or part.newest
        total = part.count if page.is_first else self.count(page.range, revision)
        return Listing(
            page=page,
            keys=part.keys if has_values else tuple(self.with_leases(part.keys, revision)),
            earlier=total - part.count,
            total=total,
            revision=revision,
            has_more=part.has_more,
            has_values=has_values,
        )

    def page_before(self, page: Page) -> Page:
        """Return the page that ends where `page` starts.

        All earlier key names are read in ascending order. A descending read would be slower,
        because etcd loads the whole range with its values to sort it."""
        names: deque[bytes] = deque(maxlen=PAGE_KEYS + 1)
        start = page.range.start
        while start < page.start:
            part = self.part(KeyRange(start, page.start), NAMES_PER_CALL, page.revision)
            names.extend(key.key for key in part.keys)
            if not part.has_more:
                break
            start = after(names[-1])
        if len(names) <= PAGE_KEYS:
            return Page(page.range, revision=page.revision)
        return Page(page.range, names[0], page.revision)

    def part(
        self, keys: KeyRange, limit: int, revision: int = 0, *, has_values: bool = False
    ) -> Part:
        """Read the first keys of a range: at most `limit`, or fewer if they don't fit in one
        message. Raises `TooLarge` if not even one key fits."""
        while True:
            try:
                return self._part(keys, limit, revision, has_values=has_values)
            except TooLarge:
                if limit == 1:
                    raise
                limit = max(1, limit // 8)

    def _part(self, keys: KeyRange, limit: int, revision: int, *, has_values: bool) -> Part:
        answer = self._range(
            keys.start, keys.end, limit=limit, revision=revision, keys_only=not has_values
        )
        return Part(
            keys=tuple(conversion.key(kv, has_value=has_values) for kv in answer.kvs),
            count=answer.count,
            newest=answer.header.revision,
            has_more=answer.more,
        )

    def changed_last(self, keys: KeyRange, limit: int) -> list[Key]:
        """The keys of a range that were changed last, newest first, without their values."""
        answer = self._range(
            keys.start, keys.end, limit=limit, keys_only=True, sort_by="mod", descending=True
        )
        return [conversion.key(kv, has_value=False) for kv in answer.kvs]

    def count(self, keys: KeyRange, revision: int = 0) -> int:
        return self._range(keys.start, keys.end, count_only=True, revision=revision).count

    def check_readable(self, keys: KeyRange) -> None:
        """Raise `Denied` unless the etcd user may read the whole range.

        This reads no key, whereas etcd visits every key to count a range. It asks for a future
        revision, which the server rejects right after it has checked the permission."""
        try:
            self._read(lambda client: client.range(keys.start, keys.end, revision=INT64_MAX))
        except ClusterError as error:
            if error.code != "OUT_OF_RANGE":
                raise

    def key(self, key: bytes, revision: int = 0) -> tuple[Key | None, int]:
        """Read one key at `revision` (0: newest). Return the key, or None if it doesn't exist,
        together with the cluster's newest revision."""
        answer = self._range(key, revision=revision)
        size_bytes = answer.ByteSize()
        read_slot.count(size_bytes)
        if size_bytes > SMALL_BYTES:
            read_slot.take()  # decoding and rendering need many times the value's size
        found = conversion.key(answer.kvs[0], has_value=True) if answer.kvs else None
        return found, answer.header.revision

    def version(self, key: bytes, revision: int) -> tuple[Key | None, int]:
        """Read a key at `revision` like the method `key`, even if that revision has been compacted.

        A compaction keeps the version of each key that is current at the compact revision. That
        version is returned if it already existed at `revision`. Otherwise `Compacted` is raised."""
        try:
            return self.key(key, revision)
        except Compacted:
            _, compacted = self.retained(one_key(key))
            kept, newest = self.key(key, compacted)
            if kept is None or kept.mod_revision > revision:
                raise
            return kept, newest

    def keys_at(self, keys: Sequence[bytes], revision: int) -> list[Key | None]:
        """Read several keys at one revision."""
        return self._get_all([rpc_pb2.RangeRequest(key=key, revision=revision) for key in keys])

    def with_leases(self, keys: Sequence[Key], revision: int) -> list[Key]:
        """Add the leases to keys that were read without their values at `revision`. Since etcd
        3.7, such a read doesn't return leases (spec/kv.md R11)."""
        found = self._get_all([_get_without_value(key.key, revision) for key in keys])
        return [again or key for key, again in zip(keys, found, strict=True)]

    def keys_before(self, events: Sequence[Event]) -> list[Key | None]:
        """Read the versions that the events replaced. Deleted keys may lack their values."""
        gets = [
            _get_without_value(event.key, event.revision - 1)
            if event.is_delete
            else rpc_pb2.RangeRequest(key=event.key, revision=event.revision - 1)
            for event in events
        ]
        return self._get_all(gets)

    def _get_all(self, gets: Sequence[rpc_pb2.RangeRequest]) -> list[Key | None]:
        """Read single keys in a read-only transaction (spec/kv.md T6). If the response is too
        large, several smaller transactions are used. If the cluster rejects transactions because
        it is full (spec/kv.md L4), the keys are read one by one."""
        if not gets:
            return []
        request = rpc_pb2.TxnRequest()  # the client's `Get` has no revision
        for get in gets:
            get.serializable = self.is_serializable
            request.success.add(request_range=get)

        def call(client: Client) -> rpc_pb2.TxnResponse:
            return client.read(lambda stubs: stubs.kv.Txn, request)

        try:
            is_small = all(get.keys_only for get in gets)
            answer = self._read(call) if is_small else self._read_values(gets[0].key, call)
        except TooLarge:
            if len(gets) == 1:
                raise
            half = len(gets) // 2
            return self._get_all(gets[:half]) + self._get_all(gets[half:])
        except ClusterError as error:
            if not error.is_database_full:
                raise
            found = [self.key(get.key, get.revision)[0] for get in gets]
            return [
                replace(key, value=None) if key and get.keys_only else key
                for get, key in zip(gets, found, strict=True)
            ]
        ranges = [response.response_range.kvs for response in answer.responses]
        return [
            conversion.key(kvs[0], has_value=not get.keys_only) if kvs else None
            for get, kvs in zip(gets, ranges, strict=True)
        ]

    def newest_revision(self, keys: KeyRange) -> int:
        """Return the cluster's newest revision. The user needs read permission on the range
        `keys`."""
        return self._range(keys.start, count_only=True).header.revision

    def cluster_id(self, key: bytes) -> int:
        """Return the cluster's ID. The connection must be allowed to read `key`."""
        answer = self._read(lambda client: client.range(key, count_only=True, serializable=True))
        return answer.header.cluster_id

    def history(self, keys: KeyRange, *, start: int, until: int) -> History:
        """Return the past events of the range `keys` from revision `start` to `until`. If there are
        too many, the oldest are left out."""
        return self.scan(keys, start=start, until=until).newest()

    def versions(self, key: bytes, *, until: int, compacted: int, replay_from: int) -> KeyVersions:
        """Read a page of a key's changes up to revision `until`. `compacted` is the cluster's
        compact revision. `replay_from` is the oldest revision at which a watch may start, so
        earlier deletions aren't found."""
        return self._read(
            lambda client: key_versions(
                client, key, until=until, compacted=compacted, replay_from=replay_from
            )
        )

    def recent_start(self, newest: int, compacted: int) -> int:
        """The oldest revision that pages scan or watch by default. Replaying more history can
        delay etcd's writes, so the user has to ask for that."""
        limit = clients.connection(self.cluster).replay_limit
        return self._read(lambda client: limit.recent_start(client, newest, compacted))

    def replay_delays_writes(self) -> bool:
        return self._read(replay_delays_writes)

    def scan(self, keys: KeyRange, *, start: int, until: int, seconds: float | None = None) -> Scan:
        """Return an iterable that streams the past events of `keys` from revision `start` to
        `until`."""
        return Scan(self._client, keys, start=start, until=until, seconds=seconds)

    def events_at(self, keys: KeyRange, revision: int) -> Iterator[Event]:
        """Yield all events of one revision. Raises a `ClusterError` if some may be missing."""
        scan = self.scan(keys, start=revision, until=revision)
        yield from scan
        covered = scan.covered()
        endpoints = ", ".join(self.cluster.endpoint_list)
        if covered.compacted:
            raise Compacted("OUT_OF_RANGE", f"revision {revision} has been compacted", endpoints)
        if not covered.is_complete:
            raise Unreachable("DEADLINE_EXCEEDED", "reading the history timed out", endpoints)

    def retained(self, keys: KeyRange) -> tuple[int, int]:
        """Return the cluster's newest revision and its compact revision. The etcd user must have
        read permission on the range `keys`."""
        newest = self.newest_revision(keys)
        return newest, self.compacted(keys, newest)

    def compacted(self, keys: KeyRange, newest: int) -> int:
        """Return the cluster's compact revision. `newest` is its newest revision, and `keys` is a
        range that the etcd user may read."""
        return self._read(lambda client: compact_revision(client, keys.start, newest, READ_SECONDS))

    def feed(self, starts: Iterable[tuple[KeyRange, int]], **options: Any) -> Feed:
        """Create a live watch of the key ranges in `starts`, with the `options` of `feed_of`. The
        caller starts and closes the watch."""
        return feed_of(self._client, starts, **options)

    def lease_time(self, lease: int, *, has_keys: bool = False) -> LeaseTime:
        answer = self._read(lambda client: client.get_lease(lease, keys=has_keys))
        return LeaseTime(lease, answer.TTL, answer.grantedTTL, tuple(sorted(answer.keys)))

    def lease_ids(self) -> list[int]:
        """Raises `Denied` unless the user may read all keys that are attached to leases."""
        return [lease.ID for lease in self._read(Client.list_leases).leases]

    def locks(self, prefix: bytes) -> list[HeldLock]:
        """List the locks and elections under a prefix. Raises `TooManyLeases` if there are too many
        leases to search, and `ClusterError` if a call fails."""
        parts = self.parts(prefix_range(prefix))
        if not parts[0].is_everything:
            self.take_read_slot(parts[0].start)  # all values in the parts are read
        return self._read(lambda client: find_locks(client, parts, READ_SECONDS))

    def first_unwritable(self, keys: Iterable[bytes]) -> bytes | None:
        """Return the first of `keys` that the etcd user may not write now. None if there is no such
        key, or if that is unknown."""
        return first_unwritable(self._client.with_options(timeout_seconds=READ_SECONDS), keys)

    def health(self) -> Health:
        """Poll all members, and diagnose the cluster without the facts of earlier polls."""
        connection = clients.connection(self.cluster)
        observation = connection.observer.observe(STATUS_SECONDS)
        if connection.guard.is_confirmed and not any(one.status for one in observation.members):
            # Only the guard's calls, which have no auth token, were answered. A restored etcd
            # ignores calls with an old token, and the client's check replaces such a token.
            connection.client.transport.monitor.request_check()
        ends = certificates.ends(observation.members, self._config)
        members = member_metrics.added_to(observation.members, self._config)
        health = diagnose(replace(observation, members=members, certificate_ends=ends))
        probe_if_writes_wait(self.cluster.pk, connection.client, health)
        return health

    def resume_polls(self, members: Sequence[Member], *, were_writes_waiting: bool) -> None:
        """Prepare the first poll with the knowledge of an earlier process. `members` is described
        in `Observer.resume`."""
        connection = clients.connection(self.cluster)
        connection.observer.resume(members)
        if were_writes_waiting:  # the clients may have given up, and only a write shows the problem
            probe(self.cluster.pk, connection.client)

    def find_second_cluster(self) -> SecondCluster | None:
        """Look for a second cluster with the CAs of this cluster of `keydeck init`."""
        cluster_id = int(settings.CLUSTER_ID, 16)
        return find_second_cluster(self._config, cluster_id, settings.FORMER_ENDPOINTS)

    def is_auth_off(self) -> bool:
        """Whether the cluster reports that authentication is off; False if it doesn't respond. Use
        this to poll only Keydeck, because etcd writes the request to its log."""
        with suppress(CallFailed, ClusterError):
            client = self._client.with_options(timeout_seconds=STATUS_SECONDS)
            return not client.auth_status().enabled
        return False

    def compare_revisions(self, health: Health) -> RevisionMismatch | None:
        """Test with linearizable reads whether the members' data differs."""
        client = self._client.with_options(timeout_seconds=STATUS_SECONDS)
        return find_revision_mismatch(client, health)

    def quota_bytes(self, member: Member) -> int:
        """Return a member's database quota, or 0 if it has no quota or the quota is unknown. If the
        member's status lacks the quota, as before etcd 3.6, it is read from the member's
        metrics."""
        if member.status and member.status.db_quota_bytes:
            return max(0, member.status.db_quota_bytes)
        try:
            metrics = read_member_metrics(self._config, member, STATUS_SECONDS, QUOTA)
        except (OSError, ValueError):
            return 0
        return max(0, int(metrics.total(QUOTA)))

    def _range(self, key: bytes, end: bytes = b"", **options: Any) -> rpc_pb2.RangeResponse:
        """Read keys, with the `options` of `Client.range`."""
        options["serializable"] = self.is_serializable
        if not end or options.get("count_only") or options.get("keys_only"):
            return self._read(lambda client: client.range(key, end, **options))
        return self._read_values(key, lambda client: client.range(key, end, **options))

    def take_read_slot(self, key: bytes) -> None:
        """Wait for a slot for a large read that begins at `key`. Raises `ClusterError` if no slot
        becomes free in time, or if the cluster turns out to be unavailable."""
        if read_slot.is_contended:
            # Try a small read first, so that views of an unavailable cluster fail without a slot.
            with suppress(Denied):
                self._range(key, count_only=True)
        read_slot.take()

    def _read_values(self, key: bytes, call: Callable[[Client], Response]) -> Response:
        """Make a read whose response may be very large. `key` is the first key that `call` reads.

        Read slots limit how many views hold large responses at once. In a view, this method waits
        for a slot, and releases it again if the response is small."""
        had_no_slot = read_slot.is_missing
        self.take_read_slot(key)
        answer = self._read(call)
        size_bytes = answer.ByteSize()
        read_slot.count(size_bytes)
        if had_no_slot and size_bytes <= SMALL_BYTES:
            read_slot.release()
        return answer

    def _read(self, call: Callable[[Client], T]) -> T:
        """Run `call` with the cluster's client. The call must change nothing, because the client
        may retry it. Raises `ClusterError` if it fails."""
        client = self._client.with_options(timeout_seconds=READ_SECONDS)
        with cluster_errors():
            return call(client)


def _get_without_value(key: bytes, revision: int) -> rpc_pb2.RangeRequest:
    """Sorting by value makes the server send the key's lease (spec/kv.md R11)."""
    return rpc_pb2.RangeRequest(
        key=key, revision=revision, keys_only=True, sort_target=rpc_pb2.RangeRequest.VALUE
    )
