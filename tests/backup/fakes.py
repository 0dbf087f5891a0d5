"""A cluster, a target and a clock in memory, with which minutes of a backup take a second."""

from __future__ import annotations

import asyncio
import random
import selectors
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from typing import Any, BinaryIO

from kvserver.backup import Damaged, StoredSnapshot, TargetError
from kvserver.backup.index import Authors
from kvserver.backup.recording import Recording, Sample
from kvserver.backup.source import describe
from kvserver.backup.users import AuthVersion, Users
from kvserver.client import CallFailed
from kvserver.errors import Code
from kvserver.proto import auth_pb2, changes_pb2, kv_pb2, lease_pb2, rpc_pb2
from kvserver.storage.backend.tables import CONSISTENT_INDEX, SCHEDULED_COMPACT_REVISION
from kvserver.storage.mvcc.revision import revision_key, tombstone_key
from tests.backup.helpers import image_of

CALL_SECONDS_MAX = 0.02


class FakeClock(selectors.SelectSelector):
    """As an event loop's selector, it advances the time instead of waiting."""

    seconds = 0.0
    offset = 1_800_000_000.0

    def select(self, timeout: float | None = None) -> list:
        assert timeout is not None, "all tasks wait forever"
        self.seconds += max(timeout, 1e-6)
        return []

    def monotonic(self) -> float:
        return self.seconds

    def wall(self) -> float:
        return self.seconds + self.offset


class FakeLoop(asyncio.SelectorEventLoop):
    """Runs the calls that are meant for threads itself, with random delays before and after."""

    def __init__(self, seed: int) -> None:
        self.clock = FakeClock()
        self.rng = random.Random(seed)
        super().__init__(self.clock)

    def time(self) -> float:
        return self.clock.seconds

    async def run_in_executor(self, executor: object, call: Callable[[], Any]) -> Any:
        await asyncio.sleep(self.rng.uniform(0, CALL_SECONDS_MAX))
        result = call()
        await asyncio.sleep(self.rng.uniform(0, CALL_SECONDS_MAX))
        return result


@dataclass(eq=False)
class FakeTarget:
    """One process's access to the `objects`."""

    objects: dict[str, bytes] = field(default_factory=dict)
    url: str = "fake"
    is_down: bool = False
    is_full: bool = False
    loses_answers: bool = False
    listings: int = 0

    def list(self, folder: str, after: str = "") -> Iterator[tuple[str, int]]:
        _fail_if(self.is_down)
        self.listings += 1
        names = [name for name in self.objects if name.startswith(f"{folder}/") and name > after]
        return iter([(name, len(self.objects[name])) for name in sorted(names)])

    def chunks(self, name: str) -> Iterator[bytes]:
        _fail_if(self.is_down)
        if name not in self.objects:
            raise Damaged(f"{name} is missing")
        yield self.objects[name]

    def read(self, name: str, file: BinaryIO) -> None:
        file.writelines(self.chunks(name))

    def write(self, name: str, file: BinaryIO) -> None:
        _fail_if(self.is_down or self.is_full)
        self.objects[name] = file.read()
        _fail_if(self.loses_answers)

    def delete(self, name: str) -> None:
        _fail_if(self.is_down)
        self.objects.pop(name, None)


def _fail_if(fails: bool) -> None:
    if fails:
        raise TargetError("the target has failed")


@dataclass(frozen=True)
class Data:
    """A cluster's content. Each revision from 2 on has one event, and a lease's ID is its TTL."""

    events: tuple[kv_pb2.Event, ...] = ()
    compacted: int = 0
    password: bytes = b"first"
    """That of the only user, `ada`."""
    auth_revision: int = 2

    @property
    def revision(self) -> int:
        return len(self.events) + 1

    @property
    def kvs(self) -> list[kv_pb2.KeyValue]:
        last = {event.kv.key: event for event in self.events}
        return [last[key].kv for key in sorted(last) if last[key].type == kv_pb2.Event.PUT]


class FakeCluster:
    """Takes the place of a `Source`. Its hashes never match, so snapshots are compared."""

    def __init__(self, clock: FakeClock) -> None:
        self.clock = clock
        self.id = 1
        self.data = Data()
        self.past = [(clock.wall(), self.data)]
        """Each content that the cluster has had, with the time at which it began."""
        self.members = {1, 2, 3}
        self.starts = 0
        self.failing: set[str] = set()
        """Contains "all", "snapshots" or "leases" while those calls fail."""
        self.records_authors = True
        self._surplus = 1000
        self._written_at: dict[bytes, int] = {}
        """The Unix time of each encoded event."""

    def change(self, **fields: Any) -> None:
        self.data = replace(self.data, **fields)
        self.past.append((self.clock.wall(), self.data))
        for event in self.data.events[-1:]:
            self._written_at.setdefault(event.SerializeToString(), int(self.clock.wall()))

    def put(self, key: bytes, lease: int = 0) -> None:
        """Write a value that no other write has."""
        revision = self.data.revision + 1
        created = next((kv.create_revision for kv in self.data.kvs if kv.key == key), revision)
        kv = kv_pb2.KeyValue(
            key=key,
            value=b"%d" % len(self.past),
            lease=lease,
            create_revision=created,
            mod_revision=revision,
        )
        self.change(events=(*self.data.events, kv_pb2.Event(kv=kv)))

    def delete(self, key: bytes) -> None:
        if any(kv.key == key for kv in self.data.kvs):
            kv = kv_pb2.KeyValue(key=key, mod_revision=self.data.revision + 1)
            self.change(events=(*self.data.events, kv_pb2.Event(type="DELETE", kv=kv)))

    def set_password(self) -> None:
        self.change(password=b"%d" % len(self.past), auth_revision=self.data.auth_revision + 1)

    def append_entries(self, count: int) -> None:
        """Add Raft entries that change no key."""
        self._surplus += count

    def restore(self, data: Data) -> None:
        self.starts += 1
        self._surplus -= 1  # the Raft log begins again
        self.change(**vars(data))

    def check(self, call: str = "all") -> None:
        if self.failing & {"all", call}:
            raise CallFailed(Code.UNAVAILABLE, "no leader", "fake", was_sent=True)

    # The methods of `Source`

    def revision(self) -> int:
        self.check()
        return self.data.revision

    def member_ids(self) -> set[int]:
        self.check()
        return set(self.members)

    def authors(self, revisions: range) -> Authors:
        """A change's author is named like the value that it wrote."""
        self.check()
        events = self.data.events[revisions.start - 2 : revisions.stop - 2]
        found = {
            event.kv.mod_revision: changes_pb2.Author(
                revision=event.kv.mod_revision,
                time=self._written_at.get(event.SerializeToString(), 0),
                user=event.kv.value.decode(),
                request="Txn",
            )
            for event in events
        }
        return Authors(found if self.records_authors else {})

    def get_lease(self, lease: int) -> rpc_pb2.LeaseTimeToLiveResponse:
        self.check("leases")
        return rpc_pb2.LeaseTimeToLiveResponse(
            header={"revision": self.revision()}, grantedTTL=lease
        )

    def hash_kv(self, revision: int) -> rpc_pb2.HashKVResponse:
        return rpc_pb2.HashKVResponse()

    def check_access(self, sample: Sample) -> None:
        self.check()

    def sample(self, compacted: int = 0) -> Sample:
        return Sample(
            cluster_id=self.id,
            term=2,
            revision=self.revision(),
            asked=self.clock.wall(),
            answered=self.clock.wall(),
            clock_offset=self.clock.offset,
            compact_revision=self.data.compacted,
            auth=AuthVersion(self.data.auth_revision, False),
            surplus_min=self._surplus,
            surplus_max=self._surplus,
        )

    def watch(self, start_revision: int, *, fragments: bool) -> FakeWatch:
        return FakeWatch(self, start_revision)

    def download(self, file: BinaryIO, *_: object) -> StoredSnapshot:
        self.check("snapshots")
        data = self.data
        user = auth_pb2.User(name=b"ada", password=data.password)
        tables = {**Users.of(self.sample().auth, [user], []).tables, "key": {}, "lease": {}}
        for event in data.events:
            kv = event.kv
            if event.type == kv_pb2.Event.DELETE:
                tables["key"][tombstone_key(kv.mod_revision, 0)] = kv_pb2.KeyValue(
                    key=kv.key
                ).SerializeToString()
            else:
                tables["key"][revision_key(kv.mod_revision, 0)] = kv.SerializeToString()
            if kv.lease:
                tables["lease"][kv.lease.to_bytes(8)] = lease_pb2.Lease(
                    ID=kv.lease, TTL=kv.lease
                ).SerializeToString()
        tables["meta"] = {CONSISTENT_INDEX: (data.revision + self._surplus).to_bytes(8)}
        if data.compacted:
            tables["meta"][SCHEDULED_COMPACT_REVISION] = revision_key(data.compacted, 0)
        file.write(image_of(tables))
        return describe(file, self.clock.wall())


class FakeWatch:
    """Sends up to five revisions a second, until the cluster fails or starts again."""

    def __init__(self, cluster: FakeCluster, start_revision: int) -> None:
        self._cluster = cluster
        self._next = max(start_revision, 2)
        self._starts = cluster.starts

    def open(self) -> None:
        self._cluster.check()

    async def follow(self, recording: Recording, on_created: Callable[[], None], _: float) -> None:
        cluster = self._cluster
        on_created()
        while cluster.starts == self._starts and not recording.ended.is_set():
            if self._next < cluster.data.compacted:
                recording.end("the changes are compacted")
            elif self._next <= cluster.revision() and recording.has_room():
                recording.add_revision([cluster.data.events[self._next - 2]], cluster.clock.wall())
                self._next += 1
            await asyncio.sleep(0.2)

    def needs_fragments(self, error: CallFailed) -> bool:
        return False

    def close(self) -> None:
        pass
